"""Attention without a cache, for a few queries at a time, so that it takes bounded memory."""

import mlx.core as mx

_SCORE_BYTES = 12
"""What attention takes for each pair of positions and each head, where MLX has no fused kernel."""
_FUSED_HEADS = (64, 80, 128)
_MAX_FUSED_SCORES = 1 << 29
"""Metal's fused kernel keeps no scores. These are 0.2 TFLOP, for which other work has to wait."""


def attend_in_pieces(
    max_bytes: int,
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    scale: float,
    mask: mx.array | None = None,
) -> mx.array:
    """Attention whose scores take at most `max_bytes`. Queries, keys, values and the result are
    float ``(batch, heads, length, head)``; `mask` is ``(batch, 1, 1 or length, length)``."""
    batch, heads, length, size = queries.shape
    is_fused = size in _FUSED_HEADS and mx.default_device() == mx.gpu and mx.metal.is_available()
    max_scores = _MAX_FUSED_SCORES if is_fused else max_bytes // _SCORE_BYTES
    if batch * heads * length * length <= max_scores:
        return mx.fast.scaled_dot_product_attention(queries, keys, values, scale=scale, mask=mask)
    step, pieces = max(1, max_scores // (batch * heads * length)), []
    for start in range(0, length, step):
        own = mask if mask is None or mask.shape[2] == 1 else mask[:, :, start : start + step]
        some = queries[:, :, start : start + step]
        pieces.append(
            mx.fast.scaled_dot_product_attention(some, keys, values, scale=scale, mask=own)
        )
        mx.eval(pieces[-1])
    return mx.concatenate(pieces, axis=2)
