"""Splits a batch into the forward passes that SGLang's model runner can run.

SGLang either extends sequences by several tokens and computes only the last one's logits, or
decodes one token of each. So tokens that are not sampled are extended, and all others are decoded:
after a prompt, among draft tokens or alone, their logits come from the same kernels.

One request may have several tokens in a decode pass. Every layer writes keys and values before any
token attends, and each token attends only up to itself.
"""

from typing import NamedTuple

import numpy as np

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.runner import ForwardBatch, Indices

MAX_SEQS = 128
"""The max sequences in a pass. Each takes a row of SGLang's slot table, as wide as the context."""


class SglangPass(NamedTuple):
    """One run of the model; all arrays are int64. SGLang keeps its first page for padding, so
    block b is page b + 1."""

    is_decode: bool
    token_indices: Indices  # (tokens,): into the whole batch, sequence by sequence
    slot_mapping: Indices  # (tokens,)
    query_lens: Indices  # (seqs,)
    seq_lens: Indices  # (seqs,)
    page_tables: Indices  # (seqs, max pages): the pages up to each sequence's end, then zeros


def split_batch(batch: ForwardBatch, max_seqs: int = MAX_SEQS) -> list[SglangPass]:
    """The passes of at most `max_seqs` sequences, in the order in which to run them."""
    # The rows of one request continue each other, so they are extended as one sequence.
    extends: dict[int, list[int]] = {}
    for row, start in zip(batch.rows, batch.query_start_loc.tolist(), strict=False):
        if unsampled := row.count - row.num_samples:
            extends.setdefault(row.request, []).extend(range(start, start + unsampled))
    decodes = [[index] for index in batch.logits_indices.tolist()]
    return [
        _pass_of(batch, seqs[first : first + max_seqs], is_decode)
        for seqs, is_decode in ((list(extends.values()), False), (decodes, True))
        for first in range(0, len(seqs), max_seqs)
    ]


def _pass_of(batch: ForwardBatch, seqs: list[list[int]], is_decode: bool) -> SglangPass:
    """`seqs` has the token indices of each sequence."""
    token_indices = np.array([index for seq in seqs for index in seq], np.int64)
    last = [seq[-1] for seq in seqs]
    seq_lens = batch.positions[last] + 1
    num_pages = -(-seq_lens // BLOCK_TOKENS)
    pages = batch.block_tables[batch.row_indices[last], : num_pages.max()] + 1
    return SglangPass(
        is_decode,
        token_indices,
        slot_mapping=batch.slot_mapping[token_indices] + BLOCK_TOKENS,
        query_lens=np.array([len(seq) for seq in seqs], np.int64),
        seq_lens=seq_lens,
        page_tables=np.where(np.arange(pages.shape[1]) < num_pages[:, None], pages, 0),
    )
