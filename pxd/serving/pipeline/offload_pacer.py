"""Decides when a head's KV offloading may write, so that it costs little speed and SSD wear.

Offloading copies KV blocks to disk, so that a conversation need not be prefilled again after they
are evicted. The head, which schedules a pipeline's steps, calls `choose_blocks_to_store` before
each step.

Writes are charged to `StageHost.offload_budget`, which all heads of this node share.
"""

import math

import trio

from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import OffloadMode
from pxd.serving.pipeline.stage_host import StageHost

IDLE_AFTER_S = 30.0
"""How long a pipeline is idle before it writes. An agent's pause for a tool is mostly shorter."""
WHOLE_IDLE_AFTER_S = 600.0
"""The same with `Capabilities.whole_checkpoints`, where each write has the whole conversation."""


class OffloadPacer:
    """Lets a busy pipeline write only the blocks that it is about to evict, and an idle one all.

    A pipeline that is about to end does not wait to be idle. The head announces that by setting
    `is_model_unloading` or `is_cache_ending`.
    """

    def __init__(self, pipeline: str, stages: StageHost) -> None:
        self._pipeline = pipeline
        self._stages = stages
        self.is_model_unloading = False
        self.is_cache_ending = False
        """Whether one of the pipeline's nodes is leaving, or is about to rebuild its cache."""
        self.idle_at = -math.inf
        """When the pipeline will count as idle, unless a request comes."""
        self._published_is_pending = False

    def mark_busy(self, scheduler: Scheduler | None) -> None:
        is_whole = scheduler is not None and scheduler.config.capabilities.whole_checkpoints
        self.idle_at = trio.current_time() + (WHOLE_IDLE_AFTER_S if is_whole else IDLE_AFTER_S)

    def is_paused(self, scheduler: Scheduler) -> bool:
        """Whether the budget keeps a pipeline from writing even what it evicts."""
        is_enabled = scheduler.kv_cache.offload.slots.capacity > 0
        return is_enabled and not self._has_budget_left(trio.current_time())

    def choose_blocks_to_store(self, scheduler: Scheduler) -> OffloadMode:
        """Charge the latest writes to the budget, and return what the next step may write."""
        offload = scheduler.kv_cache.offload
        now = trio.current_time()
        is_enabled = bool(offload.slots.capacity)
        if not is_enabled:
            return "nothing"
        num_bytes = offload.take_num_written() * scheduler.config.capabilities.slot_bytes
        self._stages.offload_budget.charge(now, num_bytes)
        if not self._has_budget_left(now):
            return "nothing"
        is_ending = self.is_model_unloading or self.is_cache_ending
        is_idle = now >= self.idle_at and self._stages.offload_budget.allows_idle_writes(now)
        return "all" if is_ending or is_idle else "evicted"

    def _has_budget_left(self, now: float) -> bool:
        return self._stages.offload_budget.allows_writes(now)

    def publish_pending(self, scheduler: Scheduler | None) -> None:
        """Tell all nodes whether blocks have yet to be written, if that has changed.

        Unloading the model, leaving the cluster and rebuilding a KV cache each wait a while for
        these writes. `scheduler` is None while the pipeline is not ready.
        """
        has_unwritten_blocks = scheduler is not None and scheduler.kv_cache.offload.is_pending
        # Without budget they will not be written, so nobody should wait for them.
        is_pending = has_unwritten_blocks and self._has_budget_left(trio.current_time())
        if is_pending != self._published_is_pending:
            self._published_is_pending = is_pending
            self._stages.publish_offloading(self._pipeline, is_pending=is_pending)
