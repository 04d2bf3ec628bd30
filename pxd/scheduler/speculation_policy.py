"""Chooses how many tokens to draft and to verify in a step.

The length minimizes the expected time per output token (goodput; Liu et al. 2024,
https://arxiv.org/abs/2406.14066), from acceptance rates and the speed model's `DraftPrices`. A
*cost* is a time relative to a plain decode step, one without draft tokens.

The speed model can be too hopeful, so the clock may raise a cost. Other programs and cold kernels
only ever slow a step down, so the clock counts only the fastest of `EVIDENCE_STEPS` steps in a row.
No measurement stops its own repetition: drafts are retried, and plain steps are timed again.
"""

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from pxd.wire import MAX_DRAFT_TOKENS, MAX_MTP_TOKENS

DRAFT_SIZES = (1, 2, 3, 7, 15, 31)
"""With the token before them, these numbers of draft tokens fill the tiles of matrix kernels."""
MIN_SPEEDUP = 1.05
"""A longer draft must be expected to gain this much, because prices and rates are never exact."""
EVIDENCE_STEPS = 16
RETRY_STEPS = 32
"""Drafts that were paused get another try after this many steps."""
BASELINE_INTERVAL_STEPS = 512
"""A plain step is timed at least this often."""
_GPU_STEP_S = tuple(0.03 + 0.0006 * count for count in range(MAX_DRAFT_TOKENS + 1))


class AcceptanceRate:
    """The chance that a draft token is accepted if those before it are, as a moving average."""

    INITIAL_WEIGHT = 6
    WINDOW = 128

    def __init__(self, value: float) -> None:
        self.value = value
        self._weight = self.INITIAL_WEIGHT

    def add(self, accepted: float) -> None:
        self._weight = min(self._weight + 1, self.WINDOW)
        self.value += (accepted - self.value) / self._weight

    def lower_confidence(self) -> None:
        self._weight = self.INITIAL_WEIGHT


class DraftPrices(NamedTuple):
    """The predicted seconds of a lone request's steps. Tuples are indexed by the number of draft
    tokens. The defaults are those of a dense model on a GPU."""

    step_s: tuple[float, ...] = _GPU_STEP_S
    attention_s: tuple[float, ...] = (0.0,) * (MAX_DRAFT_TOKENS + 1)  # for each token of context
    drafter_s: float = 0.002  # to draft one token
    reshape_s: float = 0.006  # to build the graph for a pass of another size
    copy_s: float = 0.0  # to save the state before a draft that exceeds the snapshots

    def verify_s(self, count: int, position: int) -> float:
        """Return the time of a step with `count` draft tokens, after `position` tokens."""
        return self.step_s[count] + position * self.attention_s[count]


class _TimedStep(NamedTuple):
    number: int
    num_draft_tokens: int
    seconds: float


