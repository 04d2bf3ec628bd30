"""Limits what a llama.cpp cache takes of spare memory, to keep further conversations."""

from pxd.scheduler.blocks import round_up_to_blocks

MAX_EXTRA_KV_RAM = 1 << 30
"""In host RAM, the pool exceeds the context by half, but by at most this many bytes."""
MAX_CHECKPOINTS = 64
MAX_CHECKPOINT_BYTES = 4 << 30
"""More than two checkpoints must fit into this."""


def max_pool_tokens(context: int, token_bytes: int, *, has_vram: bool) -> int:
    """Return the tokens that a paged cache holds at most, for all requests and cached prefixes."""
    if has_vram:
        return 2 * context
    return round_up_to_blocks(context + min(context // 2, MAX_EXTRA_KV_RAM // max(1, token_bytes)))


def max_num_checkpoints(checkpoint_bytes: int) -> int:
    return min(MAX_CHECKPOINTS, max(2, MAX_CHECKPOINT_BYTES // max(1, checkpoint_bytes)))
