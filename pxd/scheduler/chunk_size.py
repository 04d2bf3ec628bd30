"""Chooses the chunk size at which a pipeline prefills fastest while no request decodes.

On each stage, a step takes `seconds_per_token * (overhead_tokens + tokens)`. Large chunks pay the
fixed overhead less often, and on GPUs it is most of a small step. But large chunks also mean large
pipeline bubbles: the other stages idle while the first and the last chunk pass, as in GPipe
(https://arxiv.org/abs/1811.06965).

*Work* counts tokens weighted by position (`token_work_at`), since later ones cost more.
"""

import math
from collections import deque
from statistics import median_low

from pxd.scheduler.batch import token_work_at

MAX_STEP_S = 10.0
"""How long a step may occupy all stages together. A new request waits about this long."""
NEGLIGIBLE_OVERHEAD_SHARE = 0.01
"""Once the overhead is this small a share of a step, a larger step is not worth the longer wait."""
MIN_OVERHEAD_PER_TOKEN = 0.001
"""A floor on `overhead_tokens`, for each token of the prompts. One slow step can make the overhead
seem zero, and equal chunks never measure it again. If it really is zero, stages idle a few percent
of the time."""
MIN_SIZE_RATIO = 1.5
"""The overhead is estimated from two steps whose sizes differ by at least this factor. They must be
successive, because a token's cost drifts."""
TRIAL_GROWTH = 2
"""Until the overhead is known, chunks grow by this factor, to get such a pair of steps."""
FIRST_CHUNK_SHARE = 1 / 48
"""Before anything is measured, a step takes this share of the prompts: little, at any speed."""
MAX_FIRST_CHUNK = 512
MAX_IDLE_SHARE = 0.08
"""Until the overhead is known, chunks may leave stages idle for this share of the time."""
ROUNDING_MARGIN = 1.2
"""Scales up the optimal chunk, because the scheduler will round it down."""


class ChunkSizer:
    """Estimates a step's fixed cost from timed prefill steps, and derives the best chunk size."""

    def __init__(self, stages: int) -> None:
        self._num_stages = stages
        # The latest step. Its time is that of one stage. All are 0 until a step has been timed.
        self._last_tokens = 0
        self._last_work = 0
        self._last_stage_s = 0.0
        self._overhead_estimates: deque[float] = deque(maxlen=5)  # in tokens

    def record_step(self, tokens: int, work: int, seconds: float, *, was_idle: bool) -> None:
        """Note that a step came back `seconds` after the one before, or after it was sent if the
        pipeline `was_idle`. `work` is in the unit of `batch.total_work`."""
        stage_s = self._estimate_stage_seconds(seconds, was_idle=was_idle)
        smaller, larger = sorted((tokens, self._last_tokens))
        if self._last_tokens and larger >= MIN_SIZE_RATIO * smaller:
            # Fit a line through both steps. If the larger took no longer, all cost is fixed.
            token_s = (stage_s - self._last_stage_s) / (tokens - self._last_tokens)
            overhead_tokens = max(stage_s / token_s - tokens, 0.0) if token_s > 0 else math.inf
            self._overhead_estimates.append(overhead_tokens)
        self._last_tokens = tokens
        self._last_work = work
        self._last_stage_s = stage_s

    def _estimate_stage_seconds(self, seconds: float, *, was_idle: bool) -> float:
        """Infer a step's time on one stage from `record_step`'s arguments, assuming equal stages.

        With n stages, a step that takes t on each comes back:
        - after n * t, if the pipeline was idle;
        - t after the previous step, if it is no slower, since it queues right behind that one;
        - n * t - (n - 1) * previous t after it, if it is slower, since it falls behind.
        """
        overlap = 0.0 if was_idle else (self._num_stages - 1) * self._last_stage_s
        return min(seconds, (seconds + overlap) / self._num_stages)

    def choose_chunk_size(
        self, total_tokens: int, position: int = 0, decode_s: float = 0.0
    ) -> float:
        """Return the best number of tokens for the next step.

        Args:
            total_tokens: The tokens of all prompts in prefill.
            position: The furthest position that prefill has reached.
            decode_s: The time of a decode step, a lower bound for any step; 0 if unknown.
        """
        if not self._last_stage_s:
            # No step has been timed yet.
            return min(FIRST_CHUNK_SHARE * total_tokens / token_work_at(position), MAX_FIRST_CHUNK)
        bubbles = self._num_stages - 1  # the steps for which each stage idles during a prefill
        limit = self._max_tokens_in_time(position)
        if not (self._overhead_estimates or decode_s):
            # Nothing is known about the overhead yet.
            affordable_tokens = MAX_IDLE_SHARE * total_tokens / max(bubbles, 1)
            return min(limit, max(TRIAL_GROWTH * self._last_tokens, affordable_tokens))
        overhead_tokens = self._estimate_overhead_tokens(total_tokens, decode_s)
        limit = min(limit, overhead_tokens / NEGLIGIBLE_OVERHEAD_SHARE)
        if not bubbles:
            return limit
        # The square root minimizes (total_tokens / chunk + bubbles) * (overhead_tokens + chunk).
        return min(limit, ROUNDING_MARGIN * math.sqrt(total_tokens * overhead_tokens / bubbles))

    @property
    def _last_step_s(self) -> float:
        """The time of the latest step on all stages together."""
        return self._last_stage_s * self._num_stages

    def _max_tokens_in_time(self, position: int) -> float:
        """Return how many tokens at `position` fit in `MAX_STEP_S`, at the latest step's speed.

        Larger steps are no slower per token, so this errs on the safe side.
        """
        max_work = MAX_STEP_S / self._last_step_s * self._last_work
        return max_work / token_work_at(position)

    def _estimate_overhead_tokens(self, total_tokens: int, decode_s: float) -> float:
        """Return a step's fixed cost, as the number of tokens that take as long to prefill."""
        from_prefill = median_low(self._overhead_estimates or [0.0])
        # A decode step is nearly all fixed cost. The latest step's speed converts it to tokens.
        from_decode = decode_s / self._last_step_s * self._last_tokens
        return max(from_prefill, from_decode, MIN_OVERHEAD_PER_TOKEN * total_tokens)
