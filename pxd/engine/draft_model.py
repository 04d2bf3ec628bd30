"""Proposes tokens with a draft model for the target model to verify (speculative decoding).

The draft draws like the model, with the same random numbers. It goes on while a pass is under way:
if all guesses of the pass come true, those for the next one are there already.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import msgspec

from pxd.engine import requests
from pxd.engine.batch import PlannedStep
from pxd.engine.blocks import BLOCK_TOKENS, BlockPool, blocks_for
from pxd.wire import MAX_DRAFT_TOKENS, NewBlocks, NewRequest, Row, SampledToken

FIRST_RATE = 0.7
"""How many guesses come true, as long as nothing is known."""
MEMORY, LONG_MEMORY = 8, 20
"""Over so many guesses the rate of a request is a mean, and the one with which new ones begin."""

GAIN = 1.05
"""Guesses must be expected to make a request so many times faster: measurements are never exact."""

MORE = 4
"""How many more guesses are made ready for the next pass than this one has."""

MAX_REST = 64
"""The most passes without a trial, where the draft does not pay."""

NEAR = 32
"""A request waits for a draft that lacks at most this many of its tokens."""
CHUNK = 256
"""The most tokens that the draft reads in one step, since others may wait for it."""


class Pace(msgspec.Struct, frozen=True):
    """How many seconds a pass takes without guesses, how many each guess adds, and how many the
    draft takes for a token."""

    plain: float
    guess: float
    draft: float


def best_count(rate: float, pace: Pace, most: int, ready: int) -> int:
    """How many guesses give the most tokens per second if each comes true with probability `rate`.

    The first `ready` ones are there; a pass has to wait for more.
    """
    best, found = GAIN / pace.plain, 0
    tokens = chance = 1.0
    for count in range(1, most + 1):
        chance *= rate
        tokens += chance
        seconds = pace.plain + count * pace.guess + max(count - ready, 0) * pace.draft
        if tokens / seconds > best:
            best, found = tokens / seconds, count
    return found


@dataclass(slots=True, eq=False)
class _Text:
    """A request's tokens, and those that the draft expects to follow."""

    rate: float
    compared: int = 2  # the guesses that count for the rate, the first rate included
    tokens: list[int] = field(default_factory=list)
    known: int = 0  # how many of them are the request's
    fed: int = 0  # how many of them the draft has computed, or is computing
    done: int = 0  # how many it has computed
    wanted: int = 0  # up to which length it is to go on
    waits: bool = False  # the request waits until it is that long
    awaiting: bool = False  # the step under way draws the next token
    rest: int = 0  # passes until the next trial, where it does not pay
    rested: int = 0  # how many there were before the last trial
    blocks: list[int] = field(default_factory=list)
    granted: int = 0  # how many of them the draft's executor knows
    given_up: bool = False

    def follow(self, tokens: Sequence[int]) -> list[bool]:
        """Take over the request's new tokens; returns which of them the draft had expected."""
        came_true = []
        for place in range(self.known, len(tokens)):
            if place < len(self.tokens):
                came_true.append(self.tokens[place] == tokens[place])
                if came_true[-1]:
                    continue
            del self.tokens[place:]
            self.tokens += tokens[place:]
            self.fed, self.done = min(self.fed, place), min(self.done, place)
            self.awaiting = False
            break
        self.known = len(tokens)
        return came_true


