"""Defines a request as the step scheduler sees it."""

import math
from collections.abc import Sequence as Items
from dataclasses import dataclass, field

import msgspec

from pxd.engine.blocks import BlockHashes
from pxd.engine.prompt_lookup import PromptLookup
from pxd.wire import (
    Failure,
    Finish,
    Generate,
    History,
    Logprobs,
    SamplingParams,
    Task,
    scored_tokens,
)


class EngineRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for the scheduler. `number` is never used again.

    `tokens` is the prompt. Its last `generated` tokens come from an earlier attempt, and up to
    `max_new` more may follow. A lower `priority` goes first; sources take turns, and so do the
    clients of one `source`. `deadline` is on the clock of `Scheduler.expire`. Only requests with
    the same `cache_salt` share cached prefixes.
    """

    number: int
    tokens: Items[int]
    max_new: int
    sampling: SamplingParams
    task: Task = Generate()
    generated: int = 0
    eos: frozenset[int] = frozenset()
    priority: int = 0
    source: str = ""
    client: str = ""
    deadline: float = math.inf
    cache_salt: bytes = b""


class Generated(msgspec.Struct, frozen=True):
    """One step's result for a request: usually one token, more if guesses were right.

    `tokens` never include an end-of-sequence token. `logprobs` has an entry for each of them if the
    request asked for that. `cached` is how many positions of the prompt were in the KV cache; only
    the first result says so. With a `failure`, the request has ended without a finished answer.
    `vector` is the result of a request with `pooling`.
    """

    request: int
    tokens: tuple[int, ...]
    finish: Finish | None
    logprobs: tuple[Logprobs, ...] = ()
    cached: int = 0
    failure: Failure | None = None
    vector: bytes = b""


@dataclass(slots=True, eq=False)
class Sequence:
    """A request under way."""

    request: EngineRequest
    hashes: BlockHashes
    tokens: list[int] = field(init=False)  # prompt and answer so far
    limit: int = field(init=False)  # the most tokens that both may have
    admitted: int = 0  # position in the order of admission
    preemptions: int = 0
    cached: int = 0  # positions that needed no computing, until the first result has told
    proposer: PromptLookup | None = None
    looked_up: bool = False  # whether the latest guesses are from there

    sent: int = 0  # positions that are on their way through the pipeline or done
    done: int = 0  # positions that have been through every stage
    awaiting: bool = False  # a step in flight will draw its next token
    draft_tokens: list[int] = field(
        default_factory=list
    )  # guesses in that step; `sent` counts them
    opened: bool = False  # whether the stages know it
    # KV after `done` is being loaded from the second tier, and no step has rows of this request.
    loading: bool = False
    blocks: list[int] = field(default_factory=list)  # its block table
    granted: int = 0  # how many of them the stages know
    registered: int = 0  # how many of them other requests may find
    hits: tuple[int, ...] = ()  # cached blocks that it starts with
    pinned: list[int] = field(default_factory=list)  # the hits that it copies from, held until then

    def __post_init__(self) -> None:
        self.tokens = list(self.request.tokens)
        self.limit = len(self.tokens) + self.request.max_new

    @property
    def number(self) -> int:
        return self.request.number

    def reset(self) -> None:
        """Forget all progress: no stage holds anything of it."""
        self.sent = self.done = self.granted = self.registered = 0
        self.awaiting = self.opened = self.loading = False
        self.draft_tokens, self.blocks, self.hits, self.pinned = [], [], (), []

    def history(self) -> History | None:
        """The tokens so far, for the last stage; None if it does not need them."""
        return history_of(self.request.sampling, [*self.tokens, *self.given], self._prompt)

    @property
    def _prompt(self) -> int:
        """How many tokens come before the answer."""
        if given := scored_tokens(self.request.task):
            return 1 + len(given)
        return max(len(self.request.tokens) - self.request.generated, 0)

    @property
    def given(self) -> tuple[int, ...]:
        """The tokens that must follow those so far."""
        return scored_tokens(self.request.task)[len(self.tokens) - 1 :]

    @property
    def prefill_left(self) -> int:
        """Positions before the last known token that a step may run now."""
        return 0 if self.loading else len(self.tokens) - 1 - self.sent

    @property
    def can_decode(self) -> bool:
        """Whether only the last known token is left to feed before the next one is drawn."""
        return not (self.awaiting or self.loading) and self.sent == len(self.tokens) - 1

    @property
    def is_idle(self) -> bool:
        """Whether no step in flight has rows of it, and nothing is being copied into its blocks."""
        return not (self.awaiting or self.loading) and self.sent == self.done


def history_of(sampling: SamplingParams, tokens: list[int], prompt: int) -> History | None:
    """What the last stage needs of `tokens`, of which the first `prompt` are the prompt."""
    if not sampling.needs_history:
        return None
    if sampling.penalty_window:
        first = max(len(tokens) - sampling.penalty_window, 0)
    else:
        first = 0 if sampling.repetition_penalty != 1 else prompt
    return History(prompt=tuple(tokens[first:prompt]), output=tuple(tokens[prompt:]))
