"""Attention functions on plain tensors, with sliding windows, softcapping, sinks and sparsity.

Each uses a fused PyTorch kernel where one fits. In shapes, n counts queries and m keys, and rows
are sequences that attend independently.
"""

import torch
import torch.nn.functional as F

from pxd.backends.torch.attention import AttentionParams
from pxd.backends.torch.linear import should_upcast

MASKED_SCORE = -1e30
"""The score of a key that a query must not see. Unlike -inf, it gives no NaN if all keys in a chunk
of the context are masked."""


def attention(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    positions: torch.Tensor,
) -> torch.Tensor:
    """Attend with float queries ``(rows, heads, n, head_dim)`` to keys and values ``(rows,
    kv_heads, m, head_dim)``.

    Each query sees the keys up to its entry in `positions`, int64 ``(rows, n)``. Returns ``(rows,
    heads, n, head_dim)`` of the queries' dtype.
    """
    return _masked_attention(
        queries, keys, values, params, make_attention_mask(positions, 0, keys.shape[2], params)
    )


def make_attention_mask(
    positions: torch.Tensor, start: int, end: int, params: AttentionParams
) -> torch.Tensor:
    """Return which keys in [start, end) the queries at int64 `positions` ``(rows, n)`` attend to,
    as bool ``(rows, n, end - start)``."""
    key_positions = torch.arange(start, end, device=positions.device)
    last_visible = positions if params.lookahead is None else positions + params.lookahead
    mask = key_positions <= last_visible[..., None]
    if params.window is not None:
        mask &= key_positions > positions[..., None] - params.window
    if params.topk_indices is not None:
        # Scatter the chosen positions into a mask with a spare column on either side. Those two
        # catch the positions outside [start, end), and are then dropped. For [10, 13),
        # positions 4, 10, 12 and 20 go to columns 0, 1, 3 and 4.
        columns = (params.topk_indices.long() - (start - 1)).clamp_(0, end - start + 1)
        is_selected = mask.new_zeros(*mask.shape[:2], end - start + 2).scatter_(-1, columns, True)
        mask &= is_selected[..., 1:-1]
    return mask


def causal_attention(
    queries: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, params: AttentionParams
) -> torch.Tensor:
    """Like `attention`, with the same shapes and dtypes, for n = m queries from position 0 on."""
    num_queries = queries.shape[2]
    if params.can_use_causal_kernel(num_queries):
        return _sdpa(queries, keys, values, params)
    positions = torch.arange(num_queries, device=keys.device).expand(queries.shape[0], num_queries)
    return attention(queries, keys, values, params, positions)


def _sdpa(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    mask: torch.Tensor | None = None,
) -> torch.Tensor:
    """Compute attention without softcap and sinks. Without `mask`, it is causal."""
    dtype = queries.dtype
    if should_upcast(keys, queries.shape[2]):
        queries = queries.float()
        keys = keys.float()
        values = values.float()
    if keys.is_cuda and len(keys) == 1 and queries.shape[1] != keys.shape[1]:
        # With `enable_gqa` and a mask, a GPU has only the unfused kernel. Avoid that by moving the
        # KV heads to the batch axis, each with its group of query heads.
        grouped = queries[0].unflatten(0, (keys.shape[1], -1))
        group_size = grouped.shape[1]
        keys = keys[0, :, None].expand(-1, group_size, -1, -1)
        values = values[0, :, None].expand(-1, group_size, -1, -1)
        return _sdpa(grouped, keys, values, params, mask).flatten(0, 1)[None]
    return F.scaled_dot_product_attention(
        queries,
        keys,
        values,
        mask,
        is_causal=mask is None,
        scale=params.scale,
        enable_gqa=queries.shape[1] != keys.shape[1],
    ).to(dtype)


