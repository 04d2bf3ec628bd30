"""Divides the memory of a stage's KV cache between blocks and the state of running requests.

Live state lies outside the pool of blocks, on every executor. Checkpoints of it take free blocks,
except on llama.cpp, which divides the memory beyond its context by itself.
"""

from typing import NamedTuple

from pxd.engine.blocks import BLOCK_TOKENS, blocks_for

MAX_RUNNING = 255
"""The max requests that a pipeline runs at once."""


class CacheSizes(NamedTuple):
    """What a stage's layers keep: `token_bytes` of KV for each token, and `state_bytes` for each
    request, whatever its length."""

    token_bytes: int
    state_bytes: int
    hidden_size: int

    @property
    def block_bytes(self) -> int:
        """A stage without attention needs blocks for checkpoints. It counts a token as a hidden
        state of 16 bits, which is near the KV of one layer: so its state fills about as many blocks
        as that of other stages."""
        return BLOCK_TOKENS * (self.token_bytes or 2 * self.hidden_size)

    def bytes_for(self, tokens: int) -> int:
        """The `kv_bytes` that hold at least so many tokens."""
        kv = blocks_for(tokens) * self.block_bytes
        return kv + max(self.state_bytes, kv // 4) if self.state_bytes else kv

    def tokens_for(self, kv_bytes: int) -> int:
        """The inverse of `bytes_for`. `num_blocks` may be more, since it counts whole states."""
        if self.state_bytes:
            kv_bytes = min(kv_bytes - self.state_bytes, kv_bytes * 4 // 5)
        return max(0, kv_bytes) // self.block_bytes * BLOCK_TOKENS

    def max_requests(self, kv_bytes: int) -> int:
        """How many states a fifth of `kv_bytes` holds, but at least one; 0 if there is no state."""
        if not self.state_bytes:
            return 0
        return min(max(1, kv_bytes // 5 // self.state_bytes), MAX_RUNNING)

    def num_blocks(self, kv_bytes: int) -> int:
        """How many blocks fit beside these states."""
        return max(0, kv_bytes - self.max_requests(kv_bytes) * self.state_bytes) // self.block_bytes
