"""Decides whether draft tokens pay, and how many, from the steps that really ran.

Their number maximises the expected tokens per second (goodput; Liu et al. 2024). Expectations can
be wrong, so there is also a balance of the time that speculation has really saved or lost against
plain decode steps. While that is negative, nothing speculates unless a large gain is expected.

Costs are counted in plain steps, so they hold when the context or the machine's speed changes.
"""

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean, median_low

DRAFT_SIZES = (1, 2, 3, 7, 11, 15, 23, 31)
"""The numbers of draft tokens to choose from. With the token before them, they fill the tiles of
matrix kernels."""

MIN_SPEEDUP = 1.1
"""Speculation must be expected to gain this much, because timings and rates are never exact."""

ALLOWANCE, RESERVE, MAX_SAVED = 0.01, 2.0, 4.0
"""What each token adds to the balance, so that there are trials now and then; up to what balance it
does; and how much of real gains later requests may risk."""

CREDIT_TOKENS, CLEAR_SAVING = 32, 0.3
"""The balance may be overdrawn by what so many tokens are expected to save beyond this share of
their time. Otherwise a few rejections in a row would pause speculation where it clearly pays."""

PLAIN_STEPS, PLAIN_EVERY = 2, 48
"""A request begins with so many plain steps, to time them at its own context length. They are timed
again after so many steps with draft tokens."""

UNMEASURED_COST = 0.05
"""What a draft token is taken to cost at first. It is low, so that there is a trial."""

FORGET_TOKENS, FORGET_RATIO = 2048, 2.0
"""Costs are measured anew after so many tokens, since those that seem too high never are; and if
plain steps become so many times slower or faster."""

MAX_SURPRISE = 3.0
"""A step that takes more than this many times its expected time has met a pause of the machine."""


class AcceptanceRate:
    """The chance that a draft token is accepted if those before it are, as a moving average."""

    __slots__ = ("_initial", "_weight", "value")
    INITIAL_WEIGHT, WINDOW = 6, 48

    def __init__(self, value: float) -> None:
        self.value, self._initial, self._weight = value, value, self.INITIAL_WEIGHT

    def add(self, accepted: float) -> None:
        self._weight = min(self._weight + 1, self.WINDOW)
        self.value += (accepted - self.value) / self._weight

    def doubt(self) -> None:
        """Note that another text begins, of which less is known."""
        self.value, self._weight = (self.value + self._initial) / 2, self.INITIAL_WEIGHT

    def fade(self) -> None:
        """Note a token that was not compared, after which less is known."""
        self.value += (self._initial - self.value) / (16 * self.WINDOW)


class SpeculationPolicy:
    """For the requests that run alone in one pipeline. Callers pass the times, in seconds."""

    def __init__(self) -> None:
        self._verify: dict[int, deque[float]] = {}  # what so many draft tokens add to a step
        self._mtp: deque[float] = deque(maxlen=7)  # what the MTP head takes for a draft token
        self._request: int | None = None
        self._plain: deque[float] = deque(maxlen=3)
        self._usual_plain = 0.0  # when those were first measured
        self._yields: deque[int] = deque(maxlen=256)
        self._speculative_steps = self._tokens = 0
        self._follows_plain = True
        self._balance = RESERVE

    @property
    def tokens_per_step(self) -> float:
        """The mean over the latest steps; 0 before the first."""
        return fmean(self._yields or [0])

    def allows(self, request: int) -> bool:
        """Whether the request's plain steps are timed, so that `best` may be asked."""
        is_timed = request == self._request and len(self._plain) >= PLAIN_STEPS
        return is_timed and min(self._plain) > 0

    def best(self, rates: Sequence[float], *, from_mtp: bool = False) -> tuple[int, float]:
        """How many draft tokens with these acceptance `rates` to verify, and the cost of a token of
        output then. (0, 1) if none pay. `from_mtp` says that the MTP head has yet to make them."""
        each = _typical(self._mtp, UNMEASURED_COST) if from_mtp else 0.0
        best, cost = 0, 1 / MIN_SPEEDUP
        tokens = chance = 1.0
        for count, rate in enumerate(rates, 1):
            chance *= rate
            tokens += chance
            if count in DRAFT_SIZES or count == len(rates):
                step = 1 + self._verify_cost(count) + count * each
                best, cost = (count, step / tokens) if step / tokens < cost else (best, cost)
        credit = CREDIT_TOKENS * max(1 - cost - CLEAR_SAVING, 0.0)
        return (best, cost) if best and self._balance + credit > 0 else (0, 1.0)

    def _verify_cost(self, count: int) -> float:
        """The estimate for a size that is not measured is on the low side, so that it is tried."""
        sizes = [size for size, costs in self._verify.items() if len(costs) > 1]
        if not sizes:
            return UNMEASURED_COST * count
        size = min(sizes, key=lambda size: abs(math.log(size / count)))
        ratio = count / size
        return median_low(self._verify[size]) * min(ratio, math.pow(ratio, 0.75))

    def step_done(
        self,
        request: int,
        draft_tokens: int,
        tokens: int,
        seconds: float,
        mtp: tuple[int, float] = (0, 0.0),
    ) -> None:
        """Note a decode step of a request that is alone, which has yielded `tokens`. `mtp` has the
        draft tokens that the MTP head made for the next step, and its share of the `seconds`."""
        if request != self._request:
            self._begin(request)
        plain, (mtp_tokens, mtp_s) = median_low(self._plain or [0.0]), mtp
        seconds = max(seconds - mtp_s, 0.0)
        if not plain or (not draft_tokens and self._follows_plain):
            self._plain.append(seconds)
            self._speculative_steps = 0
            self._forget_stale_costs()
        else:
            # This includes the first plain step after speculation: it may have to roll back.
            expected = 1 + (self._verify_cost(draft_tokens) if draft_tokens else 0.0)
            self._balance += tokens - min(seconds / plain, MAX_SURPRISE * expected)
        if mtp_tokens and plain:
            self._mtp.append(mtp_s / plain / mtp_tokens)
            self._balance -= mtp_tokens * _typical(self._mtp, UNMEASURED_COST)
        if draft_tokens and plain:
            costs = self._verify.setdefault(draft_tokens, deque(maxlen=7))
            costs.append(max(seconds / plain - 1, 0.0))
            self._speculative_steps += 1
            if self._speculative_steps >= PLAIN_EVERY:
                self._plain = deque([plain], self._plain.maxlen)
        self._follows_plain = not draft_tokens
        self._balance = max(self._balance, min(self._balance + ALLOWANCE * tokens, RESERVE))
        self._tokens += tokens
        self._yields.append(tokens)

    def _forget_stale_costs(self) -> None:
        plain = median_low(self._plain)
        is_alike = self._usual_plain / FORGET_RATIO <= plain <= self._usual_plain * FORGET_RATIO
        if len(self._plain) == PLAIN_STEPS and (not is_alike or self._tokens >= FORGET_TOKENS):
            self._verify, self._tokens, self._usual_plain = {}, 0, plain
            self._mtp.clear()

    def _begin(self, request: int) -> None:
        self._request, self._follows_plain = request, True
        self._balance = min(self._balance, MAX_SAVED)
        self._plain.clear()


def _typical(costs: Sequence[float], default: float) -> float:
    """The first measurement alone does not count, as it may be cold."""
    return median_low(costs) if len(costs) > 1 else default
