"""Chooses the chunk size at which a pipeline reads prompts fastest, if nobody decodes.

A step takes a + b * tokens on each stage. Large chunks pay `a` less often, which for GPUs and
experts is most of a small step. But with several stages, all others idle while the first chunk and
the last one pass, as in GPipe (https://arxiv.org/abs/1811.06965).
"""

import math
from collections import deque
from statistics import median_low

from pxd.engine.batch import work_at

MAX_STEP_S = 10.0
"""How long a step may occupy all stages together. A new request waits for about so long."""
MIN_FIXED_SHARE = 0.01
"""Once `a` is so little of a step, a larger one is not worth that wait."""
MIN_FIXED_PER_TOKEN = 0.001
"""A floor on a / b, for each token of the prompts. One slow step can make `a` seem zero, and equal
chunks never measure it again. If it really is zero, stages idle a few per cent of the time."""
TRIAL_GROWTH, MIN_RATIO = 2, 1.5
"""`a` is found from two successive steps, one of them so much larger: a token's cost drifts."""
MAX_FIRST_CHUNK, FIRST_SHARE = 512, 1 / 48
"""Before anything is measured, a step takes this share of the prompts: little, at any speed."""
MAX_IDLE_SHARE = 0.08
"""Until `a` is known, chunks may leave stages idle for this share of the time."""
ROUNDING = 1.2


class ChunkSizer:
    """Learns from the steps of prompts."""

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._tokens, self._work, self._seconds = 0, 0, 0.0  # of the latest step, on one stage
        self._fixed: deque[float] = deque(maxlen=5)  # estimates of a / b

    def add(self, tokens: int, work: int, seconds: float, *, was_idle: bool) -> None:
        """Note that a step came back `seconds` after the one before, or after it was sent if the
        pipeline `was_idle`. `work` is in the unit of `batch.work_of`."""
        # A step that is longer than the one before falls behind it at every stage.
        overlap = 0.0 if was_idle else (self._stages - 1) * self._seconds
        seconds = min(seconds, (seconds + overlap) / self._stages)
        if self._tokens and max(tokens, self._tokens) >= MIN_RATIO * min(tokens, self._tokens):
            slope = (seconds - self._seconds) / (tokens - self._tokens)
            self._fixed.append(max(seconds / slope - tokens, 0.0) if slope > 0 else math.inf)
        self._tokens, self._work, self._seconds = tokens, work, seconds

    def best(self, total: int, position: int = 0, decode_s: float = 0.0) -> float:
        """The tokens for a step at `position` of prompts that have so many in `total`. `decode_s`
        is the pipeline's time for one token: no step takes less."""
        if not self._seconds:
            return min(FIRST_SHARE * total / work_at(position), MAX_FIRST_CHUNK)
        step_s, bubbles = self._seconds * self._stages, self._stages - 1
        # Time grows at most in proportion, so this is safe, and rises with each larger step.
        limit = MAX_STEP_S / step_s * self._work / work_at(position)
        if not (self._fixed or decode_s):
            enough = MAX_IDLE_SHARE * total / max(bubbles, 1)
            return min(limit, max(TRIAL_GROWTH * self._tokens, enough))
        fixed = max(median_low(self._fixed or [0.0]), decode_s / step_s * self._tokens)
        fixed = max(fixed, MIN_FIXED_PER_TOKEN * total)
        limit = min(limit, fixed / MIN_FIXED_SHARE)
        if not bubbles:
            return limit
        # This minimises (total / chunk + bubbles) * (fixed + chunk). The scheduler rounds it down.
        return min(limit, ROUNDING * math.sqrt(total * fixed / bubbles))
