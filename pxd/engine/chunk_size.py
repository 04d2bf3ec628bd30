"""Chooses the chunk size at which a pipeline reads prompts fastest, if nobody decodes.

A step takes a + b * work on each stage. Large chunks pay `a` less often, which for GPUs and experts
is most of a small step. But with several stages, all others idle while the first chunk and the last
one pass, as in GPipe (https://arxiv.org/abs/1811.06965).
"""

import math
from statistics import linear_regression

MAX_STEP_S = 5.0
"""How long a step may occupy all stages together. A new request waits for about so long."""


class ChunkSizer:
    """Learns from the steps of prompts. Work is in the unit of `batch.work_of`."""

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._steps: dict[int, tuple[float, float]] = {}  # the latest of each size, the newest last
        self._last_s = 0.0

    def add(self, work: int, seconds: float, *, was_idle: bool) -> None:
        """Note that a step came back `seconds` after the one before, or after it was sent if the
        pipeline `was_idle`."""
        # A step that is longer than the one before falls behind it at every stage.
        overlap = 0.0 if was_idle else (self._stages - 1) * self._last_s
        self._last_s = min(seconds, (seconds + overlap) / self._stages)
        if seconds > 0:
            self._steps.pop(work.bit_length(), None)
            self._steps[work.bit_length()] = work, self._last_s

    def best(self, total: float) -> float:
        """The work for each step of prompts that have so much in `total`; 0 if not known yet."""
        if not self._steps:
            return 0.0
        stages, (*_, (work, seconds)) = self._stages, self._steps.values()
        # Time grows at most in proportion, so this is safe, and rises with each larger step.
        limit = MAX_STEP_S / stages * work / seconds
        if stages == 1:
            return limit
        fixed = min(self._steps.values())[0]  # `a` as work: a guess, until a line can be fitted
        if len(self._steps) > 1:
            slope, intercept = linear_regression(*zip(*self._steps.values(), strict=True))
            fixed = max(intercept, 0.0) / slope if slope > 0 else math.inf
        # It minimises (total / chunk + stages - 1) * (fixed + chunk).
        return min(limit, math.sqrt(total * fixed / (stages - 1)))