def _masked_attention(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    mask: torch.Tensor,
) -> torch.Tensor:
    """Compute attention; `mask` ``(rows, n, m)`` says which keys each query may attend to."""
    if params.softcap is None and params.sinks is None:
        return _sdpa(queries, keys, values, params, mask[:, None])
    fits_cpu_kernel = (
        params.softcap is None and keys.device.type == "cpu" and keys.shape == values.shape
    )
    if params.sinks is not None and fits_cpu_kernel:
        return _sink_attention_on_cpu(queries, keys, values, mask, params.sinks, params.scale)
    # No fused kernel fits, so compute the scores. A sink joins the softmax as one more column.
    rows, heads, num_queries = queries.shape[:3]
    grouped_shape = rows, keys.shape[1], heads // keys.shape[1] * num_queries, -1
    scores = compute_scores(queries, keys, params).masked_fill_(~mask[:, None], -torch.inf)
    if params.sinks is not None:
        sinks = params.sinks.float().reshape(1, heads, 1, 1)
        scores = torch.cat([scores, sinks.expand(*scores.shape[:-1], 1)], dim=-1)
    probabilities = scores.softmax(dim=-1)[..., : keys.shape[2]]
    output = probabilities.to(values.dtype).reshape(grouped_shape) @ values
    return output.view(rows, heads, num_queries, -1)


def compute_scores(
    queries: torch.Tensor, keys: torch.Tensor, params: AttentionParams
) -> torch.Tensor:
    """Return the float32 scores ``(rows, heads, n, m)`` of float queries ``(rows, heads, n,
    head_dim)`` and keys ``(rows, kv_heads, m, head_dim)``."""
    # The query heads of one KV head pose as a sequence, so that no key is copied for them.
    grouped = queries.reshape(*keys.shape[:2], -1, queries.shape[3])
    scale = queries.shape[-1] ** -0.5 if params.scale is None else params.scale
    scores = (grouped @ keys.mT * scale).float().view(*queries.shape[:3], -1)
    return scores if params.softcap is None else params.softcap * (scores / params.softcap).tanh_()


def _sink_attention_on_cpu(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    mask: torch.Tensor,
    sinks: torch.Tensor,
    scale: float | None,
) -> torch.Tensor:
    """Compute masked attention with float `sinks` ``(heads,)``, using the flash kernel.

    A sink only adds to the softmax's denominator, so it scales plain attention. The kernel returns
    the logarithm of that denominator.
    """
    # Leave out the keys at both ends that no query sees.
    seen = mask.flatten(0, 1).any(dim=0).nonzero()
    span = slice(int(seen[0]), int(seen[-1]) + 1)
    keys = keys[:, :, span]
    values = values[:, :, span]
    mask = mask[:, None, :, span]
    output, lse = flash_attention_on_cpu(queries, keys, values, mask, scale)
    return (output * torch.sigmoid(lse - sinks.float()[:, None])[..., None]).to(queries.dtype)


def flash_attention_on_cpu(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    mask: torch.Tensor | None,
    scale: float | None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Plain attention with the shapes of `attention`, and a bool `mask` ``(rows, 1, n, m)``. Also
    returns the logarithm of the softmax's denominator, float32 ``(rows, heads, n)``."""
    shape = queries.shape
    additive_mask = None
    num_queries = shape[2]
    if num_queries == 1:
        # Treat the query heads of one KV head as a sequence, so that each key is read once.
        queries = queries.reshape(shape[0], keys.shape[1], -1, shape[3])
    if should_upcast(keys, num_queries):
        queries = queries.float()
        keys = keys.float()
        values = values.float()
    if mask is not None:
        lowest = max(MASKED_SCORE, torch.finfo(queries.dtype).min)
        additive_mask = torch.zeros(mask.shape, dtype=queries.dtype).masked_fill_(~mask, lowest)
    output, lse = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
        queries, keys, values, attn_mask=additive_mask, scale=scale
    )
    return output.reshape(shape), lse.reshape(shape[:3])
