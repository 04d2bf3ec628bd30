"""Lays out what the images of a batch's requests change in its forward pass.

Rotary positions follow M-RoPE (Qwen2-VL, arXiv:2409.12191, section 2.1). DeepStack embeddings are
those of Qwen3-VL (arXiv:2406.04334).

A batch is made of rows, each a run of consecutive tokens of one request. A *position* counts tokens
in a request, and an *index* counts them in the batch. An `ImageSpan` gives the positions of one
image. Its `rows` and `columns` are those of its grid of patches, and are 0 without M-RoPE.

Only the first stage gets an image. Later stages still need its position in some families: for
M-RoPE, for DeepStack embeddings, or for bidirectional attention. `scripts/check families --images`
compares tiny models with transformers.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from pxd.wire import ImageSpan, Row

ImageEmbeddings = NDArray[np.float32]
"""``(1 + deepstack layers, tokens, hidden)``. The first replace the output of the token embedding,
after any scaling. The others are added to the outputs of layers 0, 1 and so on."""


@dataclass(frozen=True)
class BatchImages:
    """The effects of images on the tokens of a `ForwardBatch`; None where there is none."""

    rope_positions: NDArray[np.int64] | None
    """``(3, tokens)``: time, row and column, for the rotation only. Masks, windows and the KV cache
    still go by `ForwardBatch.positions`."""
    attention_ends: NDArray[np.int64] | None
    """``(tokens,)``: the last position that each token attends to, in the layers where the model
    lets an image's tokens see each other. It lies within the token's row."""
    embeddings: ImageEmbeddings | None
    """The embeddings of the tokens at `indices`; only on the first stage."""
    indices: NDArray[np.int64]
    """The tokens that belong to images, ascending."""

    @classmethod
    def from_rows(
        cls,
        rows: Sequence[Row],
        images: Sequence[Sequence[ImageSpan]],
        encoded: Mapping[bytes, ImageEmbeddings] | None = None,
    ) -> "BatchImages | None":
        """Lay out the images of a batch. Returns None if it runs as if it had no images.

        `images` has the spans of each row's request. A first stage passes the `encoded` images,
        by digest.
        """
        if not any(images):
            return None
        num_tokens = sum(row.num_tokens for row in rows)
        rope = np.empty((3, num_tokens), np.int64)
        ends = np.empty(num_tokens, np.int64)
        indices: list[int] = []
        embeddings = []
        row_start = 0
        has_bidirectional_image = False
        for row, spans in zip(rows, images, strict=True):
            positions = np.arange(row.position, row.position + row.num_tokens)
            rope[:, row_start : row_start + row.num_tokens] = rope_positions(positions, spans)
            ends[row_start : row_start + row.num_tokens] = positions
            for span in spans:
                overlap_start = max(span.start, row.position)
                overlap_end = min(span.end, row.position + row.num_tokens)
                if overlap_start >= overlap_end:
                    continue
                in_batch = range(
                    row_start + overlap_start - row.position, row_start + overlap_end - row.position
                )
                indices += in_batch
                if span.bidirectional:
                    ends[in_batch.start : in_batch.stop] = span.end - 1
                    has_bidirectional_image = True
                if encoded is not None:
                    in_image = slice(overlap_start - span.start, overlap_end - span.start)
                    embeddings.append(encoded[span.digest][:, in_image])
            row_start += row.num_tokens
        has_mrope = any(span.rows for spans in images for span in spans)
        if not (has_mrope or has_bidirectional_image or embeddings):
            return None
        return cls(
            rope_positions=rope if has_mrope else None,
            attention_ends=ends if has_bidirectional_image else None,
            embeddings=np.concatenate(embeddings, axis=1) if embeddings else None,
            indices=np.array(indices, np.int64),
        )


def rope_positions(positions: NDArray[np.int64], spans: Sequence[ImageSpan]) -> NDArray[np.int64]:
    """Time, row and column ``(3, n)`` of the tokens at ascending `positions` ``(n,)``.

    An image with a grid advances the rotary position only by its longer side.
    """
    rope = np.tile(positions, (3, 1))
    shift = 0  # how far earlier images have put rotary positions behind token positions
    for span in spans:
        if not span.rows:
            continue
        low, high = np.searchsorted(positions, (span.start, span.end))
        # All three axes start at the image's position. Row and column add the place in the grid.
        rope[:, low:high] = span.start - shift
        rope[1:, low:high] += np.divmod(positions[low:high] - span.start, span.columns)
        positions_saved = span.num_tokens - max(span.rows, span.columns)
        rope[:, high:] -= positions_saved
        shift += positions_saved
    return rope
