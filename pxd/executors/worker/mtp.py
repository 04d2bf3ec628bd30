"""Drafts tokens with a model's own multi-token prediction (MTP) head, on the last stage.

The head (DeepSeek-V3, https://arxiv.org/abs/2412.19437) is one more decoder layer. From a token and
the model's hidden state before it, it predicts the next token. For further draft tokens, its output
is fed back in. Whatever goes wrong here changes only the speed.

The head's KV cache holds one request, and only tokens that the stage has just computed for it. So
it needs no blocks, and tells no request anything about another.

The head runs lazily: `add` queues tokens, which it reads once `MAX_MTP_BATCH` have piled up or a
draft is wanted. `_queued_hidden` always has one row more than `_queued_tokens`.
"""

import time
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from pxd.executors.runner import BlockHead, MtpHead
from pxd.executors.sampling.array_ops import Array
from pxd.executors.sampling.sampler import Sampler
from pxd.scheduler.sampling import SamplingState
from pxd.wire import MAX_MTP_TOKENS, MTP_CONTEXT, Drafts, NewRequest, Row, SamplingParams

MAX_MTP_BATCH = 128
"""The max tokens of one pass of the head."""


class MtpDrafter:
    """Feeds the MTP head. The engine calls `add` after a row, and then perhaps `draft`."""

    def __init__(self, head: MtpHead, sampler: Sampler) -> None:
        self._head = head
        self._sampler = _DraftSampler(sampler)
        self.reset()

    def reset(self) -> None:
        self._request: int | None = None
        self._next_position = 0  # the position in the request after the last token that was added
        self._num_cached = 0  # tokens in the head's KV cache
        # The tokens after those, and the hidden state before each of them and after the last.
        self._queued_tokens: list[int] = []
        self._queued_hidden: NDArray[np.float32] = np.zeros(0, np.float32)

    def add(self, row: Row, tokens: Sequence[int], hidden: NDArray[np.float32]) -> None:
        """Add the accepted `tokens` of a row, with their hidden states ``(tokens, hidden)``."""
        # The length of the head's context after these tokens and the longest possible draft.
        length = self._num_cached + len(self._queued_tokens) + len(tokens) + MAX_MTP_TOKENS
        is_continuation = row.request == self._request and row.position == self._next_position
        if not is_continuation or length > MTP_CONTEXT:
            self.reset()
            self._request = row.request
            # The head's context starts over. Zeros stand for the hidden state before its first
            # token.
            self._queued_hidden = np.zeros_like(hidden[:1])
        self._next_position = row.position + len(tokens)
        self._queued_tokens += tokens
        self._queued_hidden = np.concatenate([self._queued_hidden, hidden])
        while len(self._queued_tokens) >= MAX_MTP_BATCH:
            self._run_queued_tokens(MAX_MTP_BATCH)

    def _run_queued_tokens(
        self, count: int, provisional: Sequence[int] = ()
    ) -> tuple[Array, NDArray[np.float32]]:
        """Run the head on `count` queued tokens, and then on the `provisional` ones.

        The next call overwrites the KV of the provisional tokens. Returns the logits and the hidden
        state after the last token.
        """
        tokens = [*self._queued_tokens[:count], *provisional]
        output = self._head(tokens, self._queued_hidden[: len(tokens)], self._num_cached)
        self._num_cached += count
        self._queued_tokens = self._queued_tokens[count:]
        self._queued_hidden = self._queued_hidden[count:]
        return output

    def draft(self, token: int, count: int, params: SamplingParams) -> Drafts:
        """Draft `count` tokens to follow `token`, which was sampled after the added ones."""
        start_time = time.monotonic()
        tokens = []
        # `token` is at `_next_position` in the request, and at `_num_cached` in the head's cache
        # once the queue has run. Draft number `index` is that many positions further in both.
        logits, hidden = self._run_queued_tokens(len(self._queued_tokens), [token])
        for index in range(1, count + 1):
            sampled = self._sampler.sample(logits, params, self._next_position + index)
            tokens.append(sampled)
            if index < count:
                logits, hidden = self._head([sampled], hidden, self._num_cached + index)
        return Drafts(tuple(tokens), time.monotonic() - start_time)


class BlockDrafter:
    """Like `MtpDrafter`, for a head that reads only hidden states, and drafts in one pass."""

    def __init__(self, head: BlockHead, sampler: Sampler) -> None:
        self._head = head
        self._sampler = _DraftSampler(sampler)
        self.reset()

    def reset(self) -> None:
        self._next_row = (-1, 0)  # the request and the position that would continue the head's KV
        self._num_cached = 0
        self._queued: list[NDArray[np.float32]] = []  # the hidden state of each further token

    def add(self, row: Row, tokens: Sequence[int], hidden: NDArray[np.float32]) -> None:
        length = self._num_cached + len(self._queued) + len(tokens) + 1 + MAX_MTP_TOKENS
        if (row.request, row.position) != self._next_row or length > MTP_CONTEXT:
            self.reset()
        self._next_row = (row.request, row.position + len(tokens))
        self._queued.extend(hidden)
        while len(self._queued) > MAX_MTP_BATCH:
            self._read_queued()

    def _read_queued(self) -> None:
        hidden = np.stack(self._queued[:MAX_MTP_BATCH])
        self._head.read(hidden, self._num_cached)
        self._num_cached += len(hidden)
        del self._queued[:MAX_MTP_BATCH]

    def draft(self, token: int, _count: int, params: SamplingParams) -> Drafts:
        """Draft a whole block, as fewer tokens would take as long."""
        start_time = time.monotonic()
        self._read_queued()
        tokens = self._head.draft(token, self._num_cached)
        if not isinstance(tokens, list):
            _, position = self._next_row
            rows = enumerate(tokens[:, None], position + 1)
            tokens = [self._sampler.sample(logits, params, index) for index, logits in rows]
        return Drafts(tuple(tokens), time.monotonic() - start_time)


Drafter = MtpDrafter | BlockDrafter


def open_drafter(head: MtpHead | BlockHead | None, sampler: Sampler) -> Drafter | None:
    if head is None:
        return None
    return MtpDrafter(head, sampler) if callable(head) else BlockDrafter(head, sampler)


class _DraftSampler:
    """Samples with the request's own noise, so that more drafts are accepted."""

    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler
        self._state: SamplingState | None = None

    def sample(self, logits: Array, params: SamplingParams, position: int) -> int:
        """Sample from `logits` ``(1, vocab)``."""
        params = _strip_history_params(params)
        if self._state is None or self._state.params != params:
            self._state = self._sampler.open(NewRequest(0, params))  # The id is a dummy.
        [token] = self._sampler.sample(logits, [self._state], positions=[position], requests=[0])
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
