"""Splits a batch into the forward passes that SGLang's model runner can run.

SGLang either extends sequences by several tokens, or decodes one token of each. Only decoding has
CUDA graphs, so draft tokens are decoded too, each as a sequence of its own: every layer writes keys
and values before any token attends, and each token attends only up to itself. Recurrent layers
and rings of sliding windows cannot do that.

SGLang calls a KV block a page. A slot is one token's index in the KV pool.
"""

from typing import NamedTuple

import numpy as np

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.worker.runner import ForwardBatch, Indices

MAX_DECODED = 16
"""A request with more tokens is extended instead, as each decoded token reads all of its KV."""

MAX_SEQS = 128
"""The max sequences in a pass. Each takes a row of SGLang's slot table, as wide as the context."""

_EMPTY: Indices = np.empty(0, np.int64)


class SglangPass(NamedTuple):
    """One run of the model; all arrays are int64. SGLang keeps its first page for padding, so
    block b is page b + 1."""

    is_decode: bool
    request_ids: list[int]  # of each sequence
    token_indices: Indices  # (tokens,): into the whole batch, sequence by sequence
    positions: Indices  # (tokens,)
    slot_mapping: Indices  # (tokens,)
    query_lens: Indices  # (seqs,)
    seq_lens: Indices  # (seqs,)
    page_tables: Indices  # (seqs, max pages): the pages up to each sequence's end, then zeros
    sample_indices: Indices  # (samples,): the tokens of this pass whose logits are needed
    logits_rows: Indices  # (samples,): their places in `ForwardBatch.logits_indices`
    rope_positions: Indices  # (3, tokens), or empty if all three are `positions`
    image_tokens: Indices  # (n,): the tokens of this pass whose embeddings come from images
    embedding_rows: Indices  # (n,): their places in `BatchImages.embeddings`

    @property
    def new_pages(self) -> Indices:
        """The pages whose first position this pass writes."""
        pages: Indices = self.slot_mapping[self.slot_mapping % BLOCK_TOKENS == 0] // BLOCK_TOKENS
        return pages


def split_batch(
    batch: ForwardBatch, max_seqs: int = MAX_SEQS, *, recurrent: bool = False
) -> list[SglangPass]:
    """Split a batch into passes of at most `max_seqs` sequences, to be run in order.

    Embedding requests are always extended, because a CUDA graph does not reveal its hidden states.
    So are images, because decoding takes no input embeddings.
    """
    # The rows of one request continue each other.
    indices_by_request: dict[int, list[int]] = {}
    for row, start in zip(batch.rows, batch.query_start_loc.tolist(), strict=False):
        indices_by_request.setdefault(row.request_id, []).extend(
            range(start, start + row.num_tokens)
        )
    # Decoding computes logits for every token, so use it only where all of them are wanted.
    decodable = {*batch.logits_indices.tolist()} - {*_get_image_token_indices(batch).tolist()}
    max_decoded = 1 if recurrent else MAX_DECODED
    extends = []
    decodes = []
    for request_id, indices in indices_by_request.items():
        if (
            len(indices) <= max_decoded
            and decodable.issuperset(indices)
            and request_id not in batch.pooled
        ):
            decodes += [[index] for index in indices]
        else:
            extends.append(indices)
    passes = []
    for start in range(0, len(extends), max_seqs):
        passes.append(_make_pass(batch, extends[start : start + max_seqs], is_decode=False))
    for start in range(0, len(decodes), max_seqs):
        passes.append(_make_pass(batch, decodes[start : start + max_seqs], is_decode=True))
    return passes


def _get_image_token_indices(batch: ForwardBatch) -> Indices:
    images = batch.images
    return _EMPTY if images is None or images.embeddings is None else images.indices


def _make_pass(batch: ForwardBatch, seqs: list[list[int]], is_decode: bool) -> SglangPass:
    """Build one pass. `seqs` has each sequence's token indices in the batch."""
    token_indices = np.array([index for seq in seqs for index in seq], np.int64)
    last_token_indices = [seq[-1] for seq in seqs]
    seq_lens = batch.positions[last_token_indices] + 1
    num_pages = (seq_lens + BLOCK_TOKENS - 1) // BLOCK_TOKENS
    # Page 0 is SGLang's padding, so blocks shift by 1, and slots by `BLOCK_TOKENS`.
    pages = batch.block_tables[batch.row_indices[last_token_indices], : num_pages.max()] + 1
    sample_indices = np.flatnonzero(np.isin(token_indices, batch.logits_indices))
    image_tokens = np.flatnonzero(np.isin(token_indices, _get_image_token_indices(batch)))
    rope = batch.images.rope_positions if batch.images else None
    return SglangPass(
        is_decode,
        request_ids=[batch.rows[row].request_id for row in batch.row_indices[last_token_indices]],
        token_indices=token_indices,
        positions=batch.positions[token_indices],
        slot_mapping=batch.slot_mapping[token_indices] + BLOCK_TOKENS,
        query_lens=np.array([len(seq) for seq in seqs], np.int64),
        seq_lens=seq_lens,
        page_tables=np.where(np.arange(pages.shape[1]) < num_pages[:, None], pages, 0),
        sample_indices=sample_indices,
        logits_rows=np.searchsorted(batch.logits_indices, token_indices[sample_indices]),
        rope_positions=_EMPTY if rope is None else rope[:, token_indices],
        image_tokens=image_tokens,
        embedding_rows=np.searchsorted(
            _get_image_token_indices(batch), token_indices[image_tokens]
        ),
    )
