"""Turns the completed fraction of a task into a progress bar with an estimated time left."""

import math
from collections import deque
from typing import NamedTuple

from pxd.api_types.status import Progress

CHECKING = "Checking"
CHECKING_WEIGHTS = "checking the weights"
SHOW_AFTER_S = 2.0
"""A bar appears only after this time, so that short tasks do not flicker."""
WINDOW_S = 30.0
"""The speed is the average over about this time."""
MIN_ADVANCES = 2
"""How often a task must advance before its time left is estimated."""
MAX_ESTIMATE_S = 48 * 3600
STALLED_S = 5.0
STALLED_FACTOR = 3.0
"""A task has stalled, and gets no estimate, if it has not advanced for `STALLED_S` and for
`STALLED_FACTOR` times its average interval.
"""


class _Sample(NamedTuple):
    time: float
    done: float


class ProgressEstimator:
    """Tracks one task's progress, and estimates its time left. All times are in seconds.

    Within a phase the bar only moves forward, and it stops at 99%.
    """

    def __init__(self, began: float) -> None:
        self._began = began
        self._phase = ""
        self._samples: deque[_Sample] = deque()
        """One sample for each recent advance, oldest first."""

    def update(
        self, now: float, label: str, done: float, *, amount: str = "", step: str = ""
    ) -> Progress:
        """Record that the fraction `done`, from 0 to 1, is complete, and return the bar.

        `amount` replaces the percentage in the note. A new `label` or `step` begins a new phase.
        """
        samples = self._samples
        if label + step != self._phase:
            self._phase = label + step
            samples.clear()
        # Time without any advance is left out: it is spent on other work, or in a queue.
        previous_done = samples[-1].done if samples else 0.0
        if done > previous_done:
            samples.append(_Sample(now, min(done, 1.0)))
        while len(samples) > MIN_ADVANCES + 1 and samples[1].time < now - WINDOW_S:
            samples.popleft()
        if now < self._began + SHOW_AFTER_S:
            return Progress()
        if not samples:
            return Progress(label)
        percent = min(99, int(samples[-1].done * 100))
        note = amount or f"{percent}%"
        if time_left := self._estimate_time_left(now):
            note += f", {time_left}"
        return Progress(label, percent, note)

    def _estimate_time_left(self, now: float) -> str:
        first = self._samples[0]
        last = self._samples[-1]
        window_s = last.time - first.time
        idle_s = now - last.time
        num_advances = len(self._samples) - 1
        if num_advances < MIN_ADVANCES or window_s < SHOW_AFTER_S:
            return ""
        if idle_s > max(STALLED_S, STALLED_FACTOR * window_s / num_advances):
            return ""
        done_in_window = last.done - first.done
        left_s = (1 - last.done) * window_s / done_in_window - idle_s
        if not 1 <= left_s < MAX_ESTIMATE_S:
            return ""
        return f"{_format_time_left(left_s)} left"


def _format_time_left(seconds: float) -> str:
    if seconds <= 90:
        step = 1 if seconds <= 10 else 5
        return f"{math.ceil(seconds / step) * step} s"
    return f"{seconds / 60:.0f} min" if seconds < 90 * 60 else f"{seconds / 3600:.0f} h"
