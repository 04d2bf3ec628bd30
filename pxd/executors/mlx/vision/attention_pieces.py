"""Attention without a cache, for a few queries at a time, so that it takes bounded memory."""

from functools import partial

import mlx.core as mx

_SCORE_BYTES = 12
"""What attention takes for each pair of positions and each head, where MLX has no fused kernel."""
_FUSED_HEAD_DIMS = (64, 80, 128)
_MAX_FUSED_SCORES = 1 << 29
"""The max scores per call of Metal's fused kernel. It stores none, so this limits time instead:
other work on the GPU waits for about 0.2 TFLOP."""


def attend_in_pieces(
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
    if fused_dim := _fused_size(head_dim):
        max_scores = _MAX_FUSED_SCORES
        if fused_dim > head_dim:
            # Pad the last axis to the kernel's size. Zeros change no score, and are cut off below.
            padding = [(0, 0)] * 3 + [(0, fused_dim - head_dim)]
            queries, keys, values = (mx.pad(array, padding) for array in (queries, keys, values))
    attend = partial(mx.fast.scaled_dot_product_attention, scale=scale)
    if batch * heads * length * length <= max_scores:
        return attend(queries, keys, values, mask=mask)[..., :head_dim]
    piece_length = max(1, max_scores // (batch * heads * length))
    pieces = []
    for start in range(0, length, piece_length):
        rows = slice(start, start + piece_length)
        piece_mask = mask if mask is None or mask.shape[2] == 1 else mask[:, :, rows]
        pieces.append(attend(queries[:, :, rows], keys, values, mask=piece_mask))
        mx.eval(pieces[-1])  # This frees its scores before the next piece.
    return mx.concatenate(pieces, axis=2)[..., :head_dim]


def _fused_size(head_dim: int) -> int:
    """Return the smallest head size of at least `head_dim` with a fused kernel, or else 0."""
    on_metal = mx.default_device() == mx.gpu and mx.metal.is_available()
    return next(
        (fused_dim for fused_dim in _FUSED_HEAD_DIMS if on_metal and fused_dim >= head_dim), 0
    )
