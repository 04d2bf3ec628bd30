"""Proposes tokens with a draft model for the target model to verify (speculative decoding).

The draft model samples like the target model, with the same noise. It runs ahead while a step is in
flight: if all draft tokens of that step are accepted, those for the next one are already there.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import msgspec

from pxd.engine import requests
from pxd.engine.batch import PlannedStep
from pxd.engine.blocks import BLOCK_TOKENS, BlockPool, blocks_for
from pxd.wire import MAX_DRAFT_TOKENS, NewBlocks, NewRequest, Row, SampledToken

INITIAL_RATE = 0.7
"""The acceptance rate until one is measured."""
RATE_WINDOW, GLOBAL_RATE_WINDOW = 8, 20
"""Acceptance rates are moving averages over so many draft tokens: that of a request, and the global
one with which new requests start."""

MIN_SPEEDUP = 1.05
"""Speculation must be expected to gain this much, because timings are never exact."""

LOOKAHEAD = 4
"""How many extra tokens are drafted ahead for the next step."""

MAX_BACKOFF = 64
"""The max steps between two trials while the draft model does not pay."""

MAX_LAG = 32
"""A request waits for the draft model only if that is at most so many tokens behind."""
PREFILL_CHUNK = 256
"""The max tokens in a step of the draft model, since other requests may be waiting for it."""


class StepCosts(msgspec.Struct, frozen=True):
    """Seconds for a `plain` decode step, to `verify` one more draft token, and to `draft` one."""

    plain: float
    verify: float
    draft: float


def best_count(rate: float, costs: StepCosts, max_tokens: int, ready: int) -> int:
    """How many draft tokens give the most tokens per second at this acceptance `rate`.

    The first `ready` ones are already drafted; a step has to wait for more.
    """
    best, found = MIN_SPEEDUP / costs.plain, 0
    tokens = chance = 1.0
    for count in range(1, max_tokens + 1):
        chance *= rate
        tokens += chance
        seconds = costs.plain + count * costs.verify + max(count - ready, 0) * costs.draft
        if tokens / seconds > best:
            best, found = tokens / seconds, count
    return found


@dataclass(slots=True, eq=False)
class _DraftState:
    """A request's tokens, followed by its draft tokens."""

    rate: float  # the acceptance rate
    compared: int = 2  # the draft tokens that count for the rate, the initial rate included
    tokens: list[int] = field(default_factory=list)
    num_known: int = 0  # how many of them are the request's
    num_sent: int = 0  # how many of them are in flight or computed
    num_computed: int = 0  # how many are computed
    wanted: int = 0  # the length to draft up to
    waits: bool = False  # the request waits until that length is reached
    awaiting_token: bool = False  # the step in flight samples the next token
    backoff: int = 0  # steps until the next trial, while drafting does not pay
    last_backoff: int = 0  # how many there were before the last trial
    blocks: list[int] = field(default_factory=list)
    num_announced_blocks: int = 0  # how many of them the draft model's executor knows
    given_up: bool = False

    def sync(self, tokens: Sequence[int]) -> list[bool]:
        """Adopt the request's new tokens; returns which of them had been drafted correctly."""
        accepted = []
        for index in range(self.num_known, len(tokens)):
            if index < len(self.tokens):
                accepted.append(self.tokens[index] == tokens[index])
                if accepted[-1]:
                    continue
            del self.tokens[index:]
            self.tokens += tokens[index:]
            self.num_sent, self.num_computed = (
                min(self.num_sent, index),
                min(self.num_computed, index),
            )
            self.awaiting_token = False
            break
        self.num_known = len(tokens)
        return accepted


