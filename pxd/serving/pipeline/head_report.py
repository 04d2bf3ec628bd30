"""The parts of a head's report: what outlasts its sessions, and its scheduler's load."""

from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import asdict, replace

from pxd.bounds import MAX_REASON
from pxd.cluster.plans import LONG_CONVERSATION_TOKENS
from pxd.cluster.reports import (
    OVERLOADED_S,
    HeadReport,
    KvUsage,
    RequestCounts,
    SelfTestState,
)
from pxd.pipeline.head_state import HeadState
from pxd.pipeline.offload_pacer import OffloadPacer
from pxd.pipeline.pipeline_speed import PipelineSpeeds
from pxd.scheduler.kv_offload import LONG_CONVERSATION_BLOCKS
from pxd.scheduler.scheduler import Scheduler


@dataclass
class HeadReporter:
    """See `HeadReport` for the fields. `publish` puts the report into this node's record."""

    publish: Callable[[], None]
    self_test: SelfTestState = "pending"
    warning: str = ""
    is_retiring: bool = False
    speeds: PipelineSpeeds = field(default_factory=PipelineSpeeds)

    def set_self_test(self, state: SelfTestState, warning: str = "") -> None:
        self.self_test = state
        self.warning = warning[:MAX_REASON]
        self.publish()

    def update_speeds(self, speeds: PipelineSpeeds) -> None:
        """Take a session's speeds. One that it has not measured yet keeps its last value."""
        measured = {name: value for name, value in asdict(speeds).items() if value}
        self.speeds = replace(self.speeds, **measured)


def _count_held_tokens(scheduler: Scheduler) -> int:
    """Return the length of the longest conversation that the pipeline would lose."""
    if scheduler.kv_cache.offload.num_restored >= LONG_CONVERSATION_BLOCKS:
        # After a restart, a conversation is only on disk, and its length is unknown.
        return max(scheduler.held_tokens, LONG_CONVERSATION_TOKENS)
    return scheduler.held_tokens


def add_session(
    report: HeadReport, state: HeadState, pacer: OffloadPacer, now: float
) -> HeadReport:
    """Add the requests, apart from those of the self-test, and the use of the KV cache."""
    scheduler = state.scheduler
    report = replace(report, held_tokens=_count_held_tokens(scheduler))
    if state.is_paused:
        return report
    num_tests = sum(request.is_self_test for request in state.requests.values())
    backlog_s = now - state.backlog_since
    pool = scheduler.kv_cache.pool
    # The self-test begins on an idle pipeline, so its requests are the first to run.
    num_running_tests = min(num_tests, scheduler.num_running)
    running = scheduler.num_running - num_running_tests
    waiting = max(0, scheduler.num_waiting - (num_tests - num_running_tests))
    has_backlog = scheduler.num_foreground_waiting > 0 and backlog_s >= 0
    is_overloaded = has_backlog and backlog_s >= OVERLOADED_S
    return replace(
        report,
        requests=RequestCounts(running, waiting, is_overloaded=is_overloaded),
        # A queue behind the self-test is no reason for a replica.
        queued=has_backlog and not num_tests,
        kv=KvUsage(pool.capacity, pool.num_free, pool.num_evictable),
        stalled=state.timings.is_stalled(now),
        offloading=pacer.is_pending,
        offload_paused=pacer.is_paused(scheduler, now),
    )
