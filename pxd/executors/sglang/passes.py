"""Splits a batch into the forward passes that SGLang's model runner can run.

SGLang either extends sequences by several tokens, or decodes one token of each. Only decoding has
CUDA graphs, so draft tokens are decoded too, each as a sequence of its own: every layer writes keys
and values before any token attends, and each token attends only up to itself. Recurrent layers
cannot do that.
"""

from typing import NamedTuple

import numpy as np

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.runner import ForwardBatch, Indices

MAX_DECODED = 16
"""The max decoded tokens of a request. Each reads all of its KV, so more are extended."""

MAX_SEQS = 128
"""The max sequences in a pass. Each takes a row of SGLang's slot table, as wide as the context."""

_NONE: Indices = np.empty(0, np.int64)


class SglangPass(NamedTuple):
    """One run of the model; all arrays are int64. SGLang keeps its first page for padding, so
    block b is page b + 1."""

    is_decode: bool
    requests: list[int]  # of each sequence
    token_indices: Indices  # (tokens,): into the whole batch, sequence by sequence
    positions: Indices  # (tokens,)
    slot_mapping: Indices  # (tokens,)
    query_lens: Indices  # (seqs,)
    seq_lens: Indices  # (seqs,)
    page_tables: Indices  # (seqs, max pages): the pages up to each sequence's end, then zeros
    sampled: Indices  # (samples,): the tokens of this pass whose logits are needed
    logits_rows: Indices  # (samples,): their places in `ForwardBatch.logits_indices`
    rope_positions: Indices  # (3, tokens), or empty if all three are `positions`
    image_tokens: Indices  # (n,): the tokens of this pass whose embeddings come from images
    embedding_rows: Indices  # (n,): their places in `BatchImages.embeddings`

    @property
    def new_pages(self) -> Indices:
        """The pages whose first position it writes."""
        pages: Indices = self.slot_mapping[self.slot_mapping % BLOCK_TOKENS == 0] // BLOCK_TOKENS
        return pages


def split_batch(
    batch: ForwardBatch, max_seqs: int = MAX_SEQS, *, recurrent: bool = False
) -> list[SglangPass]:
    """The passes of at most `max_seqs` sequences, in the order in which to run them. The tokens of
    `pooled` requests are extended, because a graph does not reveal its hidden states. So are those
    of images, because decoding takes no embeddings."""
    # The rows of one request continue each other.
    tokens: dict[int, list[int]] = {}
    for row, start in zip(batch.rows, batch.query_start_loc.tolist(), strict=False):
        tokens.setdefault(row.request, []).extend(range(start, start + row.count))
    decodable = {*batch.logits_indices.tolist()} - {*_image_tokens(batch).tolist()}
    max_decoded = 1 if recurrent else MAX_DECODED
    extends, decodes = [], []
    for request, own in tokens.items():
        if len(own) <= max_decoded and decodable.issuperset(own) and request not in batch.pooled:
            decodes += [[index] for index in own]
        else:
            extends.append(own)
    return [
        _pass_of(batch, seqs[first : first + max_seqs], is_decode)
        for seqs, is_decode in ((extends, False), (decodes, True))
        for first in range(0, len(seqs), max_seqs)
    ]


def _image_tokens(batch: ForwardBatch) -> Indices:
    images = batch.images
    return _NONE if images is None or images.embeddings is None else images.indices


def _pass_of(batch: ForwardBatch, seqs: list[list[int]], is_decode: bool) -> SglangPass:
    """`seqs` has the token indices of each sequence."""
    token_indices = np.array([index for seq in seqs for index in seq], np.int64)
    last = [seq[-1] for seq in seqs]
    seq_lens = batch.positions[last] + 1
    num_pages = -(-seq_lens // BLOCK_TOKENS)
    pages = batch.block_tables[batch.row_indices[last], : num_pages.max()] + 1
    sampled = np.flatnonzero(np.isin(token_indices, batch.logits_indices))
    image_tokens = np.flatnonzero(np.isin(token_indices, _image_tokens(batch)))
    rope = batch.images.rope_positions if batch.images else None
    return SglangPass(
        is_decode,
        requests=[batch.rows[row].request for row in batch.row_indices[last]],
        token_indices=token_indices,
        positions=batch.positions[token_indices],
        slot_mapping=batch.slot_mapping[token_indices] + BLOCK_TOKENS,
        query_lens=np.array([len(seq) for seq in seqs], np.int64),
        seq_lens=seq_lens,
        page_tables=np.where(np.arange(pages.shape[1]) < num_pages[:, None], pages, 0),
        sampled=sampled,
        logits_rows=np.searchsorted(batch.logits_indices, token_indices[sampled]),
        rope_positions=_NONE if rope is None else rope[:, token_indices],
        image_tokens=image_tokens,
        embedding_rows=np.searchsorted(_image_tokens(batch), token_indices[image_tokens]),
    )
