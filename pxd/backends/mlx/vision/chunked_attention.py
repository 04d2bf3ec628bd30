"""Attention without a cache, for a few queries at a time, so that it takes bounded memory."""

from functools import partial

import mlx.core as mx

_SCORE_BYTES = 12
"""What attention takes for each pair of positions and each head, where MLX has no fused kernel."""
_FUSED_HEAD_DIMS = (64, 80, 128)
_MAX_FUSED_SCORES = 1 << 29
"""The max scores per call of Metal's fused kernel. It stores none, so this limits time instead:
other work on the GPU waits for about 0.2 TFLOP."""


def chunked_attention(
    max_bytes: int,
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    scale: float,
    mask: mx.array | None = None,
) -> mx.array:
    """Compute attention with at most `max_bytes` of scores at a time.

    Queries, keys, values and the result are float ``(batch, heads, length, head_dim)``. `mask` is
    ``(batch, 1, 1 or length, length)``.
    """
    batch, heads, length, head_dim = queries.shape
    max_scores = max_bytes // _SCORE_BYTES
    if fused_dim := _find_fused_head_dim(head_dim):
        max_scores = _MAX_FUSED_SCORES
        if fused_dim > head_dim:
            # Pad the last axis to the kernel's size. Zeros change no score, and are cut off below.
            padding = [(0, 0)] * 3 + [(0, fused_dim - head_dim)]
            queries, keys, values = (mx.pad(array, padding) for array in (queries, keys, values))
    attend = partial(mx.fast.scaled_dot_product_attention, scale=scale)
    if batch * heads * length * length <= max_scores:
        return attend(queries, keys, values, mask=mask)[..., :head_dim]
    chunk_length = max(1, max_scores // (batch * heads * length))
    chunks = []
    for start in range(0, length, chunk_length):
        rows = slice(start, start + chunk_length)
        chunk_mask = mask if mask is None or mask.shape[2] == 1 else mask[:, :, rows]
        chunks.append(attend(queries[:, :, rows], keys, values, mask=chunk_mask))
        mx.eval(chunks[-1])  # This frees its scores before the next chunk.
    return mx.concatenate(chunks, axis=2)[..., :head_dim]


def _find_fused_head_dim(head_dim: int) -> int | None:
    """Return the smallest head size of at least `head_dim` that has a fused kernel, if any."""
    if mx.default_device() != mx.gpu or not mx.metal.is_available():
        return None
    return min((dim for dim in _FUSED_HEAD_DIMS if dim >= head_dim), default=None)
