"""Keeps the deadlines of a scheduler's requests in order."""

import math
from bisect import bisect_left, bisect_right, insort

from pxd.scheduler.requests import EngineRequest


class Deadlines:
    def __init__(self) -> None:
        self._entries: list[tuple[float, int]] = []  # (deadline, request id), sorted

    @property
    def earliest(self) -> float:
        """The earliest deadline, or infinity if there is none."""
        return self._entries[0][0] if self._entries else math.inf

    def add(self, request: EngineRequest) -> None:
        insort(self._entries, (request.deadline, request.request_id))

    def remove(self, request: EngineRequest) -> None:
        del self._entries[bisect_left(self._entries, (request.deadline, request.request_id))]

    def find_expired(self, now: float) -> list[int]:
        """The ids of the requests whose deadline has passed."""
        # Infinity sorts after every request id, so a deadline of exactly `now` is due.
        count = bisect_right(self._entries, (now, math.inf))
        return [request_id for _, request_id in self._entries[:count]]
