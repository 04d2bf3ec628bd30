"""The KV cache on SGLang: its own pool, with pages assigned by the head."""

from collections.abc import Sequence
from typing import Any

import torch

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.paged_kv_cache import PagedKVCache
from pxd.executors.protocol import ExecutorError


class SglangKVCache(PagedKVCache):
    """Block b is page b + 1 of SGLang's pool, whose first page is for padding. SGLang's allocators
    and its radix cache are not used."""

    def __init__(self, pool: Any, max_total_num_tokens: int) -> None:
        """Raises `ExecutorError` for a pool that is too small or of an unknown kind."""
        super().__init__(max_total_num_tokens // BLOCK_TOKENS - 1)
        self._buffers = _buffers_of(pool)
        if self.num_blocks < 1:
            raise ExecutorError(f"there is no memory for one KV block of {BLOCK_TOKENS} tokens")

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        sources, targets = (torch.tensor(pairs, device=self._buffers[0].device) + 1).unbind(1)
        for buffer in self._buffers:
            pages = buffer.view(-1, BLOCK_TOKENS, *buffer.shape[1:])
            pages[targets] = pages[sources]


def _buffers_of(pool: Any) -> list[torch.Tensor]:
    """Every layer's KV buffers ``(slots, ...)``. Raises `ExecutorError` for a pool that holds
    anything besides keys and values by slot."""
    from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, MLATokenToKVPool

    if type(pool) is MHATokenToKVPool and not pool.use_hnd:
        return [*pool.k_buffer, *pool.v_buffer]
    if type(pool) is MLATokenToKVPool:
        return list(pool.kv_buffer)
    raise ExecutorError(f"it keeps KV in a {type(pool).__name__}, which pxd does not know")
