"""Chooses how many draft tokens to verify in a step, from measured step times.

The draft length maximizes the expected tokens per second (goodput; Liu et al. 2024). All costs are
relative to a plain decode step, one without draft tokens, so that they stay valid when the context
grows or the machine's speed changes.

Estimates can be wrong, so the policy also keeps a balance of the time actually saved. For example,
a step that yields 3 tokens in the time of 1.2 plain steps adds 1.8. While the balance is negative,
speculation is paused unless a large gain is expected.
"""

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean, median_low
from typing import NamedTuple

DRAFT_SIZES = (1, 2, 3, 7, 11, 15, 23, 31)
"""The numbers of draft tokens to choose from. With the token before them, they fill the tiles of
matrix kernels."""

MIN_SPEEDUP = 1.1
"""Speculation must be expected to gain this much, because timings and rates are never exact."""

RETRY_CREDIT_PER_TOKEN = 0.01
"""Each output token adds this to the balance, so that speculation is retried now and then."""
INITIAL_BALANCE = 2.0
"""In plain steps. The retry credit raises the balance no further than this."""
MAX_INHERITED_BALANCE = 4.0
"""The max balance that a request inherits from earlier ones."""

OVERDRAFT_TOKENS = 32
OVERDRAFT_MIN_SAVING = 0.3
"""The balance may be overdrawn by what `OVERDRAFT_TOKENS` tokens are expected to save beyond this
share of their time. Otherwise a few rejections would pause speculation where it clearly pays."""

NUM_BASELINE_STEPS = 2
"""A request begins with this many plain steps, to time them at its own context length."""
BASELINE_INTERVAL_STEPS = 48
"""Plain steps are timed again after this many steps with draft tokens."""

UNMEASURED_COST = 0.05
"""The assumed cost of a draft token until it is measured. It is low, so that drafts get tried."""

COST_RESET_TOKENS = 2048
"""Costs are forgotten after this many tokens, or a size that seems too costly is never retried."""
COST_RESET_SPEED_RATIO = 2.0
"""Costs are also forgotten if plain steps become slower or faster by this factor."""

MAX_OUTLIER_FACTOR = 3.0
"""A step is charged at most this multiple of its expected time. More means the machine stalled."""


class AcceptanceRate:
    """The chance that a draft token is accepted if those before it are, as a moving average."""

    __slots__ = ("_initial", "_weight", "value")
    INITIAL_WEIGHT = 6
    WINDOW = 48

    def __init__(self, value: float) -> None:
        self.value = value
        self._initial = value
        self._weight = self.INITIAL_WEIGHT

    def add(self, accepted: float) -> None:
        self._weight = min(self._weight + 1, self.WINDOW)
        self.value += (accepted - self.value) / self._weight

    def lower_confidence(self) -> None:
        """Move halfway back to the initial rate, and adapt faster, because a new text begins."""
        self.value = (self.value + self._initial) / 2
        self._weight = self.INITIAL_WEIGHT

    def decay_to_initial(self) -> None:
        """Drift slightly toward the initial rate, after a token that gave no evidence."""
        self.value += (self._initial - self.value) / (16 * self.WINDOW)


class DraftChoice(NamedTuple):
    num_draft_tokens: int
    cost_per_token: float  # the expected time per output token, in plain decode steps


NO_SPECULATION = DraftChoice(num_draft_tokens=0, cost_per_token=1.0)


