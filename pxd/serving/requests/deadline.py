"""Tracks the deadline of a request, and who sent it.

The clock starts when the ingress receives the request, and covers all its waits and attempts.
"""

import math

import trio

from pxd.bounds import MIN_BACKGROUND_PRIORITY
from pxd.serving.request_label import RequestLabel
from pxd.serving.requests.generation import (
    DeadlineExceeded,
    Generation,
    Tenant,
)
from pxd.serving.requests.notice import WaitNotice


class RequestContext:
    """Holds the priority, client and deadline of a request."""

    def __init__(
        self,
        generation: Generation,
        client: str,
        max_timeout_s: float,
        session: str,
        tenant: Tenant,
        notice: WaitNotice,
        label: RequestLabel,
    ) -> None:
        """Start the clock. `max_timeout_s` is the daemon's max seconds, which a client can only
        lower."""
        self.priority = generation.priority
        self.client = client
        self.session = session
        self.tenant = tenant
        self.notice = notice
        self.label = label
        self.has_timeout = generation.timeout is not None
        """Whether the client set its own time limit. Then it waits that long for a pipeline."""
        self._timeout_s = (
            max_timeout_s if generation.timeout is None else min(generation.timeout, max_timeout_s)
        )
        now = trio.current_time()
        self.arrived_at = now if notice.arrived_at is None else notice.arrived_at
        self.deadline = now + self._timeout_s

    @property
    def is_background(self) -> bool:
        return self.priority >= MIN_BACKGROUND_PRIORITY

    @property
    def seconds_left(self) -> float:
        """Seconds until the deadline; 0 or less once it has passed."""
        return self.deadline - trio.current_time()

    @property
    def client_deadline(self) -> float:
        """The deadline if the client has set it; else infinite."""
        return self.deadline if self.has_timeout else math.inf

    def make_timeout_error(self, reason: str) -> DeadlineExceeded:
        """Return the error for a request that has missed its deadline."""
        return DeadlineExceeded(
            f"the request did not finish within {self._timeout_s:g} s: {reason}"
        )
