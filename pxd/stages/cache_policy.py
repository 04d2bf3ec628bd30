"""Decides when the KV cache of a loaded stage is resized or rebuilt, or needs another load.

The plan shrinks a cache to make space for another model, and grows it when that model is unloaded.
Most executors resize their cache in place. llama.cpp cannot, so its *fixed* cache is rebuilt, which
empties it. Either way the weights stay loaded, and conversations that would be lost go to disk
first. A stage's report says `rebuilding` from that offloading until the cache has changed.
"""

import math
from typing import Literal

from pxd.cluster.cache import Cache, needs_resize
from pxd.cluster.pipeline_status import Members, head_report, pipeline_status
from pxd.cluster.plan_memory import get_sizes_on_device
from pxd.cluster.plans import PipelinePlan
from pxd.cluster.reports import StageReport
from pxd.executors.protocol import CacheTarget
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.stages.assignment import Assignment

SHRINK_POLL_S = 0.1
GROW_POLL_S = 5.0
USAGE_MARGIN = 2
"""The usage that a head reports is some seconds old, and leaves out saved state."""

CacheAction = Literal["keep", "offload-if-idle", "offload", "resize", "rebuild", "reload"]


class CachePolicy:
    """Decide again after each action, when the plan has changed, and at `next_deadline`."""

    def __init__(self) -> None:
        self.next_deadline = math.inf
        self.is_shrinking = False
        """Whether the cache is above its budget, as the head may still use the blocks."""
        self._asked_host_bytes = 0
        self._had_room = False

    def on_building(self, target: CacheTarget) -> None:
        """Note that a load or a rebuild begins."""
        self._asked_host_bytes = target.host_bytes
        self._had_room = False

    def on_resized(self, now: float, *, is_clipped: bool, is_shrinking: bool = False) -> None:
        """Take the result of a load or a resize, which is repeated until the size is right."""
        self.is_shrinking = is_shrinking
        pause_s = SHRINK_POLL_S if is_shrinking else GROW_POLL_S if is_clipped else math.inf
        self.next_deadline = now + pause_s

    def is_within_budget(self, action: CacheAction) -> bool:
        """Whether that decision means that the cache takes no more than the plan gives it."""
        return action in ("keep", "offload-if-idle") and not self.is_shrinking

    def decide_resize(
        self, assignment: Assignment, report: StageReport, members: Members, now: float
    ) -> CacheAction:
        """Decide for a cache that is resized in place."""
        planned = assignment.stage.cache
        if not report.rebuilding:
            if planned == report.asked and now < self.next_deadline:
                return "keep"
            if planned.kv_bytes < report.asked.kv_bytes and _may_evict(assignment, members):
                return "offload"
        # The load divides the cache between states and blocks.
        is_same_division = planned.layout.min_requests == report.asked.layout.min_requests
        return "resize" if is_same_division else "reload"

    def decide_rebuild(
        self,
        planned: Cache,
        target: CacheTarget,
        report: StageReport,
        missing_bytes: int | None,
        now: float,
    ) -> CacheAction:
        """Decide for a fixed cache, which is rebuilt at once if the plan takes memory that it
        holds, or needs a longer context.

        A larger layout waits until no request runs. So do twice as many checkpoints, which take
        `missing_bytes` of a GPU's host. That has room once a stage that was there during the load
        has gone. More memory alone is no reason.
        """
        if report.rebuilding:
            return "rebuild"
        built = report.built
        if needs_resize(planned, report.asked, built) or target.min_context > built.context:
            return "offload"
        layout, asked = target.layout, report.asked.layout
        may_grow = layout.batch > asked.batch or layout.requests > asked.requests
        may_grow |= layout.snapshots > asked.snapshots or layout.draft_bytes > asked.draft_bytes
        if missing_bytes:
            # Look twice, as the plan frees a stage's memory before its process has ended.
            has_room = target.host_bytes - self._asked_host_bytes >= missing_bytes
            may_grow |= has_room and self._had_room
            self._had_room = has_room
        self.next_deadline = now + GROW_POLL_S if may_grow or missing_bytes else math.inf
        return "offload-if-idle" if may_grow else "keep"

    def must_end_session(self, pipeline: PipelinePlan, members: Members) -> bool:
        """Whether a shrinking cache would wait in vain for a step that frees its blocks."""
        return self.is_shrinking and (
            pipeline.is_spare
            or not pipeline_status(pipeline, members, require_self_test=False).is_ready
        )


def _may_evict(assignment: Assignment, members: Members) -> bool:
    """Whether the stage's budget is near what its conversations take, or below."""
    stage = assignment.stage
    head = head_report(assignment.pipeline, members)
    sizes = get_sizes_on_device(assignment.model, stage)
    if not head.kv.total_blocks or sizes is None:
        return False
    num_blocks = head.kv.total_blocks - head.kv.free_blocks + head.kv.cached_blocks
    num_tokens = num_blocks * BLOCK_TOKENS
    return sizes.kv_bytes(stage.start, stage.end, USAGE_MARGIN * num_tokens) > stage.kv_bytes