class DraftModel:
    """Schedules the draft model's steps, and decides how many draft tokens to verify at once.

    `costs` may change at any time; without them, nothing is proposed. While the draft model is
    `late`, no request waits for it.
    """

    def __init__(self, kv_tokens: int) -> None:
        self.costs: StepCosts | None = None
        self.late = False
        self._pool = BlockPool(kv_tokens // BLOCK_TOKENS)
        self._states: dict[int, _DraftState] = {}
        self._requests: dict[int, requests.Sequence] = {}
        self._rate = INITIAL_RATE
        self._releases: list[int] = []
        self._in_flight: int | None = None
        self._next_step = 0

    @property
    def busy(self) -> bool:
        """Whether a step is in flight."""
        return self._in_flight is not None

    def acceptance_rate(self, request: int) -> float:
        return self._states[request].rate if request in self._states else 0.0

    def propose(self, request: requests.Sequence, max_tokens: int) -> list[int] | None:
        """Propose up to `max_tokens` draft tokens; None if it pays to wait for more."""
        if self.costs is None:
            return []
        state = self._states.get(request.number)
        if state is None:
            state = self._states[request.number] = _DraftState(self._rate)
            self._requests[request.number] = request
        state.waits = False
        accepted = state.sync(request.tokens)
        for matches in accepted:
            state.compared = min(state.compared + 1, RATE_WINDOW)
            state.rate += (matches - state.rate) / state.compared
            self._rate += (matches - self._rate) / GLOBAL_RATE_WINDOW
        if state.given_up or not self._allocate(request.number, state):
            return []
        if accepted and all(accepted):
            state.backoff = 0
        draft_tokens = state.tokens[state.num_known :]
        end = next(
            (i for i, token in enumerate(draft_tokens) if token in request.request.eos), None
        )
        max_tokens = min(max_tokens, MAX_DRAFT_TOKENS if end is None else end)
        count = best_count(state.rate, self.costs, max_tokens, len(draft_tokens))
        if count == 0 and end is None:
            self._probe(state)
            return []
        state.backoff = state.last_backoff = 0
        near = state.num_known - state.num_computed <= MAX_LAG
        if count > len(draft_tokens) and near and not self.late:
            state.wanted, state.waits = state.num_known + count, True
            return None
        draft_tokens = draft_tokens[:count]
        # The next step may fit more than this one.
        later = best_count(state.rate, self.costs, MAX_DRAFT_TOKENS, 0) + LOOKAHEAD
        state.wanted = state.num_known + len(draft_tokens) + 1 + min(later, MAX_DRAFT_TOKENS)
        return draft_tokens

    def _probe(self, state: _DraftState) -> None:
        """Now and then, draft tokens only to compare them with the output. That costs the request
        no time, but others some compute."""
        state.wanted = 0
        if state.backoff:
            state.backoff -= 1
        else:
            state.wanted = state.num_known + 2
            state.backoff = state.last_backoff = min(2 * state.last_backoff + 1, MAX_BACKOFF)

    def _allocate(self, number: int, state: _DraftState) -> bool:
        """Get blocks for all that may be drafted until the next step; else give up."""
        missing = blocks_for(state.num_known + 2 * MAX_DRAFT_TOKENS + 1) - len(state.blocks)
        if missing > self._pool.free:
            self._give_up(number, state)
            return False
        if missing > 0:
            state.blocks += self._pool.allocate(missing)
        return True

    def _give_up(self, number: int, state: _DraftState) -> None:
        state.given_up, state.awaiting_token = True, False
        self._pool.drop(state.blocks)
        if state.num_announced_blocks:
            self._releases.append(number)
        state.blocks, state.num_announced_blocks = [], 0

    def release(self, number: int) -> None:
        """Forget a request, if it is known."""
        state = self._states.pop(number, None)
        if state is not None:
            del self._requests[number]
            self._give_up(number, state)

    def schedule(self) -> PlannedStep | None:
        """The draft model's next step; None if there is nothing to do or one is in flight."""
        if self.busy:
            return None
        candidates = [
            (not state.waits, len(state.tokens) - state.num_known, number)
            for number, state in self._states.items()
            if len(state.tokens) < state.wanted and not state.given_up and not self._ended(number)
        ]
        return self._step(min(candidates)[-1]) if candidates else None

    def _ended(self, number: int) -> bool:
        """Whether the last draft token is an EOS token."""
        state = self._states[number]
        ends = self._requests[number].request.eos
        return len(state.tokens) > state.num_known and state.tokens[-1] in ends

    def _step(self, number: int) -> PlannedStep:
        state, step = self._states[number], PlannedStep(self._next_step, releases=self._releases)
        if not state.num_announced_blocks:
            sampling = self._requests[number].request.sampling
            sampling = msgspec.structs.replace(sampling, logprobs=None)
            step.new_requests.append(NewRequest(number, sampling, drafts=True))
        if state.num_announced_blocks < len(state.blocks):
            step.new_blocks.append(
                NewBlocks(number, tuple(state.blocks[state.num_announced_blocks :]))
            )
            state.num_announced_blocks = len(state.blocks)
        count = min(len(state.tokens) - state.num_sent, PREFILL_CHUNK)
        state.awaiting_token = state.num_sent + count == len(state.tokens)
        step.rows.append(Row(number, state.num_sent, count, int(state.awaiting_token)))
        step.tokens += state.tokens[state.num_sent : state.num_sent + count]
        state.num_sent += count
        self._in_flight, self._releases = number, []
        self._next_step += 1
        return step

    def step_done(self, sampled: Iterable[SampledToken]) -> None:
        """Accept the result of the step in flight."""
        state = self._states.get(self._end_step())
        if state is None:
            return
        state.num_computed = state.num_sent
        for item in sampled:
            # Otherwise the request has diverged meanwhile.
            if state.awaiting_token:
                state.awaiting_token = False
                state.tokens.append(item.token)

    def step_failed(self) -> None:
        """Stop drafting for the request whose step the draft model could not run."""
        number = self._end_step()
        if number in self._states:
            self._give_up(number, self._states[number])

    def _end_step(self) -> int:
        number, self._in_flight, self.late = self._in_flight, None, False
        return -1 if number is None else number
