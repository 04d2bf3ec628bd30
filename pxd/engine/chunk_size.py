"""Chooses the chunk size at which a pipeline reads prompts fastest, if nobody decodes.

A step takes a + b * work on each stage. Large chunks pay `a` less often, which for GPUs and experts
is most of a small step. But with several stages, all others idle while the first chunk and the last
one pass, as in GPipe (https://arxiv.org/abs/1811.06965).
"""

import math
from collections import deque
from statistics import median_low

MAX_STEP_S = 8.0
"""How long a step may occupy all stages together. A new request waits for about so long."""
MIN_FIXED_SHARE = 0.01
"""Once `a` is so little of a step, a larger one is not worth that wait."""
TRIAL_GROWTH, MIN_RATIO = 2, 1.5
"""`a` is found from two successive steps, one of them so much larger: a token's cost drifts."""


class ChunkSizer:
    """Learns from the steps of prompts. Work is in the unit of `batch.work_of`."""

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._work, self._seconds = 0, 0.0  # of the latest step, on one stage
        self._fixed: deque[float] = deque(maxlen=5)  # estimates of a / b

    def add(self, work: int, seconds: float, *, was_idle: bool) -> None:
        """Note that a step came back `seconds` after the one before, or after it was sent if the
        pipeline `was_idle`."""
        # A step that is longer than the one before falls behind it at every stage.
        overlap = 0.0 if was_idle else (self._stages - 1) * self._seconds
        seconds = min(seconds, (seconds + overlap) / self._stages)
        if self._work and max(work, self._work) >= MIN_RATIO * min(work, self._work):
            slope = (seconds - self._seconds) / (work - self._work)
            self._fixed.append(max(seconds / slope - work, 0.0) if slope > 0 else math.inf)
        self._work, self._seconds = work, seconds

    def best(self, total: float, decode_s: float = 0.0) -> float:
        """The work for each step of prompts that have so much in `total`; 0 if not known yet.
        `decode_s` is the pipeline's time for one token: no step takes less."""
        if not self._seconds:
            return 0.0
        rate, bubbles = self._work / self._seconds / self._stages, self._stages - 1
        # Time grows at most in proportion, so this is safe, and rises with each larger step.
        limit = MAX_STEP_S * rate
        if not (self._fixed or decode_s):
            return min(limit, TRIAL_GROWTH * self._work)
        fixed = max(median_low(self._fixed or [0.0]), decode_s * rate)
        limit = min(limit, fixed / MIN_FIXED_SHARE)
        # This minimises (total / chunk + bubbles) * (fixed + chunk).
        return min(limit, math.sqrt(total * fixed / bubbles)) if bubbles else limit