class Draft:
    """Decides what the draft computes, step by step, and how many of its guesses a pass takes.

    `pace` may change at any time; without it, nothing is guessed. While the draft is `late`, nobody
    waits for it.
    """

    def __init__(self, kv_tokens: int) -> None:
        self.pace: Pace | None = None
        self.late = False
        self._pool = BlockPool(kv_tokens // BLOCK_TOKENS)
        self._texts: dict[int, _Text] = {}
        self._requests: dict[int, requests.Sequence] = {}
        self._rate = FIRST_RATE
        self._releases: list[int] = []
        self._under_way: int | None = None
        self._next_step = 0

    @property
    def busy(self) -> bool:
        """Whether a step is under way."""
        return self._under_way is not None

    def rate_of(self, request: int) -> float:
        """How many of the draft's guesses came true lately."""
        return self._texts[request].rate if request in self._texts else 0.0

    def guess(self, request: requests.Sequence, most: int) -> list[int] | None:
        """Guess up to `most` of the request's next tokens; None if it pays to wait for more."""
        if self.pace is None:
            return []
        text = self._texts.get(request.number)
        if text is None:
            text = self._texts[request.number] = _Text(self._rate)
            self._requests[request.number] = request
        text.waits = False
        came_true = text.follow(request.tokens)
        for right in came_true:
            text.compared = min(text.compared + 1, MEMORY)
            text.rate += (right - text.rate) / text.compared
            self._rate += (right - self._rate) / LONG_MEMORY
        if text.given_up or not self._has_room(request.number, text):
            return []
        if came_true and all(came_true):
            text.rest = 0
        draft_tokens = text.tokens[text.known :]
        end = next(
            (i for i, token in enumerate(draft_tokens) if token in request.request.eos), None
        )
        most = min(most, MAX_DRAFT_TOKENS if end is None else end)
        count = best_count(text.rate, self.pace, most, len(draft_tokens))
        if count == 0 and end is None:
            self._try_now_and_then(text)
            return []
        text.rest = text.rested = 0
        near = text.known - text.done <= NEAR
        if count > len(draft_tokens) and near and not self.late:
            text.wanted, text.waits = text.known + count, True
            return None
        draft_tokens = draft_tokens[:count]
        # The next pass may have room for more than this one.
        later = best_count(text.rate, self.pace, MAX_DRAFT_TOKENS, 0) + MORE
        text.wanted = text.known + len(draft_tokens) + 1 + min(later, MAX_DRAFT_TOKENS)
        return draft_tokens

    def _try_now_and_then(self, text: _Text) -> None:
        """Compare what the draft expects with what comes, without telling the model. That costs the
        request no time, but others some computing."""
        text.wanted = 0
        if text.rest:
            text.rest -= 1
        else:
            text.wanted = text.known + 2
            text.rest = text.rested = min(2 * text.rested + 1, MAX_REST)

    def _has_room(self, number: int, text: _Text) -> bool:
        """Get blocks for all that the draft may compute until the next pass; else give up."""
        missing = blocks_for(text.known + 2 * MAX_DRAFT_TOKENS + 1) - len(text.blocks)
        if missing > self._pool.free:
            self._give_up(number, text)
            return False
        if missing > 0:
            text.blocks += self._pool.allocate(missing)
        return True

    def _give_up(self, number: int, text: _Text) -> None:
        text.given_up, text.awaiting = True, False
        self._pool.drop(text.blocks)
        if text.granted:
            self._releases.append(number)
        text.blocks, text.granted = [], 0

    def release(self, number: int) -> None:
        """Forget a request, if it is known."""
        text = self._texts.pop(number, None)
        if text is not None:
            del self._requests[number]
            self._give_up(number, text)

    def next_step(self) -> PlannedStep | None:
        """The next step for the draft; None if there is nothing to do or one is under way."""
        if self.busy:
            return None
        open_ends = [
            (not text.waits, len(text.tokens) - text.known, number)
            for number, text in self._texts.items()
            if len(text.tokens) < text.wanted and not text.given_up and not self._ended(number)
        ]
        return self._step(min(open_ends)[-1]) if open_ends else None

    def _ended(self, number: int) -> bool:
        """Whether the draft expects the answer to be over."""
        text = self._texts[number]
        ends = self._requests[number].request.eos
        return len(text.tokens) > text.known and text.tokens[-1] in ends

    def _step(self, number: int) -> PlannedStep:
        text, step = self._texts[number], PlannedStep(self._next_step, releases=self._releases)
        if not text.granted:
            sampling = self._requests[number].request.sampling
            sampling = msgspec.structs.replace(sampling, logprobs=None)
            step.new_requests.append(NewRequest(number, sampling, drafts=True))
        if text.granted < len(text.blocks):
            step.new_blocks.append(NewBlocks(number, tuple(text.blocks[text.granted :])))
            text.granted = len(text.blocks)
        count = min(len(text.tokens) - text.fed, CHUNK)
        text.awaiting = text.fed + count == len(text.tokens)
        step.rows.append(Row(number, text.fed, count, int(text.awaiting)))
        step.tokens += text.tokens[text.fed : text.fed + count]
        text.fed += count
        self._under_way, self._releases = number, []
        self._next_step += 1
        return step

    def step_done(self, drawn: Iterable[SampledToken]) -> None:
        """Accept the result of the step under way."""
        text = self._texts.get(self._end_step())
        if text is None:
            return
        text.done = text.fed
        for item in drawn:
            # Otherwise the request went on differently meanwhile.
            if text.awaiting:
                text.awaiting = False
                text.tokens.append(item.token)

    def step_failed(self) -> None:
        """Guess no more for the request of the step under way, which the draft could not run."""
        number = self._end_step()
        if number in self._texts:
            self._give_up(number, self._texts[number])

    def _end_step(self) -> int:
        number, self._under_way, self.late = self._under_way, None, False
        return -1 if number is None else number
