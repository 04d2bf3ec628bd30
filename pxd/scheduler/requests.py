"""Defines requests and their results, as the scheduler sees them.

An `EngineRequest` never changes. Its `Sequence` tracks the progress: tokens are first *sent* with a
step, and are *computed* once that step has come back from the last stage. Prefill covers all tokens
but the last. Feeding the last one is a decode, which samples the next.

A `Score` task asks for the logprobs of its prompt. Its sequence starts with only the first token,
and the others are appended as if they were sampled.
"""

import math
from collections.abc import Container
from collections.abc import Sequence as Items
from dataclasses import dataclass, field

import msgspec

from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHashes
from pxd.wire import (
    MAX_CONTEXT,
    Drafts,
    Failure,
    Finish,
    Generate,
    History,
    ImageSpan,
    Logprobs,
    SamplingParams,
    Score,
    Task,
    scored_tokens,
)


class EngineRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for the scheduler."""

    number: int  # identifies the request, and is never reused
    tokens: Items[int]  # the prompt
    max_new: int  # how many tokens may follow `tokens`
    sampling: SamplingParams
    task: Task = Generate()
    generated: int = 0  # how many of the last `tokens` are the output of an earlier attempt
    eos: frozenset[int] = frozenset()
    message_ends: frozenset[int] = frozenset()  # the token ids that close a chat message
    priority: int = 0  # lower goes first
    source: str = ""  # the tenant; sources take turns
    client: str = ""  # the clients of one source take turns too
    deadline: float = math.inf  # on the clock of `Scheduler.expire`
    cache_salt: bytes = b""  # only requests with the same salt share cached prefixes
    images: tuple[ImageSpan, ...] = ()  # all end before the last of `tokens`


class Generated(msgspec.Struct, frozen=True):
    """One step's result for a request: usually one token, more if draft tokens were accepted."""

    request: int
    tokens: tuple[int, ...]  # never includes an EOS token
    finish: Finish | None
    logprobs: tuple[Logprobs, ...] = ()  # one for each token, if the request asked for them
    cached: int = 0  # prompt tokens that came from the prefix cache; only in the first result
    failure: Failure | None = None  # if set, the request has ended unfinished
    vector: bytes = b""  # the result of an `Embed` task
    drafts: Drafts | None = None  # the MTP head's draft tokens for the next step


