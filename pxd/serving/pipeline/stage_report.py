"""Keeps the report of one stage, which travels to all nodes in this node's record.

Other nodes learn from it whether the stage is ready, how far it has loaded, and how fast it is. The
report of a pipeline's first stage also carries the load and speed of the whole pipeline
(`HeadReport`). Changes of state are published at once, and measurements at intervals.
"""

import math
from collections import Counter
from collections.abc import Callable

import msgspec
import trio

from pxd.cluster.records import KvUsage, LoadStep, RequestCounts, StageReport
from pxd.serving.pipeline.stage_context import Assignment
from pxd.serving.pipeline.stage_timings import StageTimings
from pxd.serving.pipeline.timings import HeadMetrics
from pxd.wire import (
    MAX_REASON,
    NackCode,
)

METRICS_INTERVAL_S = 5.0
"""Measurements are published this rarely because a record travels to every node."""
PROGRESS_EVERY_S = 1.0


class HeadReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a pipeline that begins at this node. See `StageReport` for the fields."""

    running: int = 0
    waiting: int = 0
    queued: bool = False
    is_overloaded: bool = False
    stalled: bool = False
    offload_paused: bool = False
    kv: KvUsage | None = None
    """None while the pipeline takes no requests."""
    held_tokens: int = 0
    metrics: HeadMetrics = HeadMetrics()


class StageReporter:
    """Owns a `StageReport`, and the measurements that go into it."""

    def __init__(self, assignment: Assignment, on_change: Callable[[], None]) -> None:
        """`on_change` is called after each change of `report`."""
        stage = assignment.stage
        self.report = StageReport(
            model=assignment.model.name,
            pipeline=assignment.pipeline.id,
            device=stage.device,
            start=stage.start,
            end=stage.end,
            state="loading",
        )
        self.timings = StageTimings()
        self.num_engine_failures = 0
        self._on_change = on_change
        self._failed_steps = Counter[NackCode]()
        self._measured_at = -math.inf
        self._progress_at = trio.current_time()

    def update(self, **changes: object) -> None:
        """Change fields of the report."""
        report = msgspec.structs.replace(self.report, **changes)
        if report != self.report:
            self.report = report
            self._on_change()

    def bind(self, pipeline: str, *, untested: bool) -> None:
        """Switch to another pipeline, and clear the metrics of the old one."""
        self.update(
            pipeline=pipeline,
            untested=untested,
            testing=False,
            warning="",
            kv_pressure=0,
            queued=False,
            counts=RequestCounts(),
            stalled=False,
            offloading=False,
            offload_paused=False,
            kv=None,
            **msgspec.structs.asdict(HeadMetrics()),
        )

    def reset_speeds(self) -> None:
        """Measure anew, because the stage runs other layers or on another executor."""
        self.timings = StageTimings()
        self.update(decode_s=0.0, prefill_s=0.0)

    def report_load_progress(self, step: LoadStep, fraction_done: float, reason: str) -> None:
        """Report the progress of a load. `fraction_done` refers to its `step`."""
        report = self.report
        if report.state == "restarting":
            reason = report.reason  # Keep the cause of the restart, which events and errors quote.
        is_new = (step, reason) != (report.load_step, report.reason)
        # A record travels to every node, so small advances are worth a new version only rarely.
        is_due = trio.current_time() >= self._progress_at + PROGRESS_EVERY_S
        min_advance = 0.001 if is_due else 0.05
        if is_new or fraction_done - report.progress >= min_advance or fraction_done >= 1.0:
            self._progress_at = trio.current_time()
            self.update(load_step=step, progress=min(max(fraction_done, 0.0), 1.0), reason=reason)

    def count_failed_step(self, code: NackCode) -> None:
        self._failed_steps[code] += 1

    def publish_metrics(self, head: HeadReport, *, is_retiring: bool) -> None:
        """Publish the measurements of the stage and its head. Call this about once a second.

        For all stages but the first, `head` is empty and `is_retiring` is false.
        """
        self.update(
            slow=round(self.timings.slowdown, 1),
            out_of_memory=self._failed_steps["out-of-memory"],
            not_finite=self._failed_steps["not-finite"],
            engine_failures=self.num_engine_failures,
            kv_pressure=head.kv.pressure if head.kv else 0,
            queued=head.queued,
            counts=RequestCounts(head.running, head.waiting, head.is_overloaded),
            stalled=head.stalled,
            offload_paused=head.offload_paused,
            # A retiring pipeline is being replaced, and the leader waits for its requests to end.
            requests=head.running + head.waiting if is_retiring else None,
        )
        now = trio.current_time()
        if now < self._measured_at + METRICS_INTERVAL_S:
            return
        self._measured_at = now
        measured = {
            "decode_s": self.timings.decode_s,
            "prefill_s": self.timings.prefill_s,
            "decode_depth": round(self.timings.decode_depth.value),
            "prefill_depth": round(self.timings.prefill_depth.value),
            "prefill_chunk": round(self.timings.prefill_chunk.value),
            **msgspec.structs.asdict(head.metrics),
        }
        # A metric not measured (again) yet keeps its last reported value.
        measured = {name: value for name, value in measured.items() if value}
        self.update(kv=head.kv, held_tokens=head.held_tokens, **measured)

    def publish_test(self, *, passed: bool, warning: str) -> None:
        """Report the result of the pipeline's test; see `StageReport`."""
        self.update(untested=not passed, warning=warning[:MAX_REASON])
