"""Decides how many requests a job has in flight, and when it tries again. It reads no clock.

A pipeline is full while requests wait for it, whatever its hardware or the key's limit. So the
window follows the model's queue, which it keeps short but not empty. Only after a 429 does it back
off as TCP does: it halves, and grows by one for each window of results.

Other refusals may concern only some requests, such as the long ones. So the job pauses only once a
whole window has been refused since the last result.
"""

import math

FIRST_WINDOW = 64
"""Fills most pipelines at once. The queue's length is known only seconds later."""
MIN_WINDOW = 16
"""Also the window after an outage."""
MAX_WINDOW = 1024
"""Enough for the request slots of three pipelines, and within a caller's share of connections."""
MIN_PAUSE_S = 0.25
MAX_PAUSE_S = 8.0
MAX_RETRY_AFTER_S = 60.0
OUTAGE_GAP_S = 5 * MAX_RETRY_AFTER_S
"""If nothing was refused for so long, the requests are running, and an outage has ended."""


class SendWindow:
    def __init__(self) -> None:
        self.paused_until = -math.inf
        self._wanted = FIRST_WINDOW
        self._allowed: float = MAX_WINDOW
        self._pause_s = MIN_PAUSE_S
        self._num_refusals = 0
        """Since the last result."""
        self._outage_began_at = -math.inf
        self._last_refused_at = -math.inf

    @property
    def size(self) -> int:
        return min(self._wanted, int(self._allowed))

    def on_queue(self, num_running: int, num_waiting: int, num_in_flight: int) -> None:
        """Follow the cluster's counts of the model's requests, which include other clients'."""
        if not num_running and not num_waiting:
            return  # The counts are from before the job's requests arrived.
        if num_waiting <= num_running // 4 and num_in_flight >= self._wanted:
            self._wanted = min(2 * self._wanted, MAX_WINDOW)
        elif num_waiting > 2 * num_running and num_in_flight <= self._wanted:
            self._wanted = max(self._wanted * 3 // 4, MIN_WINDOW)

    def on_result(self) -> None:
        self._allowed = min(self._allowed + 1 / self._allowed, MAX_WINDOW)
        self._pause_s = MIN_PAUSE_S
        self._num_refusals = 0
        self._last_refused_at = -math.inf

    def on_refusal(
        self, now: float, retry_after_s: float, num_queued: int, *, is_429: bool
    ) -> None:
        """Note a refusal that may pass. `num_queued` counts the requests that are not in flight,
        including this one."""
        self._num_refusals += 1
        if now < self.paused_until:
            return  # It was sent before the refusal that has begun this pause.
        # A long wait, as for a key's daily budget, holds for all requests.
        is_long_wait = retry_after_s > MAX_RETRY_AFTER_S
        if not (is_429 or is_long_wait) and self._num_refusals < min(self.size, num_queued):
            return
        if is_429 and not is_long_wait:
            self._allowed = max(self.size / 2, 1)
        else:
            self._wanted = MIN_WINDOW
        self.paused_until = now + max(self._pause_s, min(retry_after_s, MAX_RETRY_AFTER_S))
        self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S)

    def extend_outage(self, now: float) -> float:
        """Note that the node does not take requests now. Return for how long that has been so."""
        if now - self._last_refused_at > OUTAGE_GAP_S:
            self._outage_began_at = now
        self._last_refused_at = now
        return now - self._outage_began_at
