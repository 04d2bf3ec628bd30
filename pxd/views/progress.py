"""Turns the share of a wait that is done into what the terminal and the page show: one bar."""

import math
from collections import deque

import msgspec

CHECKING = "Checking"
CHECKING_WEIGHTS = "checking the weights"
QUIET_S = 2.0
"""Nothing is shown of a shorter wait."""
WINDOW_S = 30.0
"""The speed is the average over about this time."""
MIN_ADVANCES = 2
STALLED_S, STALLED_FACTOR = 5.0, 3.0
"""There is no estimate after so long without an advance, and so many times longer than usual."""


class Progress(msgspec.Struct, frozen=True):
    """Such as "Loading Qwen3-8B", 42 and "42%, 20 s left". `percent` is None while it is unknown.
    Without a `label`, the wait has only just begun, and nothing is shown."""

    label: str = ""
    percent: int | None = None
    note: str = ""

    def __str__(self) -> str:
        return f"{self.label}: {self.note}" if self.note else self.label


class ProgressEstimator:
    """Follows one wait. Times are in seconds, on any one clock.

    Within a phase the bar only moves forward, and it is never full: the wait is not over.
    """

    def __init__(self, began: float) -> None:
        self._began = began
        self._phase = ""
        self._samples: deque[tuple[float, float]] = deque()
        """When the share that is done has advanced, and to what."""

    def update(
        self, now: float, label: str, done: float, *, amount: str = "", step: str = ""
    ) -> Progress:
        """`done` is from 0 to 1, and `amount` replaces the percentage in the note. Another `label`
        or `step` begins a new phase."""
        samples = self._samples
        if label + step != self._phase:
            self._phase = label + step
            samples.clear()
        # Time without any advance is left out: it is spent on other work, or in a queue.
        if done > (samples[-1][1] if samples else 0.0):
            samples.append((now, min(done, 1.0)))
        while len(samples) > MIN_ADVANCES + 1 and samples[1][0] < now - WINDOW_S:
            samples.popleft()
        if now < self._began + QUIET_S:
            return Progress()
        if not samples:
            return Progress(label)
        percent = min(99, int(samples[-1][1] * 100))
        note = ", ".join(filter(None, (amount or f"{percent}%", self._time_left(now))))
        return Progress(label, percent, note)

    def _time_left(self, now: float) -> str:
        (began, first), (at, done) = self._samples[0], self._samples[-1]
        advances = len(self._samples) - 1
        if advances < MIN_ADVANCES or at - began < QUIET_S:
            return ""
        if now - at > max(STALLED_S, STALLED_FACTOR * (at - began) / advances):
            return ""
        left = (1 - done) * (at - began) / (done - first) - (now - at)
        return f"{_roughly(left)} left" if 1 <= left < 48 * 3600 else ""


def _roughly(seconds: float) -> str:
    if seconds <= 90:
        step = 1 if seconds <= 10 else 5
        return f"{math.ceil(seconds / step) * step} s"
    return f"{seconds / 60:.0f} min" if seconds < 90 * 60 else f"{seconds / 3600:.0f} h"