class SpeculationPolicy:
    """Chooses draft lengths for requests that run alone in a pipeline, from timed steps."""

    def __init__(self) -> None:
        # By number of draft tokens, what verifying them added to recent steps.
        self._verify_costs: dict[int, deque[float]] = {}
        self._mtp_costs: deque[float] = deque(maxlen=7)  # of drafting one token with the MTP head
        self._request: int | None = None
        self._plain_times: deque[float] = deque(maxlen=3)  # seconds of the request's plain steps
        self._usual_plain_s = 0.0  # a plain step's time when the costs were last forgotten
        self._recent_output_counts: deque[int] = deque(maxlen=256)  # output tokens of recent steps
        self._speculative_steps = 0  # since a plain step was last timed
        self._tokens_since_reset = 0  # since the costs were last forgotten
        self._was_last_step_plain = True
        self._balance = INITIAL_BALANCE

    @property
    def tokens_per_step(self) -> float:
        """The mean output tokens of recent steps; 0 before the first."""
        return fmean(self._recent_output_counts or [0])

    def has_baseline(self, request: int) -> bool:
        """Whether enough plain steps of this request are timed to compare speculation with."""
        is_timed = request == self._request and len(self._plain_times) >= NUM_BASELINE_STEPS
        return is_timed and min(self._plain_times) > 0

    def choose_draft_length(self, rates: Sequence[float], *, from_mtp: bool = False) -> DraftChoice:
        """Return how many draft tokens to verify, and the expected cost of an output token.

        Returns `NO_SPECULATION` if no length pays off. `rates` has each draft token's
        acceptance rate. `from_mtp` adds the cost of drafting the tokens with the MTP head.
        """
        draft_cost = _median_cost(self._mtp_costs, UNMEASURED_COST) if from_mtp else 0.0
        best_count = 0
        best_cost = 1 / MIN_SPEEDUP
        expected_tokens = 1.0
        chance = 1.0  # that all draft tokens so far are accepted
        for count, rate in enumerate(rates, 1):
            chance *= rate
            expected_tokens += chance
            if count in DRAFT_SIZES or count == len(rates):
                step_cost = 1 + self._estimate_verify_cost(count) + count * draft_cost
                token_cost = step_cost / expected_tokens
                if token_cost < best_cost:
                    best_count = count
                    best_cost = token_cost
        expected_saving = 1 - best_cost
        overdraft = OVERDRAFT_TOKENS * max(expected_saving - OVERDRAFT_MIN_SAVING, 0.0)
        if best_count and self._balance + overdraft > 0:
            return DraftChoice(best_count, best_cost)
        return NO_SPECULATION

    def _estimate_verify_cost(self, count: int) -> float:
        """Estimate what `count` draft tokens add to a step, from the nearest measured size.

        The estimate for an unmeasured size is on the low side, so that the size gets tried.
        """
        # One timing is not enough: the first may be a cold run.
        sizes = [size for size, costs in self._verify_costs.items() if len(costs) > 1]
        if not sizes:
            return UNMEASURED_COST * count
        size = min(sizes, key=lambda size: abs(math.log(size / count)))
        ratio = count / size
        # Scale down in proportion, but scale up less than in proportion.
        return median_low(self._verify_costs[size]) * min(ratio, math.pow(ratio, 0.75))

    def step_done(
        self,
        request: int,
        draft_tokens: int,
        tokens: int,
        seconds: float,
        mtp: tuple[int, float] = (0, 0.0),
    ) -> None:
        """Learn from a decode step of a request that ran alone.

        Args:
            draft_tokens: How many draft tokens the step verified.
            tokens: How many output tokens it produced.
            seconds: Its total duration.
            mtp: How many tokens the MTP head drafted for the next step, and the seconds that took.
        """
        if request != self._request:
            self._switch_request(request)
        plain_s = median_low(self._plain_times or [0.0])
        mtp_tokens, mtp_s = mtp
        # Drafting with the MTP head is charged separately, below.
        seconds = max(seconds - mtp_s, 0.0)
        is_untimed = not plain_s
        is_purely_plain = not draft_tokens and self._was_last_step_plain
        if is_untimed or is_purely_plain:
            self._plain_times.append(seconds)
            self._speculative_steps = 0
            self._reset_stale_costs()
        else:
            # This includes the first plain step after speculation: it may have to roll back.
            expected = 1 + (self._estimate_verify_cost(draft_tokens) if draft_tokens else 0.0)
            self._balance += tokens - min(seconds / plain_s, MAX_OUTLIER_FACTOR * expected)
        if mtp_tokens and plain_s:
            self._mtp_costs.append(mtp_s / plain_s / mtp_tokens)
            self._balance -= mtp_tokens * _median_cost(self._mtp_costs, UNMEASURED_COST)
        if draft_tokens and plain_s:
            self._record_verify_cost(draft_tokens, seconds, plain_s)
        self._was_last_step_plain = not draft_tokens
        # Add the retry credit up to `INITIAL_BALANCE`, without lowering a balance above that.
        self._balance = max(
            self._balance, min(self._balance + RETRY_CREDIT_PER_TOKEN * tokens, INITIAL_BALANCE)
        )
        self._tokens_since_reset += tokens
        self._recent_output_counts.append(tokens)

    def _record_verify_cost(self, num_draft_tokens: int, step_s: float, plain_s: float) -> None:
        costs = self._verify_costs.setdefault(num_draft_tokens, deque(maxlen=7))
        costs.append(max(step_s / plain_s - 1, 0.0))
        self._speculative_steps += 1
        if self._speculative_steps >= BASELINE_INTERVAL_STEPS:
            # Keep only one timing, so that `has_baseline` is false until a plain step is timed.
            self._plain_times = deque([plain_s], self._plain_times.maxlen)

    def _reset_stale_costs(self) -> None:
        plain_s = median_low(self._plain_times)
        is_speed_stable = (
            self._usual_plain_s / COST_RESET_SPEED_RATIO
            <= plain_s
            <= self._usual_plain_s * COST_RESET_SPEED_RATIO
        )
        is_stale = not is_speed_stable or self._tokens_since_reset >= COST_RESET_TOKENS
        # True once at the start of each request, and once after each `BASELINE_INTERVAL_STEPS`.
        is_baseline_new = len(self._plain_times) == NUM_BASELINE_STEPS
        if is_stale and is_baseline_new:
            self._verify_costs = {}
            self._tokens_since_reset = 0
            self._usual_plain_s = plain_s
            self._mtp_costs.clear()

    def _switch_request(self, request: int) -> None:
        self._request = request
        self._was_last_step_plain = True
        self._balance = min(self._balance, MAX_INHERITED_BALANCE)
        self._plain_times.clear()


def _median_cost(costs: Sequence[float], default: float) -> float:
    """Return the median, or `default` until there are two costs: the first may be a cold run."""
    return median_low(costs) if len(costs) > 1 else default