@dataclass(slots=True, eq=False)
class Sequence:
    """The state of a request that is waiting or running."""

    request: EngineRequest
    hashes: BlockHashes
    images: tuple[ImageSpan, ...] = ()  # the request's, with the keys of encodings as digests
    encoded: Container[bytes] = ()  # the keys of the encodings that the first stage has now
    number: int = field(init=False)
    tokens: list[int] = field(init=False)  # the prompt and the output so far
    max_length: int = field(init=False)
    admission_order: int = 0
    preemptions: int = 0
    num_cached: int = 0  # tokens from the prefix cache, until the first result has reported them

    num_sent: int = 0  # tokens that are in flight or computed, including draft tokens
    num_computed: int = 0  # tokens that have been through every stage
    awaiting_token: bool = False  # a step in flight will sample its next token
    draft_tokens: list[int] = field(default_factory=list)  # those in that step
    mtp_tokens: tuple[int, ...] = ()  # what the MTP head expects to follow `tokens`
    announced: bool = False  # the stages have been sent its `NewRequest`
    loading: bool = False  # offloaded KV is being loaded, and no step has rows of it
    blocks: list[int] = field(default_factory=list)  # its block table
    num_announced_blocks: int = 0  # how many of them the stages know
    num_committed_blocks: int = 0  # how many of them are in the prefix cache
    hits: tuple[int, ...] = ()  # the cached blocks that it starts from
    pinned: list[int] = field(default_factory=list)  # hits to copy from, held until it is announced
    num_matched: int = 0  # blocks of its prefix that were cached; with state, not all are hits

    # Only if the model has recurrent or sliding-window state, of which a checkpoint is a saved
    # copy. Positions are counted in blocks, and 0 means that there is no checkpoint.
    restore_at: int = 0  # the position of the checkpoint to start from, until its first row
    restored_at: int = 0  # the same position, while that row is in flight
    restore_from: list[int] = field(default_factory=list)  # its blocks, held until that row is done
    must_load_checkpoint: bool = False  # these blocks have yet to be filled from offloaded ones
    has_snapshot: bool = False  # the stages keep its state from before its last draft tokens
    save_at: list[int] = field(default_factory=list)  # the positions that it has yet to save
    saving: dict[int, list[int]] = field(default_factory=dict)  # blocks of saves in flight

    def __post_init__(self) -> None:
        self.number = self.request.number
        self.tokens = list(self.request.tokens)
        self.limit_to(MAX_CONTEXT)

    def limit_to(self, capacity: int) -> None:
        """Cap the sequence at `capacity` tokens, unless its request ends it earlier."""
        self.max_length = min(len(self.request.tokens) + self.request.max_new, capacity)

    def reset(self) -> None:
        """Forget all progress, once no stage holds anything of the sequence."""
        self.num_sent = self.num_computed = 0
        self.num_announced_blocks = self.num_committed_blocks = 0
        self.awaiting_token = self.announced = self.loading = self.has_snapshot = False
        self.draft_tokens = []
        self.blocks = []
        self.hits = ()
        self.pinned = []

    def history(self) -> History | None:
        """The tokens so far, for the last stage; None if it does not need them."""
        if scored := scored_tokens(self.request.task):
            prompt_length = 1 + len(scored)
        else:
            prompt_length = max(len(self.request.tokens) - self.request.generated, 0)
        return history_of(self.request.sampling, [*self.tokens, *self.unscored], prompt_length)

    @property
    def held(self) -> tuple[list[int], ...]:
        """The lists of all blocks that the sequence has a reference to."""
        return self.blocks, self.pinned, self.restore_from, *self.saving.values()

    @property
    def unscored(self) -> tuple[int, ...]:
        """The prompt tokens that a `Score` task has yet to score; they follow `tokens`."""
        task = self.request.task
        # `task.tokens` leaves out the prompt's first token, which has no logprob.
        return task.tokens[len(self.tokens) - 1 :] if isinstance(task, Score) else ()

    @property
    def num_known(self) -> int:
        """How many tokens the sequence is certain to have."""
        return len(self.tokens) + len(self.unscored)

    @property
    def images_left(self) -> Items[ImageSpan]:
        """The images with tokens that have yet to be sent."""
        if not self.images or self.images[-1].end <= self.num_sent:
            return ()
        return [span for span in self.images if span.end > self.num_sent]

    @property
    def missing_image(self) -> ImageSpan | None:
        """The first of `images_left` that is not encoded yet."""
        for span in self.images_left:
            if span.digest not in self.encoded:
                return span
        return None

    @property
    def prefill_left(self) -> int:
        """How many tokens before the last one a step may run now."""
        if self.loading:
            return 0
        if self.images and (missing := self.missing_image):
            return max(missing.start - self.num_sent, 0)
        return len(self.tokens) - 1 - self.num_sent

    @property
    def prompt_left(self) -> int:
        """How many prompt tokens a step may run now, to prefill or else to score them."""
        prefill_left = self.prefill_left
        if prefill_left > 0:
            return prefill_left
        unscored = self.unscored
        if unscored and self.can_decode:
            return 1 + len(unscored)
        return 0

    @property
    def max_chunk(self) -> int:
        """How much of `prompt_left` fits in one row, which must end at the next checkpoint."""
        if not self.save_at:
            return self.prompt_left
        until_checkpoint = self.save_at[0] * BLOCK_TOKENS - self.num_sent
        return min(until_checkpoint, self.prompt_left)

    @property
    def can_decode(self) -> bool:
        """Whether only the last token is left to feed before the next one is sampled."""
        return not (self.awaiting_token or self.loading) and self.num_sent == len(self.tokens) - 1

    @property
    def is_idle(self) -> bool:
        """Whether the sequence has no rows in flight, and nothing is being loaded for it."""
        return not (self.awaiting_token or self.loading) and self.num_sent == self.num_computed


def history_of(sampling: SamplingParams, tokens: list[int], prompt: int) -> History | None:
    """What the last stage needs of `tokens`, of which the first `prompt` are the prompt."""
    if not sampling.needs_history:
        return None
    if sampling.penalty_window:
        first = max(len(tokens) - sampling.penalty_window, 0)
    else:
        # Without a window, only the repetition penalty looks at the prompt.
        first = 0 if sampling.repetition_penalty != 1 else prompt
    return History(prompt=tuple(tokens[first:prompt]), output=tuple(tokens[prompt:]))
