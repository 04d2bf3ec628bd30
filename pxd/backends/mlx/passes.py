"""Splits a batch into the forward passes that mlx-lm's caches can run.

A prefill runs alone, on the request's own caches, and so does a row that verifies draft tokens.
Decodes run in batches of similar lengths; a single one runs on its own caches, and so computes
exactly what `mlx_lm.generate_step` would.

Each row of the batch has consecutive tokens of one request, of which the last `num_samples` need
logits. For example, a prompt of 100 tokens becomes a prefill chunk of 99 and a decode chunk of 1.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.worker.runner import ForwardBatch


class RowChunk(NamedTuple):
    """Tokens [start, end) of the batch, which belong to one row and begin at `position`."""

    row: int
    request_id: int
    position: int
    start: int
    end: int
    needs_logits: bool  # whether the logits of its last tokens are needed

    @property
    def is_prefill(self) -> bool:
        """Whether it only fills the caches. A prompt's sampled tokens are a chunk of their own."""
        return not self.needs_logits

    @property
    def num_tokens(self) -> int:
        return self.end - self.start


def split_batch(batch: ForwardBatch, *, batch_decodes: bool) -> list[list[RowChunk]]:
    """Return the chunks of each forward pass, in the order in which to run them.

    Prefills come first, and decodes last. Only the last pass can have several chunks: all decodes
    that may be batched. No chunk ends within an image whose tokens attend to each other.
    """
    prefills: list[RowChunk] = []
    draft_verifications: list[RowChunk] = []
    decodes: list[RowChunk] = []
    joined_to_next = _find_inseparable_tokens(batch)
    start = 0
    for index, row in enumerate(batch.rows):
        end = start + row.num_tokens
        # The last token of a prompt is a normal decode: the logits before it are never needed.
        prefill_end = end - row.num_samples
        # If the prefill would end within an image, move that whole image to the sampled chunk.
        while row.num_samples and prefill_end > start and joined_to_next[prefill_end - 1]:
            prefill_end -= 1
        if prefill_end > start:
            prefills.append(
                RowChunk(
                    index, row.request_id, row.position, start, prefill_end, needs_logits=False
                )
            )
        if row.num_samples:
            position = row.position + prefill_end - start
            chunk = RowChunk(index, row.request_id, position, prefill_end, end, needs_logits=True)
            if chunk.num_tokens == 1:
                decodes.append(chunk)
            else:
                draft_verifications.append(chunk)
        start = end

    passes = [[chunk] for chunk in (*prefills, *draft_verifications)]
    # Decodes come last, because they may continue where a prefill ends.
    batched = []
    for chunk in decodes:
        # An empty cache cannot be merged into a batch. And requests for embeddings (`pooled`) need
        # hidden states that only a pass of their own returns.
        if batch_decodes and chunk.position > 0 and chunk.request_id not in batch.pooled:
            batched.append(chunk)
        else:
            passes.append([chunk])
    return [*passes, batched] if batched else passes


def _find_inseparable_tokens(batch: ForwardBatch) -> NDArray[np.bool_]:
    """Return whether each token must share its pass with the next, because it attends ahead."""
    if batch.images is None or batch.images.attention_ends is None:
        return np.zeros(len(batch.positions), bool)
    return batch.images.attention_ends > batch.positions
