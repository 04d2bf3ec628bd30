"""Attends to a long context piece by piece, so that memory does not grow with its length.

Each piece gives an output and the logarithm of its softmax's denominator, by which the outputs are
then weighted. This is the "split-KV" of FlashDecoding (Dao et al. 2023).

In shapes, n counts queries and m keys.
"""

from collections.abc import Callable

import torch

from pxd.executors.torch.attention import MASKED, AttentionParams, flash_on_cpu, scores_of, visible

MIN_KEYS = 64
"""The smallest piece, however little scratch memory there is."""
MASK_BYTES = 8
"""The memory of masks, per pair of query and key."""
SCORE_BYTES = 16
"""The memory of scores, per pair and head. A fused kernel needs none."""

ReadKV = Callable[[int, int], tuple[torch.Tensor, torch.Tensor]]
"""Returns the keys and values ``(1, kv_heads, m, head_dim)`` of positions [begin, end)."""


def max_keys(
    scratch_bytes: int, queries: torch.Tensor, sizes: tuple[int, int], params: AttentionParams
) -> int:
    """Return how many keys float `queries` ``(n, heads, head_dim)`` can attend to at once.

    `sizes` are the numbers of elements in one token's stored keys and values.
    """
    num_queries, heads, head_dim = queries.shape
    key_elements, value_elements = sizes
    on_cpu = queries.device.type == "cpu"
    # With a mask, PyTorch repeats keys for all heads on a GPU, and computes in float32.
    repeats_kv = params.expand is not None or (num_queries > 1 and not on_cpu)
    has_fused_kernel = (
        on_cpu and params.softcap is None and key_elements == value_elements and not repeats_kv
    )
    copies_to_float32 = num_queries > 1 or (on_cpu and not has_fused_kernel)
    # Repeated KV has a key and a value for every query head.
    elements = 2 * heads * head_dim if repeats_kv else sum(sizes)
    element_bytes = queries.itemsize
    if copies_to_float32:
        element_bytes += 4  # a float32 copy
    if repeats_kv:
        element_bytes += 6  # an extra allowance for repeated KV
    pair_bytes = MASK_BYTES if has_fused_kernel else MASK_BYTES + SCORE_BYTES * heads
    key_bytes = elements * element_bytes + num_queries * pair_bytes
    # glibc does not reuse an aligned block at once, so a CPU holds about two pieces.
    num_pieces = 2 if on_cpu else 1
    return max(MIN_KEYS, scratch_bytes // num_pieces // key_bytes)


def split_attention(
    queries: torch.Tensor, read: ReadKV, params: AttentionParams, first: int, piece: int
) -> torch.Tensor:
    """Attend with float queries ``(1, heads, n, head_dim)`` at the positions from `first` on, to
    `piece` keys at a time. Returns ``(1, heads, n, head_dim)`` of the queries' dtype."""
    seq_len = first + queries.shape[2]
    device = queries.device
    positions = torch.arange(first, seq_len, device=device)[None]
    # The oldest key within the first query's sliding window; 0 without a window.
    start = max(0, first + 1 - (params.window or seq_len))
    output = torch.zeros((), device=device)
    log_sum = torch.full((), MASKED, device=device)
    for begin in range(start, seq_len, piece):
        end = min(begin + piece, seq_len)
        sees_all = end <= first + 1 and params.window is None and params.chosen is None
        mask = None if sees_all else visible(positions, begin, end, params)[:, None]
        piece_output, piece_log_sum = _attend(queries, *read(begin, end), params, mask)
        # This piece's share of the softmax so far: e^a / (e^a + e^b) = sigmoid(a - b).
        share = torch.sigmoid(piece_log_sum - log_sum)[..., None]
        output = output + share * (piece_output - output)
        log_sum = torch.logaddexp(log_sum, piece_log_sum)
    if params.sinks is not None:
        # A sink is an extra score without a value, so it only enlarges the denominator.
        output = output * torch.sigmoid(log_sum - params.sinks.float()[:, None])[..., None]
    return output.to(queries.dtype)


def _attend(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    mask: torch.Tensor | None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the float output ``(1, heads, n, head_dim)`` without sinks, and the float32 logarithm
    of its denominator ``(1, heads, n)``. `mask` is bool ``(1, 1, n, m)``."""
    if keys.device.type == "cpu" and params.softcap is None and keys.shape == values.shape:
        return flash_on_cpu(queries, keys, values, mask, params.scale)
    scores = scores_of(queries.float(), keys.float(), params)
    if mask is not None:
        scores = scores.masked_fill_(~mask, MASKED)
    grouped = scores.softmax(dim=-1).view(1, keys.shape[1], -1, keys.shape[2])
    return (grouped @ values.float()).view(*queries.shape[:3], -1), scores.logsumexp(dim=-1)
