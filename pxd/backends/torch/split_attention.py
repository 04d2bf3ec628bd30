"""Attends to a long context chunk by chunk, so that memory does not grow with its length.

Each chunk gives an output and its log-sum-exp (`lse`, the logarithm of the softmax's denominator),
by which the outputs are then weighted. This is the "split-KV" of FlashDecoding (Dao et al. 2023).

In shapes, n counts queries and m keys.
"""

from collections.abc import Callable

import torch

from pxd.backends.torch.attention import AttentionParams
from pxd.backends.torch.attention_kernels import (
    MASKED_SCORE,
    compute_scores,
    flash_attention_on_cpu,
    make_attention_mask,
)

MIN_KEYS = 64
"""The smallest chunk, however little scratch memory there is."""
MASK_BYTES = 8
"""The memory of masks, per pair of query and key."""
SCORE_BYTES = 16
"""The memory of scores, per pair and head. A fused kernel needs none."""

ReadKV = Callable[[int, int], tuple[torch.Tensor, torch.Tensor]]
"""Returns the keys and values ``(1, kv_heads, m, head_dim)`` of positions [start, end)."""


def estimate_max_keys(
    scratch_bytes: int, queries: torch.Tensor, kv_sizes: tuple[int, int], params: AttentionParams
) -> int:
    """Return how many keys float `queries` ``(n, heads, head_dim)`` can attend to at once.

    `kv_sizes` are the numbers of elements in one token's stored keys and values. The estimate only
    sets the chunk size: too high a result costs memory, too low a one time, and neither accuracy.
    """
    num_queries, heads, head_dim = queries.shape
    key_elements, value_elements = kv_sizes
    on_cpu = queries.device.type == "cpu"
    # With a mask, PyTorch repeats keys for all heads on a GPU, and computes in float32.
    repeats_kv = params.expand is not None or (num_queries > 1 and not on_cpu)
    # This predicts whether `split_attention` calls `flash_attention_on_cpu`. Keep the two in step.
    has_fused_kernel = (
        on_cpu and params.softcap is None and key_elements == value_elements and not repeats_kv
    )
    copies_to_float32 = num_queries > 1 or (on_cpu and not has_fused_kernel)
    # Repeated KV has a key and a value for every query head.
    elements = 2 * heads * head_dim if repeats_kv else sum(kv_sizes)
    element_bytes = queries.itemsize
    if copies_to_float32:
        element_bytes += 4  # a float32 copy
    if repeats_kv:
        element_bytes += 6  # an extra allowance for repeated KV
    pair_bytes = MASK_BYTES if has_fused_kernel else MASK_BYTES + SCORE_BYTES * heads
    key_bytes = elements * element_bytes + num_queries * pair_bytes
    # glibc does not reuse an aligned block at once, so a CPU holds about two chunks.
    num_chunks = 2 if on_cpu else 1
    return max(MIN_KEYS, scratch_bytes // num_chunks // key_bytes)


def split_attention(
    queries: torch.Tensor,
    read_kv: ReadKV,
    params: AttentionParams,
    first_position: int,
    chunk_size: int,
) -> torch.Tensor:
    """Attend to `chunk_size` keys at a time, with queries that begin at `first_position`.

    The queries and the result are float ``(1, heads, n, head_dim)``.
    """
    seq_len = first_position + queries.shape[2]
    device = queries.device
    positions = torch.arange(first_position, seq_len, device=device)[None]
    # The oldest key within the first query's sliding window; 0 without a window.
    oldest_key = max(0, first_position + 1 - (params.window or seq_len))
    output = torch.zeros((), device=device)
    lse = torch.full((), MASKED_SCORE, device=device)
    for start in range(oldest_key, seq_len, chunk_size):
        end = min(start + chunk_size, seq_len)
        sees_all = (
            end <= first_position + 1 and params.window is None and params.topk_indices is None
        )
        mask = None if sees_all else make_attention_mask(positions, start, end, params)[:, None]
        chunk_output, chunk_lse = _attend_to_chunk(queries, *read_kv(start, end), params, mask)
        # This chunk's share of the softmax so far: e^a / (e^a + e^b) = sigmoid(a - b).
        share = torch.sigmoid(chunk_lse - lse)[..., None]
        output = output + share * (chunk_output - output)
        lse = torch.logaddexp(lse, chunk_lse)
    if params.sinks is not None:
        # A sink is an extra score without a value, so it only enlarges the denominator.
        output = output * torch.sigmoid(lse - params.sinks.float()[:, None])[..., None]
    return output.to(queries.dtype)


def _attend_to_chunk(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    mask: torch.Tensor | None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the float output ``(1, heads, n, head_dim)`` without sinks, and the float32 logarithm
    of its denominator ``(1, heads, n)``. `mask` is bool ``(1, 1, n, m)``."""
    if keys.device.type == "cpu" and params.softcap is None and keys.shape == values.shape:
        return flash_attention_on_cpu(queries, keys, values, mask, params.scale)
    scores = compute_scores(queries.float(), keys.float(), params)
    if mask is not None:
        scores = scores.masked_fill_(~mask, MASKED_SCORE)
    grouped = scores.softmax(dim=-1).view(1, keys.shape[1], -1, keys.shape[2])
    return (grouped @ values.float()).view(*queries.shape[:3], -1), scores.logsumexp(dim=-1)
