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

from pxd.executors.runner import MtpHead
from pxd.executors.sampling.array_ops import Array
from pxd.executors.sampling.sampler import Sampler
from pxd.wire import MAX_MTP_TOKENS, MTP_CONTEXT, Drafts, NewRequest, Row, SamplingParams

MAX_MTP_BATCH = 128
"""The max tokens of one pass of the head."""


class MtpDrafter:
    """Feeds the MTP head. The engine calls `add` after a row, and then perhaps `draft`."""

    def __init__(self, head: MtpHead, sampler: Sampler) -> None:
        self._head = head
        self._sampler = sampler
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
        """Draft `count` tokens to follow `token`, which was sampled after the added ones.

        They are sampled with the request's own noise, so that more of them are accepted.
        """
        start_time = time.monotonic()
        tokens = []
        # `token` is at `_next_position` in the request, and at `_num_cached` in the head's cache
        # once the queue has run. Draft number `index` is that many positions further in both.
        # The request id 0 is a dummy.
        state = self._sampler.open(NewRequest(0, _strip_history_params(params)))
        logits, hidden = self._run_queued_tokens(len(self._queued_tokens), [token])
        for index in range(1, count + 1):
            [sampled] = self._sampler.sample(
                logits, [state], positions=[self._next_position + index], requests=[0]
            )
            assert isinstance(sampled, int)
            tokens.append(sampled)
            if index < count:
                logits, hidden = self._head([sampled], hidden, self._num_cached + index)
        return Drafts(tuple(tokens), time.monotonic() - start_time)


def _strip_history_params(params: SamplingParams) -> SamplingParams:
    """Keep only the parameters that need no earlier tokens: no penalties and no grammar."""
    return SamplingParams(
        temperature=params.temperature,
        top_p=params.top_p,
        top_k=params.top_k,
        min_p=params.min_p,
        seed=params.seed,
    )
