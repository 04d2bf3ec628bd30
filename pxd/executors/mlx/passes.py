"""Splits a batch into the forward passes that mlx-lm's caches can run.

A prefill runs alone, on the request's own caches, and so does a row that verifies draft tokens.
Decodes run in batches of similar lengths; a single one runs on its own caches, and so computes
exactly what `mlx_lm.generate_step` would.

A *row* is a run of consecutive tokens of one request, of which the last `num_samples` need logits.
It becomes a prefill chunk without logits, followed by a sampled chunk: a *decode* if that has one
token, and else a *verify*. Either may be absent.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.runner import ForwardBatch

MIN_TOKENS = 16
"""The smallest size into which chunks are split. MLX has another attention kernel below it."""


class RowChunk(NamedTuple):
    """Tokens [start, end) of the batch, which belong to one row and begin at `position`."""

    row: int
    request: int
    position: int
    start: int
    end: int
    sampled: bool  # whether the logits of its last tokens are needed

    @property
    def pairs(self) -> int:
        """The query-key pairs of its attention: its tokens times its context."""
        return (self.end - self.start) * (self.position + self.end - self.start)


def split_batch(
    batch: ForwardBatch, max_pairs: int, *, batch_decodes: bool
) -> list[list[RowChunk]]:
    """Return the chunks of each forward pass, in the order in which to run them.

    Only decodes share a pass. No chunk ends within an image whose tokens attend to each other.

    Args:
        max_pairs: Chunks with more `RowChunk.pairs` are split, down to `MIN_TOKENS` tokens,
            unless they begin a prompt.
    """
    prefills: list[RowChunk] = []
    verifies: list[RowChunk] = []
    decodes: list[RowChunk] = []
    # With images, the last position that each token attends to, which may lie ahead of it.
    ends = batch.images.attention_ends if batch.images is not None else None
    # Whether each token must share its pass with the next.
    joined_to_next = (
        np.zeros(len(batch.positions), bool) if ends is None else ends > batch.positions
    )
    start = 0
    for index, row in enumerate(batch.rows):
        # The last token of a prompt is a normal decode: the logits before it are never needed.
        num_prefill = row.count - row.num_samples
        end = start + row.count
        # If the prefill would end within an image, move that whole image to the sampled chunk.
        while row.num_samples and num_prefill and joined_to_next[start + num_prefill - 1]:
            num_prefill -= 1
        if num_prefill:
            prefills.append(
                RowChunk(
                    index, row.request, row.position, start, start + num_prefill, sampled=False
                )
            )
        if row.num_samples:
            chunk = RowChunk(
                index,
                row.request,
                row.position + num_prefill,
                start + num_prefill,
                end,
                sampled=True,
            )
            if row.count - num_prefill == 1:
                decodes.append(chunk)
            else:
                verifies.append(chunk)
        start = end
    passes: list[list[RowChunk]] = []
    for chunk in (*prefills, *verifies):
        passes += [[part] for part in _split_chunk(chunk, max_pairs, joined_to_next)]
    # Decodes come last, because they may continue where a prefill ends.
    batched = []
    for chunk in decodes:
        # An empty cache cannot be merged into a batch. And requests for embeddings (`pooled`) need
        # hidden states that only a pass of their own returns.
        if batch_decodes and chunk.position > 0 and chunk.request not in batch.pooled:
            batched.append(chunk)
        else:
            passes.append([chunk])
    return [*passes, batched] if batched else passes


def _split_chunk(
    chunk: RowChunk, max_pairs: int, joined_to_next: NDArray[np.bool_]
) -> list[RowChunk]:
    """Split a chunk if its attention would take too much memory."""
    # The max tokens of a step were measured at the start of a prompt, so such a chunk fits.
    if chunk.position == 0:
        return [chunk]
    seq_len = chunk.position + chunk.end - chunk.start
    max_tokens = max(MIN_TOKENS, max_pairs // seq_len)
    parts = []
    start = chunk.start
    while start < chunk.end:
        end = min(start + max_tokens, chunk.end)
        while end < chunk.end and joined_to_next[end - 1]:
            end += 1
        position = chunk.position + start - chunk.start
        parts.append(chunk._replace(position=position, start=start, end=end))
        start = end
    return parts
