"""Tracks the deadline of a request, and who sent it."""

import math

import trio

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
        limit: float,
        session: str,
        tenant: Tenant,
        notice: WaitNotice,
    ) -> None:
        """Start the clock. `limit` is the daemon's max seconds, which a client can only lower."""
        self.priority = generation.priority
        self.client = client
        self.session = session
        self.tenant = tenant
        self.notice = notice
        self.has_timeout = generation.timeout is not None
        """Whether the client set its own time limit. Then it waits that long for a pipeline."""
        self._timeout_s = limit if generation.timeout is None else min(generation.timeout, limit)
        self.began = trio.current_time()
        self.deadline = self.began + self._timeout_s

    @property
    def left(self) -> float:
        """Seconds until the deadline; 0 or less once it has passed."""
        return self.deadline - trio.current_time()

    @property
    def client_deadline(self) -> float:
        """The deadline if the client has set it; else infinite."""
        return self.deadline if self.has_timeout else math.inf

    def exceeded(self, reason: str) -> DeadlineExceeded:
        """Return the error for a request that has missed its deadline."""
        return DeadlineExceeded(
            f"the request did not finish within {self._timeout_s:g} s: {reason}"
        )
