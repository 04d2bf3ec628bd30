"""Decides when a head's KV offloading may write, so that it costs little speed and SSD wear.

Offloading copies KV blocks to disk, so that a conversation need not be prefilled again after they
are evicted. The head, which schedules a pipeline's steps, calls `choose_blocks_to_store` before
each step.

Writes are charged to a `WriteBudget`, which all heads of a node share. Times are in seconds.

An unload, a rebuild or an orderly shutdown writes the full blocks of all cached conversations, even
short ones, except for a model with state. So a restart after `pxd stop` finds them, and one after a
kill finds only what was written before.
"""

import math

from pxd.pipeline.write_budget import WriteBudget
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import OffloadMode

IDLE_AFTER_S = 30.0
"""How long a pipeline is idle before it writes. An agent's pause for a tool is mostly shorter."""
WHOLE_IDLE_AFTER_S = 600.0
"""The same if each write has the whole conversation: with `Capabilities.whole_checkpoints`, or
while `OffloadManager.is_rewriting`. llama.cpp can save Qwen3.8-Flash-Next and DeepSeek V4 only in
that way, so the longer wait spares the SSD."""
STUCK_S = 10.0
"""Nobody waits for a disk that has not finished a copy of some tens of MiB in this time."""


class OffloadPacer:
    """Lets a busy pipeline write only the blocks that it is about to evict, and an idle one all.

    A pipeline whose cache is about to end does not wait to be idle. Nor does one whose disk is far
    behind a conversation (`OffloadManager.is_behind`).
    """

    def __init__(self, budget: WriteBudget) -> None:
        self._budget = budget
        self.is_cache_ending = False
        self._busy_at = -math.inf
        self.idle_at = -math.inf
        """When the pipeline will count as idle, unless a request comes."""
        self.stuck_at = math.inf
        """When the writing will count as stuck, unless it makes progress."""
        self._progress: object = None
        self.is_pending = False

    def mark_busy(self, scheduler: Scheduler, now: float) -> None:
        self._busy_at = now
        self._update_idle_at(scheduler)

    def _update_idle_at(self, scheduler: Scheduler) -> None:
        is_whole = (
            scheduler.config.capabilities.whole_checkpoints
            or scheduler.kv_cache.offload.is_rewriting
        )
        self.idle_at = self._busy_at + (WHOLE_IDLE_AFTER_S if is_whole else IDLE_AFTER_S)

    def is_paused(self, scheduler: Scheduler, now: float) -> bool:
        """Whether the budget keeps a pipeline from writing even what it evicts."""
        is_enabled = scheduler.kv_cache.offload.slots.capacity > 0
        return is_enabled and not self._budget.allows_writes(now)

    def choose_blocks_to_store(self, scheduler: Scheduler, now: float) -> OffloadMode:
        """Charge the latest writes to the budget, and return what the next step may write."""
        offload = scheduler.kv_cache.offload
        is_enabled = bool(offload.slots.capacity)
        if not is_enabled:
            return "nothing"
        num_bytes = offload.take_num_written() * scheduler.config.capabilities.slot_bytes
        self._budget.charge(now, num_bytes)
        if not self._budget.allows_writes(now):
            return "nothing"
        if self.is_cache_ending:
            return "all-now"
        if not self._budget.allows_idle_writes(now):
            offload.overdue.clear()  # Or a turn would wait for them before it replaces them.
            return "evicted"
        if offload.is_behind:
            return "all-now"
        self._update_idle_at(scheduler)
        return "all" if now >= self.idle_at else "evicted"

    def update_pending(self, scheduler: Scheduler | None, now: float) -> None:
        """Note in `is_pending` whether blocks have yet to be written.

        Unloading the model, leaving the cluster and rebuilding a KV cache each wait for these
        writes, as long as they make progress. `scheduler` is None while the pipeline is not ready.
        """
        offload = scheduler.kv_cache.offload if scheduler else None
        # Without budget they will not be written, so nobody should wait for them.
        has_work = scheduler is not None and scheduler.has_unstored_blocks
        is_pending = has_work and self._budget.allows_writes(now)
        is_awaited = is_pending and self.is_cache_ending
        progress = is_awaited, offload and offload.oldest_event
        if progress != self._progress:
            self._progress = progress
            self.stuck_at = now + STUCK_S if is_awaited else math.inf
        self.is_pending = is_pending and now < self.stuck_at
