"""Decides when a head's KV offloading may write, so that it costs little speed and SSD wear.

Offloading copies KV blocks to disk, so that a conversation need not be prefilled again after they
are evicted. The head, which schedules a pipeline's steps, calls `choose_blocks_to_store` before
each step.

Writes are charged to `StageHost.offload_budget`, a token bucket of bytes that all heads of this
node share. A *slot* is the space for one block on disk.
"""

import math

import trio

from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import OffloadMode
from pxd.serving.pipeline.stage_host import StageHost

IDLE_AFTER_S = 2.0
"""How long a pipeline is idle before it writes, so that copies delay no back-to-back requests."""


class OffloadPacer:
    """Lets a busy pipeline write only the blocks that it is about to evict, and an idle one all.

    A pipeline that is about to end does not wait to be idle. The head announces that by setting
    `is_model_unloading` or `is_node_leaving`.
    """

    def __init__(self, pipeline: str, stages: StageHost) -> None:
        self._pipeline = pipeline
        self._stages = stages
        self.is_model_unloading = False
        self.is_node_leaving = False
        """Whether one of the pipeline's nodes is leaving."""
        self.idle_at = -math.inf
        """When the pipeline will have been idle for `IDLE_AFTER_S`, unless a request comes."""
        self._published_is_pending = False

    def mark_busy(self) -> None:
        self.idle_at = trio.current_time() + IDLE_AFTER_S

    def choose_blocks_to_store(self, scheduler: Scheduler) -> OffloadMode:
        """Charge the latest writes to the budget, and return what the next step may write.

        This resets the scheduler's counter `offload.num_written`.
        """
        offload = scheduler.kv_cache.offload
        now = trio.current_time()
        is_enabled = bool(offload.slots.capacity)
        if not is_enabled:
            return "nothing"
        self._charge_new_writes(scheduler, now)
        if not self._has_budget_left(now):
            return "nothing"
        is_ending = self.is_model_unloading or self.is_node_leaving
        is_idle = now >= self.idle_at
        return "all" if is_ending or is_idle else "evicted"

    def _charge_new_writes(self, scheduler: Scheduler, now: float) -> None:
        """Move the scheduler's count of written blocks to the budget, so that each counts once."""
        offload = scheduler.kv_cache.offload
        num_bytes = offload.num_written * scheduler.config.capabilities.slot_bytes
        offload.num_written = 0
        self._stages.offload_budget.charge(now, num_bytes)

    def _has_budget_left(self, now: float) -> bool:
        return self._stages.offload_budget.has(now)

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