class SpeculationPolicy:
    """Chooses draft lengths for a request that runs alone in its pipeline."""

    def __init__(self, prices: DraftPrices | None = None) -> None:
        self._prices = prices or DraftPrices()
        self._output_counts: deque[int] = deque(maxlen=256)
        self._plain_request: int | None = None  # whose the last step was, if it was plain
        # Only two, so that a pause ends at once if plain steps have become slower, too.
        self._plain_times: deque[float] = deque(maxlen=2)
        self._drafter_times: deque[float] = deque(maxlen=EVIDENCE_STEPS)  # of one token
        # Apart, or cheap short drafts would hide that long ones are slow.
        self._short_drafts: deque[_TimedStep] = deque(maxlen=EVIDENCE_STEPS)
        self._long_drafts: deque[_TimedStep] = deque(maxlen=EVIDENCE_STEPS)
        self._num_steps = 0

    @property
    def has_baseline(self) -> bool:
        """Whether a plain step was timed lately. If not, the next step should be one."""
        return bool(self._plain_times)

    def choose_drafter_length(self, rates: Sequence[float], position: int, snapshots: int) -> int:
        """Return how many tokens the model's drafter should draft at each step.

        Args:
            rates: For each draft token, the chance that it is accepted if those before it are.
            position: The tokens of context.
            snapshots: How many draft tokens can be undone without running the accepted ones again.
        """
        drafter_cost = self._prices.drafter_s / self._prices.verify_s(0, position)
        if len(self._drafter_times) == EVIDENCE_STEPS and self.has_baseline:
            drafter_cost = max(drafter_cost, min(self._drafter_times) / min(self._plain_times))
        costs = {0: 1.0}
        for count in range(1, len(rates) + 1):
            overhead = count * drafter_cost
            costs[count] = self._cost_per_token(rates[:count], position, snapshots, overhead)
        return min(costs, key=costs.__getitem__)

    def choose_draft_length(
        self, rates: Sequence[float], position: int, snapshots: int, usual: int
    ) -> int:
        """Return how many tokens to verify: the `usual` number, which is the drafter's, or more."""
        plain_s = self._prices.verify_s(0, position)
        overhead = usual * self._prices.drafter_s / plain_s
        usual_cost = self._cost_per_token(rates[:usual], position, snapshots, overhead)
        costs = {usual: usual_cost / MIN_SPEEDUP}
        overhead += self._prices.reshape_s / plain_s
        for count in (*DRAFT_SIZES, len(rates)):
            if usual < count <= len(rates):
                costs[count] = self._cost_per_token(rates[:count], position, snapshots, overhead)
        return min(costs, key=costs.__getitem__)

    def _cost_per_token(
        self, rates: Sequence[float], position: int, snapshots: int, overhead: float
    ) -> float:
        """Return the expected cost of an output token, in a step with a draft of these `rates`."""
        count = len(rates)
        expected_tokens = 1.0
        chance = 1.0  # that all draft tokens so far are accepted
        replay_s = 0.0
        for num_accepted, rate in enumerate(rates):
            pass_s = self._prices.verify_s(num_accepted, position) + self._prices.reshape_s
            replay_s += chance * (1 - rate) * pass_s
            chance *= rate
            expected_tokens += chance
        plain_s = self._prices.verify_s(0, position)
        excess = self._measure_excess(count, position)
        if count > snapshots:
            # The timed steps may already include the copy.
            excess = max(excess, self._prices.copy_s / plain_s) + replay_s / plain_s
        step_cost = self._prices.verify_s(count, position) / plain_s + excess + overhead
        return step_cost / expected_tokens

    def _steps_like(self, count: int) -> deque[_TimedStep]:
        return self._long_drafts if count > MAX_MTP_TOKENS else self._short_drafts

    def _measure_excess(self, count: int, position: int) -> float:
        """Return by how much a step with `count` draft tokens costs more than predicted."""
        steps = self._steps_like(count)
        if len(steps) < EVIDENCE_STEPS or not self.has_baseline:
            return 0.0
        if self._num_steps - steps[-1].number >= RETRY_STEPS:
            return 0.0
        plain_s = min(self._plain_times)
        predicted_plain_s = self._prices.verify_s(0, position)
        excess = math.inf
        for step in steps:
            predicted = self._prices.verify_s(step.num_draft_tokens, position) / predicted_plain_s
            # Some devices charge for any draft, and others for each token. This lies between.
            scale = math.sqrt(count / step.num_draft_tokens)
            excess = min(excess, (step.seconds / plain_s - predicted) * scale)
        return max(excess, 0.0)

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
            mtp: How many tokens the drafter made for the next step, and the seconds that took.
        """
        self._output_counts.append(tokens)
        mtp_tokens, mtp_s = mtp
        if mtp_tokens:
            self._drafter_times.append(mtp_s / mtp_tokens)
        self._num_steps += 1
        # The first baseline expires early, because a model's first steps are often slow.
        if self._num_steps % BASELINE_INTERVAL_STEPS == RETRY_STEPS:
            self._plain_times.clear()
        pass_s = seconds - mtp_s
        if draft_tokens:
            self._steps_like(draft_tokens).append(_TimedStep(self._num_steps, draft_tokens, pass_s))
        # The first plain step after a draft or a prompt may roll back, or build a graph.
        elif request == self._plain_request and pass_s > 0:
            self._plain_times.append(pass_s)
        self._plain_request = None if draft_tokens else request

    @property
    def tokens_per_step(self) -> float:
        """The mean output tokens of recent steps; 0 before the first."""
        return fmean(self._output_counts or [0])
