"""Divides the memory of a stage's KV cache between KV blocks and per-request state.

Recurrent and sliding-window layers keep a state of fixed size for each running request, and the
prefix cache as many checkpoints of it. These get a fifth of the budget `kv_bytes`; up to a third
for a household's requests; and whatever two requests need, or those of `--parallel`. The rest is
divided into blocks.
"""

from typing import NamedTuple

from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for

MIN_REQUESTS = 2
"""With one, a second person would wait for a whole answer, and drafts could not be rolled back."""
HOUSEHOLD_REQUESTS = 4
MAX_RUNNING = 255
"""The max requests that a pipeline runs at once."""
TOKENS_PER_REQUEST = 2048
"""The least that each request of `--parallel` adds to a KV cache that all of them share."""


def shared_cache_tokens(context: int, min_requests: int) -> int:
    """Return the tokens that a cache needs for one whole context, or for `min_requests` chats."""
    return max(context, min_requests * min(context, TOKENS_PER_REQUEST))


class CacheSizes(NamedTuple):
    """The sizes that determine how much cache memory a stage's layers need."""

    token_bytes: int  # KV for each token
    state_bytes: int  # recurrent or sliding-window state for each request, whatever its length
    hidden_size: int
    min_requests: int = 0

    @property
    def block_bytes(self) -> int:
        """The size of one block.

        A stage without attention has no KV, but offloads checkpoints in blocks. It counts a token
        as a 16-bit hidden state, roughly one layer's KV, so that its state fills about as many
        blocks as that of other stages.
        """
        return BLOCK_TOKENS * (self.token_bytes or 2 * self.hidden_size)

    @property
    def request_bytes(self) -> int:
        """A request's state, and a checkpoint, which also has up to a block of KV."""
        return 2 * self.state_bytes + BLOCK_TOKENS * self.token_bytes if self.state_bytes else 0

    def bytes_for(self, tokens: int) -> int:
        """Return the cache memory needed for `tokens`. If there is state, it gets at least 1/5."""
        paged_bytes = blocks_for(shared_cache_tokens(tokens, self.min_requests)) * self.block_bytes
        if not self.state_bytes:
            return paged_bytes
        # Half of the blocks' bytes is a third of the total, and a quarter is a fifth.
        return paged_bytes + max(self._clamp_to_household(paged_bytes // 2), paged_bytes // 4)

    def max_requests(self, kv_bytes: int) -> int:
        """Return how many requests get a state and a checkpoint; 0 if there is no state."""
        if not self.state_bytes:
            return 0
        reserved_bytes = max(self._clamp_to_household(kv_bytes // 3), kv_bytes // 5)
        return min(reserved_bytes // self.request_bytes, MAX_RUNNING)

    def _clamp_to_household(self, nbytes: int) -> int:
        household_bytes = HOUSEHOLD_REQUESTS * self.request_bytes
        min_bytes = max(MIN_REQUESTS, self.min_requests) * self.request_bytes
        return max(min_bytes, min(nbytes, household_bytes))

    def num_blocks(self, kv_bytes: int) -> int:
        """Return how many blocks fit in `kv_bytes` beside the states of `max_requests` requests."""
        reserved_bytes = self.max_requests(kv_bytes) * self.request_bytes
        return max(0, kv_bytes - reserved_bytes) // self.block_bytes
