"""Decides when a head's KV offloading may write, so that it costs little speed and SSD wear.

Offloading copies KV blocks to disk, so that a conversation need not be prefilled again after they
are evicted. The head, which schedules a pipeline's steps, calls `choose_blocks_to_store` before
each step.
"""

import math

import trio

from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import OffloadMode
from pxd.serving.pipeline.stage_host import StageHost

IDLE_AFTER_S = 2.0
"""How long a pipeline is idle before it writes, so that copies delay no back-to-back requests."""


class OffloadPacer:
    """Lets a busy pipeline write only evicted blocks, and an idle one all, within a daily budget.

    A pipeline that is about to end writes at once, and its report delays the end until it is done.
    """

    def __init__(self, pipeline: str, stages: StageHost) -> None:
        self._pipeline = pipeline
        self._stages = stages
        self.is_model_unloading = False
        """Whether the model is being unloaded."""
        self.is_node_leaving = False
        """Whether one of the pipeline's nodes is leaving."""
        self.idle_at = -math.inf
        """When the pipeline will have been idle for `IDLE_AFTER_S`, unless a request comes."""
        self._published_is_pending = False

    def mark_busy(self) -> None:
        self.idle_at = trio.current_time() + IDLE_AFTER_S

    def choose_blocks_to_store(self, scheduler: Scheduler) -> OffloadMode:
        """Charge the latest writes to the budget, and return what the next step may write."""
        offload = scheduler.kv_cache.offload
        now = trio.current_time()
        is_enabled = bool(offload.slots.capacity)
        if not is_enabled:
            return "nothing"
        num_slots_written = offload.num_written
        offload.num_written = 0
        byte_budget = self._stages.offload_budget
        byte_budget.charge(now, num_slots_written * scheduler.config.capabilities.slot_bytes)
        if not byte_budget.has(now):
            return "nothing"
        is_ending = self.is_model_unloading or self.is_node_leaving
        is_idle = now >= self.idle_at
        return "all" if is_ending or is_idle else "evicted"

    def publish_pending(self, scheduler: Scheduler | None) -> None:
        """Publish whether blocks have yet to be written, if that has changed."""
        is_pending = scheduler is not None and scheduler.kv_cache.offload.is_pending
        is_pending = is_pending and self._stages.offload_budget.has(trio.current_time())
        if is_pending != self._published_is_pending:
            self._published_is_pending = is_pending
            self._stages.publish_offloading(self._pipeline, is_pending=is_pending)
