"""Chooses the chunk size at which a pipeline prefills fastest while no request decodes.

A step takes a + b * tokens on each stage. Large chunks pay `a` less often, which for GPUs and
experts is most of a small step. But with several stages, all others idle while the first chunk and
the last one pass, as in GPipe (https://arxiv.org/abs/1811.06965).

So `a` is the fixed cost of a step and `b` the cost of a token, both in seconds. Only their ratio
matters: `fixed_tokens` = a / b. "Work" counts tokens weighted by their position, because later
tokens take longer.
"""

import math
from collections import deque
from statistics import median_low

from pxd.scheduler.batch import work_at

MAX_STEP_S = 10.0
"""How long a step may occupy all stages together. A new request waits about this long."""
MIN_FIXED_SHARE = 0.01
"""Once `a` is this small a share of a step, a larger step is not worth the longer wait."""
MIN_FIXED_PER_TOKEN = 0.001
"""A floor on a / b, for each token of the prompts. One slow step can make `a` seem zero, and equal
chunks never measure it again. If it really is zero, stages idle a few percent of the time."""
MIN_RATIO = 1.5
"""`a` is estimated from two steps whose sizes differ by at least this factor. They must be
successive, because a token's cost drifts."""
TRIAL_GROWTH = 2
"""Until `a` is known, chunks grow by this factor, to get such a pair of steps."""
FIRST_SHARE = 1 / 48
"""Before anything is measured, a step takes this share of the prompts: little, at any speed."""
MAX_FIRST_CHUNK = 512
MAX_IDLE_SHARE = 0.08
"""Until `a` is known, chunks may leave stages idle for this share of the time."""
ROUNDING = 1.2
"""Scales up the optimal chunk, because the scheduler will round it down."""


class ChunkSizer:
    """Estimates a step's fixed cost from timed prefill steps, and derives the best chunk size."""

    def __init__(self, stages: int) -> None:
        self._stages = stages
        # The latest step. Its time is that of one stage. All are 0 until a step has been timed.
        self._last_tokens = 0
        self._last_work = 0
        self._last_stage_s = 0.0
        self._fixed_estimates: deque[float] = deque(maxlen=5)  # of a / b, in tokens

    def add(self, tokens: int, work: int, seconds: float, *, was_idle: bool) -> None:
        """Note that a step came back `seconds` after the one before, or after it was sent if the
        pipeline `was_idle`. `work` is in the unit of `batch.work_of`."""
        # A step that is longer than the one before falls behind it at every stage.
        overlap = 0.0 if was_idle else (self._stages - 1) * self._last_stage_s
        stage_s = min(seconds, (seconds + overlap) / self._stages)
        sizes_differ = max(tokens, self._last_tokens) >= MIN_RATIO * min(tokens, self._last_tokens)
        if self._last_tokens and sizes_differ:
            # Fit a line through both steps. If the larger took no longer, all cost is fixed.
            token_s = (stage_s - self._last_stage_s) / (tokens - self._last_tokens)
            fixed_tokens = max(stage_s / token_s - tokens, 0.0) if token_s > 0 else math.inf
            self._fixed_estimates.append(fixed_tokens)
        self._last_tokens = tokens
        self._last_work = work
        self._last_stage_s = stage_s

    def best(self, total: int, position: int = 0, decode_s: float = 0.0) -> float:
        """Return the best number of tokens for the next step.

        Args:
            total: The tokens of all prompts in prefill.
            position: The furthest position that prefill has reached.
            decode_s: The time of a decode step, a lower bound for any step; 0 if unknown.
        """
        if not self._last_stage_s:
            # No step has been timed yet.
            return min(FIRST_SHARE * total / work_at(position), MAX_FIRST_CHUNK)
        step_s = self._last_stage_s * self._stages
        bubbles = self._stages - 1  # the steps for which each stage idles during a prefill
        # The tokens that fit in `MAX_STEP_S` at the last step's speed. Larger steps are no slower
        # per token, so this errs on the safe side.
        limit = MAX_STEP_S / step_s * self._last_work / work_at(position)
        if not (self._fixed_estimates or decode_s):
            # Nothing is known about `a` yet.
            affordable_tokens = MAX_IDLE_SHARE * total / max(bubbles, 1)
            return min(limit, max(TRIAL_GROWTH * self._last_tokens, affordable_tokens))
        # A decode is nearly all fixed cost, so it gives a second estimate.
        fixed_tokens = max(
            median_low(self._fixed_estimates or [0.0]), decode_s / step_s * self._last_tokens
        )
        fixed_tokens = max(fixed_tokens, MIN_FIXED_PER_TOKEN * total)
        limit = min(limit, fixed_tokens / MIN_FIXED_SHARE)
        if not bubbles:
            return limit
        # The square root minimizes (total / chunk + bubbles) * (fixed_tokens + chunk).
        return min(limit, ROUNDING * math.sqrt(total * fixed_tokens / bubbles))
