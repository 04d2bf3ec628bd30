"""Tracks the failures and retries of one download or proof."""

import math
import random
from dataclasses import dataclass

import trio

from pxd.models.errors import HubUnavailable, ModelError

BACKOFF_S = (0.5, 1.0, 2.0, 5.0, 10.0, 20.0)
MAX_SILENT_FAILURES = 4
"""Peers connect, and make room, within seconds. Who waits is told only of later failures."""


@dataclass
class Attempt:
    """How the work on one want, or on one proof, is going."""

    step: str = ""
    repository: str = ""
    """Set once the hub is needed."""
    error: ModelError | None = None
    num_failures: int = 0
    retry_at: float = -math.inf

    def fail(self, error: ModelError) -> None:
        # The jitter parts two nodes that keep each other from dropping the same layers.
        pause = BACKOFF_S[min(self.num_failures, len(BACKOFF_S) - 1)] * random.uniform(0.8, 1.0)
        self.retry_at = trio.current_time() + pause
        self.num_failures += 1
        self.error = error
        self.step = f"retrying: {error}"

    def advance(self, step: str) -> None:
        self.num_failures = 0
        self.retry_at = -math.inf
        self.error = None
        self.step = step

    @property
    def lasting_error(self) -> ModelError | None:
        return self.error if self.num_failures > MAX_SILENT_FAILURES else None

    @property
    def problem(self) -> str:
        """Why somebody has to act. A download outlasts any outage of the hub."""
        return "" if isinstance(self.error, HubUnavailable) else str(self.lasting_error or "")
