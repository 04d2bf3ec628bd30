"""Attention without a cache, for a few queries at a time, so that it takes bounded memory."""

from functools import partial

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
    max_scores = max_bytes // _SCORE_BYTES
    if fused := _fused_size(size):
        max_scores = _MAX_FUSED_SCORES
        if fused > size:
            padding = [(0, 0)] * 3 + [(0, fused - size)]
            queries, keys, values = (mx.pad(each, padding) for each in (queries, keys, values))
    attend = partial(mx.fast.scaled_dot_product_attention, scale=scale)
    if batch * heads * length * length <= max_scores:
        return attend(queries, keys, values, mask=mask)[..., :size]
    step, pieces = max(1, max_scores // (batch * heads * length)), []
    for start in range(0, length, step):
        own = mask if mask is None or mask.shape[2] == 1 else mask[:, :, start : start + step]
        pieces.append(attend(queries[:, :, start : start + step], keys, values, mask=own))
        mx.eval(pieces[-1])
    return mx.concatenate(pieces, axis=2)[..., :size]


def _fused_size(size: int) -> int:
    """The smallest size of heads from `size` on that has a fused kernel; 0 if there is none."""
    on_metal = mx.default_device() == mx.gpu and mx.metal.is_available()
    return next((fused for fused in _FUSED_HEADS if on_metal and fused >= size), 0)
