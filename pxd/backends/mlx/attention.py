"""Bounds the memory of attention, so that a pass may be as long at any depth of a prompt.

MLX chooses a kernel by the device and the shapes. A fused one stores no scores. Without one, they
take heads * queries * keys values, which is gigabytes. Such a call gets a slice of its queries at a
time.

For models that compute scores in their own code, the head shortens the chunks instead as the
context grows (`Capabilities.halving_context`). `scripts/check mlx_full_size` tests the memory of
real-sized models on a simulated Mac.
"""

import io
from typing import Any

import mlx.core as mx
from mlx_lm.models.cache import ArraysCache

from pxd.backends.mlx.cache.state import flatten_caches
from pxd.backends.mlx.patches import Call, attending_with
from pxd.backends.mlx.stage import MlxStage, make_dummy_inputs

TILE_QUERIES = 32
"""Slices are multiples of this, like the tiles of Metal's matrix products."""
SCORE_COPIES = 2
"""A score is masked and normalized, which MLX cannot always do in place."""


def attend_within(
    max_bytes: int,
    attend: Call,
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    *,
    mask: mx.array | str | None = None,
    **options: Any,
) -> mx.array:
    """Call MLX's attention, `attend`, with about `max_bytes` of scores at a time.

    The arrays and the result are float ``(batch, heads, length, head_dim)``. An array as `mask`
    broadcasts to ``(batch, heads, queries, keys)``. Slices are evaluated at once.
    """
    batch, heads, length, _ = queries.shape
    query_bytes = SCORE_COPIES * queries.itemsize * batch * heads * keys.shape[2]
    count = max(1, max_bytes // query_bytes // TILE_QUERIES) * TILE_QUERIES
    if length <= count or _is_fused(attend, queries, keys, values, mask=mask, **options):
        return attend(queries, keys, values, mask=mask, **options)
    if isinstance(mask, mx.array):
        mask = mx.broadcast_to(mask, (*mask.shape[:-2], length, keys.shape[2]))
    mx.eval(queries, keys, values)  # This frees the activations of earlier layers.
    parts = []
    for start in range(0, length, count):
        rows = slice(start, start + count)
        # The mask "causal" aligns the last query with the last key.
        end = keys.shape[2] - length + rows.stop if isinstance(mask, str) else None
        part_mask = mask[..., rows, :] if isinstance(mask, mx.array) else mask
        inputs = queries[:, :, rows], keys[:, :, :end], values[:, :, :end]
        parts.append(attend(*inputs, mask=part_mask, **options))
        mx.eval(parts[-1])
    return mx.concatenate(parts, axis=2)


def _is_fused(attend: Call, *inputs: mx.array, **options: Any) -> bool:
    """Whether MLX has one kernel for this call. Only the graph that it builds tells."""

    def without_history(value: Any) -> Any:
        return mx.zeros(value.shape, value.dtype) if isinstance(value, mx.array) else value

    options = {name: without_history(value) for name, value in options.items()}
    graph = io.StringIO()
    mx.export_to_dot(graph, attend(*map(without_history, inputs), **options))
    return "ScaledDotProductAttention" in graph.getvalue()


def estimate_pair_bytes(stage: MlxStage, dtype: mx.Dtype) -> int:
    """Return what a query-key pair takes where `attend_within` cannot bound it; usually 0.

    Latent attention and the indexers of sparse attention compute scores in the model's own code.
    Such a model has more caches than plain causal calls of MLX's attention.
    """
    if known_bytes := getattr(stage.model, "pair_bytes", 0):
        return known_bytes
    num_plain_calls = 0

    def count(attend: Call, *inputs: mx.array, mask: Any = None, **options: Any) -> mx.array:
        nonlocal num_plain_calls
        if isinstance(mask, str):
            num_plain_calls += 1
        return attend(*inputs, mask=mask, **options)

    caches = stage.make_caches()
    with attending_with(count):
        stage.forward(make_dummy_inputs(stage, 2, dtype), caches)
    layer_caches = flatten_caches(stage.get_layer_caches(caches))
    if num_plain_calls >= sum(1 for cache in layer_caches if not isinstance(cache, ArraysCache)):
        return 0
    num_heads = max(1, stage.hidden_size // 64)  # rather too many
    return SCORE_COPIES * dtype.size * num_heads
