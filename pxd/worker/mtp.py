"""Drafts tokens with a model's own multi-token prediction (MTP) head, on the last stage.

The head (DeepSeek-V3, https://arxiv.org/abs/2412.19437) is one more decoder layer. From a token and
the model's hidden state before it, it predicts the next token. For further draft tokens, its output
is fed back in. Whatever goes wrong here changes only the speed.

The head's KV cache has a sequence for each of a few requests, with only tokens that the stage has
just computed for it. So it needs no blocks, and tells no request anything about another.

The head runs lazily: `add` queues tokens, which it reads once `MAX_MTP_BATCH` have piled up or a
draft is wanted.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.request_options import SamplingParams
from pxd.scheduler.sampling import SamplingState
from pxd.wire import MAX_MTP_TOKENS, MTP_CONTEXT, Drafts, NewRequest, Row
from pxd.worker.runner import BlockHead, DraftCache, MtpHead, MtpRow
from pxd.worker.sampling.array_ops import Array
from pxd.worker.sampling.candidates import Candidates
from pxd.worker.sampling.host_sampling import sample_among
from pxd.worker.sampling.sampler import Sampler

MAX_MTP_BATCH = 128
"""The max tokens of one pass of the head."""


class DraftRequest(NamedTuple):
    request_id: int
    token: int  # the one that was sampled after the added ones
    params: SamplingParams


@dataclass
class _Context:
    """What the head has of one request."""

    sequence: int
    sampler: "_DraftSampler"
    next_position: int = 0  # in the request, after the last token that was added
    num_cached: int = 0  # tokens in the head's KV cache
    # The tokens after those, and the hidden state before each of them and after the last.
    tokens: list[int] = field(default_factory=list)
    hidden: list[NDArray[np.float32]] = field(default_factory=list)
    kept: Drafts | None = None  # what follows the token at `next_position`; see `Step.keeps_drafts`

    @property
    def num_cells(self) -> int:
        """The positions of KV that it needs, with the longest draft."""
        return self.num_cached + len(self.tokens) + 1 + MAX_MTP_TOKENS

    def dequeue(self, count: int) -> None:
        self.num_cached += count
        del self.tokens[:count]
        del self.hidden[:count]


class Drafter(ABC):
    """Feeds a head. The engine calls `add` after each row of a step, and then perhaps `draft`."""

    def __init__(self, cache: DraftCache, sampler: Sampler) -> None:
        self.max_rows = cache.max_sequences
        self._cache = cache
        self._sampler = sampler
        self._contexts: dict[int, _Context] = {}  # by request, the least recently used first
        # Sequences to free at the next `add`, where the head may fail. Its test at load uses 0.
        self._stale_sequences = {0}
        self._deferred: tuple[Sequence[DraftRequest], int] = (), 0

    def forget(self, request_id: int) -> None:
        if context := self._contexts.pop(request_id, None):
            self._stale_sequences.add(context.sequence)

    def reset(self) -> None:
        for request_id in list(self._contexts):
            self.forget(request_id)

    def add(self, row: Row, tokens: Sequence[int], hidden: NDArray[np.float32]) -> None:
        """Add the accepted `tokens` of a row, with their hidden states ``(tokens, hidden)``."""
        context = self._contexts.get(row.request_id)
        if context is None or row.position != context.next_position:
            context = self._open(row.request_id)
            context.hidden = [np.zeros_like(hidden[0])]
        self._contexts[row.request_id] = self._contexts.pop(row.request_id)
        self._free_cells(len(tokens))
        context.kept = None
        context.next_position = row.position + len(tokens)
        context.tokens += tokens
        context.hidden.extend(hidden)
        while len(context.tokens) > MAX_MTP_BATCH:
            self._read(context, MAX_MTP_BATCH)

    def draft_timed(self, requests: Sequence[DraftRequest], count: int) -> list[Drafts]:
        start_time = time.monotonic()
        drafts = self.draft(requests, count)
        seconds = time.monotonic() - start_time
        return [Drafts(tuple(tokens), seconds) for tokens in drafts]

    def defer(self, requests: Sequence[DraftRequest], count: int) -> None:
        """Leave `count` draft tokens for each request to `draft_deferred`."""
        self._deferred = requests, count

    def draft_deferred(self) -> dict[int, Drafts]:
        """Make, keep and return the deferred drafts of the requests that are not forgotten."""
        (deferred, count), self._deferred = self._deferred, ((), 0)
        requests = [request for request in deferred if request.request_id in self._contexts]
        if not requests:
            return {}
        drafted = {}
        for request, drafts in zip(requests, self.draft_timed(requests, count), strict=True):
            self._contexts[request.request_id].kept = drafted[request.request_id] = drafts
        return drafted

    def get_kept(self, row: Row) -> Drafts | None:
        """Return the drafts that were kept for what follows a row's first token."""
        context = self._contexts.get(row.request_id)
        return context.kept if context and context.next_position == row.position else None

    def _open(self, request_id: int) -> _Context:
        self.forget(request_id)
        if len(self._contexts) == self.max_rows:
            self.forget(next(iter(self._contexts)))
        in_use = {context.sequence for context in self._contexts.values()}
        sequence = min(set(range(self.max_rows)) - in_use)
        self._contexts[request_id] = _Context(sequence, _DraftSampler(self._sampler))
        return self._contexts[request_id]

    def _free_cells(self, count: int) -> None:
        """Let the longest contexts start over, until `count` more tokens fit."""
        while self._stale_sequences:
            self._cache.remove(self._stale_sequences.pop())
        contexts = self._contexts.values()
        for longest in sorted(contexts, key=lambda context: -context.num_cells):
            if sum(context.num_cells for context in contexts) + count <= MTP_CONTEXT:
                return
            self._cache.remove(longest.sequence)
            longest.num_cached = 0

    @abstractmethod
    def _read(self, context: _Context, count: int) -> None:
        """Move `count` queued tokens into the head's KV cache."""

    @abstractmethod
    def draft(self, requests: Sequence[DraftRequest], count: int) -> list[list[int]]:
        """Return at least `count` draft tokens for each request."""


