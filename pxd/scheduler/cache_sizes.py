"""Divides the memory of a stage's KV cache between KV blocks and per-request state.

Recurrent and sliding-window layers keep a state of fixed size for each running request. If a model
has such layers, a fifth of the budget `kv_bytes` is reserved for these states, or more if two
states need more. The rest is divided into blocks.
"""

from typing import NamedTuple

from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for

MIN_STATES = 2
"""With one, a second person would wait for a whole answer, and drafts could not be rolled back."""
MAX_RUNNING = 255
"""The max requests that a pipeline runs at once."""


class CacheSizes(NamedTuple):
    """The sizes that determine how much cache memory a stage's layers need."""

    token_bytes: int  # KV for each token
    state_bytes: int  # recurrent or sliding-window state for each request, whatever its length
    hidden_size: int

    @property
    def block_bytes(self) -> int:
        """The size of one block.

        A stage without attention has no KV, but needs blocks for checkpoints. It counts a token as
        a 16-bit hidden state, roughly one layer's KV, so that its state fills about as many blocks
        as that of other stages.
        """
        return BLOCK_TOKENS * (self.token_bytes or 2 * self.hidden_size)

    def bytes_for(self, tokens: int) -> int:
        """Return the cache memory needed for `tokens`. If there is state, it gets at least 1/5."""
        paged_bytes = blocks_for(tokens) * self.block_bytes
        if not self.state_bytes:
            return paged_bytes
        # A quarter of the blocks' bytes is a fifth of the total.
        return paged_bytes + max(MIN_STATES * self.state_bytes, paged_bytes // 4)

    def max_requests(self, kv_bytes: int) -> int:
        """How many states a fifth of `kv_bytes` holds, but at least two; 0 if there is no state."""
        if not self.state_bytes:
            return 0
        return min(max(MIN_STATES, kv_bytes // 5 // self.state_bytes), MAX_RUNNING)

    def num_blocks(self, kv_bytes: int) -> int:
        """Return how many blocks fit in `kv_bytes` beside the states of `max_requests` requests."""
        reserved_bytes = self.max_requests(kv_bytes) * self.state_bytes
        return max(0, kv_bytes - reserved_bytes) // self.block_bytes
