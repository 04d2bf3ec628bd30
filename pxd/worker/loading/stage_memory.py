"""Checks that a stage fits into free memory, and computes how much is left for its KV cache.

All sizes are in bytes. A "state" is what recurrent or sliding-window layers keep for one request.
"""

import logging

from pxd.executors.protocol import NoMemory
from pxd.machine import hardware
from pxd.models.describe import ModelFiles
from pxd.planning.model import AGENT_CONTEXT
from pxd.scheduler.cache_sizes import CacheSizes

log = logging.getLogger(__name__)

MEMORY_RESERVE_BYTES = 4 << 20
"""Bytes that are left free beside a stage's working memory. Plans leave more, for its helpers."""

DEFAULT_KV_TOKENS = 16_384
"""The capacity of the KV cache if there is no memory budget."""

LOW_MEMORY_ADVICE = (
    "close other programs, offer less with --memory, or add a machine to the cluster"
)

_GIB = 1 << 30
_is_promised = False


class WeightsDoNotFit(NoMemory):
    """Too little memory is free for a stage's weights."""


def promise_memory(is_promised: bool) -> None:
    """Set, for this whole process, whether the memory is promised; see `available_host_memory`."""
    global _is_promised
    _is_promised = is_promised


def available_host_memory() -> int:
    """Return the bytes of host memory that a stage may still take.

    If the owner of a Mac has promised memory with `--memory`, only the plan limits it: macOS
    compresses or swaps other programs.
    """
    return hardware.memory_total() if _is_promised else hardware.memory_available()


def stage_weight_bytes(model_files: ModelFiles, start: int, end: int) -> int:
    """Return the bytes of weights for layers [start, end), with any embedding and `lm_head`."""
    layers = sum(model_files.layer_bytes[start:end])
    embedding = model_files.embedding_bytes if start == 0 else 0
    lm_head = model_files.lm_head_bytes if end == model_files.layers else 0
    # A tied matrix counts for either end, but exists only once.
    if model_files.tied and lm_head:
        return layers + lm_head
    return layers + lm_head + embedding


def check_weights_fit(needed: int, free: int, advice: str) -> None:
    """Check before loading that `needed` bytes of weights fit. Raises `WeightsDoNotFit`."""
    if needed + MEMORY_RESERVE_BYTES > free:
        raise WeightsDoNotFit(
            f"these layers take {needed / _GIB:.2f} GiB, but this machine has only "
            f"{max(0, free - MEMORY_RESERVE_BYTES) / _GIB:.2f} GiB free for them; {advice}"
        )


def fit_attention_bytes(sizes: CacheSizes, kv_bytes: int, planned: int, free: int) -> int:
    """Return how much of the `planned` `Layout.attention_bytes` fits into what is `free` for both
    them and the cache. The first 64k tokens of the cache's `kv_bytes` come first."""
    return max(0, min(planned, free - min(kv_bytes, sizes.bytes_for(AGENT_CONTEXT))))


def cache_capacity(
    sizes: CacheSizes, planned: int, free: int, context: int | None, advice: str = LOW_MEMORY_ADVICE
) -> tuple[int, int]:
    """Return how many blocks and states fit in the `planned` bytes, or in what is `free`.

    If `planned` is 0, a default applies. Raises `NoMemory`.
    """
    default_tokens = DEFAULT_KV_TOKENS
    if context and not sizes.token_bytes:
        # Without a budget, a stage without attention must not limit prompts.
        default_tokens = max(default_tokens, context)
    planned = planned or sizes.bytes_for(default_tokens)
    budget = kv_cache_budget(planned, free, sizes.block_bytes, advice)
    if sizes.state_bytes and not sizes.num_blocks(budget):
        raise NoMemory(
            f"the state of one request takes {sizes.state_bytes / 2**20:.1f} MiB in these layers, "
            f"but only {budget / 2**20:.1f} MiB are left for all states and their KV; {advice}"
        )
    return sizes.num_blocks(budget), sizes.max_requests(budget)


def kv_cache_budget(planned: int, free: int, block_bytes: int, advice: str) -> int:
    """Return the bytes for KV caches: as many as planned, or fewer if less memory is free. The rest
    follows when it becomes free (`kv_cache/budget.py`).

    `block_bytes` is the size of one block. Raises `NoMemory` if not even that is free.
    """
    budget = min(planned, max(0, free - MEMORY_RESERVE_BYTES))
    if budget < min(planned, block_bytes):
        raise NoMemory(
            f"the weights leave no memory for KV caches: {max(0, free) / _GIB:.2f} GiB are free, "
            f"of which {MEMORY_RESERVE_BYTES / _GIB:.2f} GiB are reserved; {advice}"
        )
    if budget < planned:
        log.warning(
            "%.2f GiB are free for KV caches, less than the %.2f GiB planned",
            budget / _GIB,
            planned / _GIB,
        )
    return budget