class MtpDrafter(Drafter):
    """Each pass drafts one token for all requests."""

    def __init__(self, head: MtpHead, sampler: Sampler) -> None:
        super().__init__(head, sampler)
        self._head = head

    def _read(self, context: _Context, count: int) -> None:
        self._head([_take_row(context, count)])

    def draft(self, requests: Sequence[DraftRequest], count: int) -> list[list[int]]:
        contexts = [self._contexts[request.request_id] for request in requests]
        rows = []
        for context, request in zip(contexts, requests, strict=True):
            if len(context.tokens) >= MAX_MTP_BATCH // len(requests):
                self._read(context, len(context.tokens))
            rows.append(_take_row(context, len(context.tokens), [request.token]))
        drafts: list[list[int]] = [[] for _ in requests]
        # The sampled token is at `next_position` in the request, and at `num_cached` in the head's
        # cache. Each draft token is `offset` positions further in both.
        for offset in range(1, count + 1):
            logits, hidden = self._head(rows)
            for index, context in enumerate(contexts):
                params = requests[index].params
                token = context.sampler.sample(
                    logits, index, params, context.next_position + offset
                )
                drafts[index].append(token)
                position = context.num_cached + offset
                rows[index] = MtpRow([token], hidden[index : index + 1], position, context.sequence)
        return drafts


def _take_row(context: _Context, count: int, provisional: Sequence[int] = ()) -> MtpRow:
    """Dequeue `count` tokens. The next row replaces the KV of the `provisional` ones after them."""
    tokens = [*context.tokens[:count], *provisional]
    hidden = np.array(context.hidden[: len(tokens)])
    row = MtpRow(tokens, hidden, context.num_cached, context.sequence)
    context.dequeue(count)
    return row


class BlockDrafter(Drafter):
    """Each pass drafts a whole block for one request, as fewer tokens would take as long."""

    def __init__(self, head: BlockHead, sampler: Sampler) -> None:
        super().__init__(head, sampler)
        self._head = head

    def _read(self, context: _Context, count: int) -> None:
        hidden = np.array(context.hidden[1 : count + 1])
        self._head.read(hidden, context.num_cached, context.sequence)
        context.dequeue(count)

    def draft(self, requests: Sequence[DraftRequest], _count: int) -> list[list[int]]:
        return [self._draft_block(request) for request in requests]

    def _draft_block(self, request: DraftRequest) -> list[int]:
        context = self._contexts[request.request_id]
        self._read(context, len(context.tokens))
        block = self._head.draft(request.token, context.num_cached, context.sequence)
        if isinstance(block, list):
            return block
        return [
            context.sampler.sample(block, row, request.params, context.next_position + 1 + row)
            for row in range(len(block.totals if isinstance(block, Candidates) else block))
        ]


def open_drafter(head: MtpHead | BlockHead | None, sampler: Sampler) -> Drafter | None:
    if head is None:
        return None
    return MtpDrafter(head, sampler) if callable(head) else BlockDrafter(head, sampler)


class _DraftSampler:
    """Samples with the request's own noise, so that more drafts are accepted."""

    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler
        self._state: SamplingState | None = None

    def sample(
        self, logits: Array | Candidates, row: int, params: SamplingParams, position: int
    ) -> int:
        """Sample from a row of `logits`. A draft need not be exact, so candidates always do."""
        params = _strip_history_params(params)
        if self._state is None or self._state.params != params:
            self._state = self._sampler.open(NewRequest(0, params))  # The id is a dummy.
        if isinstance(logits, Candidates):
            if math.isnan(logits.totals[row]):
                raise ArithmeticError("its drafter's logits are not finite")
            return sample_among(logits.tokens[row], logits.logits[row], self._state, position)
        [token] = self._sampler.sample(logits[row : row + 1], [self._state], [position], [0])
        assert isinstance(token, int)
        return token


def _strip_history_params(params: SamplingParams) -> SamplingParams:
    """Keep only the parameters that need no earlier tokens: no penalties and no grammar."""
    return SamplingParams(
        temperature=params.temperature,
        top_p=params.top_p,
        top_k=params.top_k,
        min_p=params.min_p,
        seed=params.seed,
    )
