"""Runs the ranks of a tensor-parallel group: links their executors, and relinks after a failure.

Each rank is a `Stage` with its own executor and report. A *link* is the set of sockets between the
ranks, which the daemons open and pass to their executors. Each link has a new id. Its lifecycle:

1. Rank 0 (`FirstRank`) waits until the others (`OtherRank`) report `ready`, and invites them.
2. Each rank opens its sockets and has its executor join (`_run_link`). Rank 0 reports `ready`.
3. Each rank watches its sockets, executor and peers, and calls `_break_link` on a failure.
4. The breaking rank tells rank 0 why, and closes its sockets. This ends all ranks' all-reduces.
5. Each executor leaves the group (`_leave_group`), and rank 0 starts over.

Invariants:

- Rank 0 is `ready` only while the link holds. The rest of the pipeline sees no other rank.
- A rank has at most one link. The first `_break_link` records the cause; later calls do nothing.
- Only an executor that dies or hangs counts against its node. The others keep their weights,
  unless they use the backend's own collective, which needs a new process.

A *rank* holds a shard of every layer of the stage. The *collective* implements the all-reduce:
"tls" is pxd's own, over the link's sockets, and the others are native to a backend.

`tests/serving/pipeline/test_group_ranks.py` breaks groups of real worker processes.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import ExitStack
from typing import NamedTuple

import msgspec
import trio

from pxd.cluster.pipeline_status import stage_report
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.cluster.records import StageReport
from pxd.executors.client.worker_process import WorkerExecutor
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.worker.messages import Following, GroupEvent, JoinGroup
from pxd.p2p.group_link import OpenLink, new_link_id, open_link
from pxd.p2p.network import CallFailed, Network, NetworkError
from pxd.serving.cluster_state.view import ChangeSignal
from pxd.serving.pipeline.group_messages import (
    LEAVE,
    LINK,
    OFFLOAD,
    BreakCause,
    LinkRequest,
    RankLeaves,
    RankOffload,
)
from pxd.serving.pipeline.group_offload import OffloadReport, OffloadReportMerger
from pxd.serving.pipeline.link_watch import enable_keepalive_probes, is_connection_broken
from pxd.serving.pipeline.stage import Stage
from pxd.serving.pipeline.stage_context import Assignment, StageContext
from pxd.wire import (
    MAX_REASON,
    LinkSpec,
    Nack,
    ToHead,
)

log = logging.getLogger(__name__)

CALL_TIMEOUT_S = 10.0
JOIN_TIMEOUT_S = {"tls": 120.0, "nccl": 120.0, "ring": 30.0, "jaccl": 30.0}
"""A backend's own collective may hang when it starts. SGLang captures its graphs meanwhile."""
LEAVE_TIMEOUT_S = 30.0
"""An executor notices a closed link at its next all-reduce."""
POLL_INTERVAL_S = 0.5
MAX_SUSPECTED_POLLS = 4
MAX_SUSPENDED_POLLS = 4
"""For how many polls a node may be suspected, or the executor suspended. Most suspicions are
refuted sooner, and a break costs the prefix cache. Counting polls instead of seconds leaves out the
time in which this daemon was suspended too."""
NOTIFY_TIMEOUT_S = 1.0
"""How long a rank tries to tell rank 0 why it breaks the group."""
RETRY_S = (0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
FAILED_AFTER_S = 15.0
"""A group counts as failed if all ranks have loaded, but linking fails for this long."""
WAITING_REASON = "waiting for the other ranks of its group"


def serve_group_calls(network: Network, stages: Mapping[tuple[str, int], Stage]) -> None:
    """Serve the RPCs between ranks. `stages` is a live view, by pipeline id and device."""

    async def link(peer: str, request: LinkRequest) -> None:
        stage = stages.get((request.pipeline, request.device))
        if not isinstance(stage, OtherRank) or peer != stage.group.node:
            raise CallFailed("unknown-pipeline", "it has no rank of that group")
        stage.invite(request.link_id)

    async def leave(peer: str, request: RankLeaves) -> None:
        stage = stages.get((request.pipeline, request.device))
        if isinstance(stage, FirstRank):
            stage.on_rank_leaving(peer, request.link_id, request.cause)

    async def offload(peer: str, request: RankOffload) -> None:
        stage = stages.get((request.report.pipeline, request.device))
        if isinstance(stage, FirstRank):
            await stage.on_offload_report(peer, request.report)

    network.serve(LINK, link)
    network.serve(LEAVE, leave)
    network.serve(OFFLOAD, offload)


class _Link(NamedTuple):
    id: bytes
    scope: trio.CancelScope
    """Cancelling this scope closes the link."""


class _Rank(Stage, ABC):
    """Opens, watches and closes the links of one rank, while its executor is loaded."""

    def __init__(self, host: StageContext, assignment: Assignment) -> None:
        self._rank = assignment.shard.rank if assignment.shard else 0
        self._has_native_collective = assignment.stage.collective != "tls"
        """Whether all-reduces use the backend's own collective, such as NCCL. That starts only once
        per process, and may spin forever on a rank that is gone."""
        self._link: _Link | None = None
        """The link that is open or being opened."""
        self._break_cause = BreakCause("it has not been linked yet")
        """Why the latest link ended."""
        self._invited = ChangeSignal()
        """Wakes an `OtherRank` when rank 0 has invited it."""
        self._has_joined = False
        """Whether the latest link was passed to the executor, which then has to leave it."""
        super().__init__(host, assignment)  # Last, because it calls `bind`.

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        self._break_link("the plan changed")
        super().bind(model, pipeline)

    @property
    def group(self) -> StagePlan:
        """The stage with all its ranks."""
        return self.assignment.pipeline.stages[self.assignment.index]

    def start(self, nursery: trio.Nursery, executor: WorkerExecutor) -> None:
        super().start(nursery, executor)
        executor.on_group_event = self._on_group_event
        nursery.start_soon(self._keep_linked, executor)
        nursery.start_soon(self._watch_executor, executor)

    @abstractmethod
    async def _keep_linked(self, executor: WorkerExecutor) -> None:
        """Run one link after another, until cancelled."""

    @abstractmethod
    async def _before_link(self, link_id: bytes) -> None:
        """Called before the sockets are opened. Raise `NetworkError` to give up on this link."""

    @abstractmethod
    def _after_link(self) -> None:
        """Called once the executor has joined the group."""

    @abstractmethod
    async def _before_close(self, link_id: bytes, /) -> None:
        """Called when a link has ended, before its sockets close. The task may be cancelled."""

    def _break_link(self, why: str, *, has_failed: bool = False) -> None:
        """End the current link, if there is one, so that `_run_link` returns."""
        link = self._link
        if link is not None:
            self._link = None
            # Leave space for the prefixes that are added as the reason is passed on.
            self._break_cause = BreakCause(why[: MAX_REASON // 2], has_failed)
            link.scope.cancel()

    def _on_group_event(self, event: GroupEvent) -> None:
        """Handle the executor's message that it runs rank 0's steps, or has left the group."""
        if isinstance(event, Following):
            # These steps bypass this daemon, which would otherwise consider the stage idle.
            self._host.cluster.mark_busy()
            self.supervisor.on_step_starting(has_tokens=True)
            return
        if event.own_failure is not None:
            self.supervisor.on_step_failed(event.own_failure)
        self._break_link(event.reason, has_failed=event.own_failure is not None)

    def _get_rank_name(self, rank: int) -> str:
        return self._host.cluster.name_of(self.group.ranks[rank].node)

    async def _run_link(self, executor: WorkerExecutor, link_id: bytes) -> str:
        """Open a link, keep it until the group breaks, and return the reason for the break."""
        self._has_joined = False
        with ExitStack() as exit_stack:
            try:
                # The watchers never return, so this block lasts until it is cancelled.
                async with trio.open_nursery() as nursery:
                    self._link = _Link(link_id, nursery.cancel_scope)
                    nursery.start_soon(self._watch_members)
                    try:
                        link = await self._open_link(link_id)
                        exit_stack.callback(link.close)
                        nursery.start_soon(self._watch_sockets, link)
                        await self._join_group(executor, link)
                    except (NetworkError, ExecutorError, ExecutorDied) as error:
                        self._break_link(str(error))
            finally:
                if self._link is not None:
                    # Nobody has called `_break_link`: the supervisor has stopped serving.
                    has_failed = executor.has_ended or bool(self.supervisor.health_check_error)
                    why = "its engine died" if executor.has_ended else "its stage was stopped"
                    self._link = None
                    self._break_cause = BreakCause(why, has_failed)
                await self._before_close(link_id)
        return self._break_cause.why

    async def _open_link(self, link_id: bytes) -> OpenLink:
        await self._before_link(link_id)
        nodes = [rank.node for rank in self.group.ranks]
        ring = self.assignment.stage.collective == "ring"
        names = [self._host.cluster.name_of(node) for node in nodes]
        return await open_link(
            self._host.network, link_id, nodes, self._rank, ring=ring, names=names
        )

    async def _join_group(self, executor: WorkerExecutor, link: OpenLink) -> None:
        """Pass the link's sockets to the executor, and wait until it has joined the group."""
        self._check_path(link.spec)
        # Set before the call: an executor that fails halfway must leave the group too.
        self._has_joined = True
        collective = self.assignment.stage.collective
        timeout_s = JOIN_TIMEOUT_S[collective]
        with trio.move_on_after(timeout_s) as scope:
            await executor.join_group(JoinGroup(link.spec, collective), link.sockets)
        if scope.cancelled_caught:
            self._break_link(f"its engine did not join within {timeout_s:g} s")
        is_unbroken = self._link is not None
        if is_unbroken:
            self._after_link()

    def _check_path(self, link: LinkSpec) -> None:
        """Raise `NetworkError` for Wi-Fi, and for a native collective on an untrusted link.

        The path may have changed since the plan was made, as when a cable is pulled. And only this
        node knows which links its owner trusts.
        """
        for peer in (*link.peers, *link.ring):
            if peer.here.wireless or peer.there.wireless:
                raise NetworkError(f"the link to {peer.name} is Wi-Fi; connect them with a cable")
            is_trusted = bool(peer.here.host)  # Only a trusted link carries the IP address.
            if self._has_native_collective and not is_trusted:
                raise NetworkError(
                    f"{self.assignment.stage.collective} needs a trusted link to {peer.name}"
                )

    async def _leave_group(self, executor: WorkerExecutor) -> None:
        """After `_run_link`, make sure that the executor no longer waits for the other ranks.

        This returns only if the executor can join another link. Otherwise it waits to be
        cancelled by the supervisor, which replaces the process.
        """
        if not self._has_joined:
            return
        if not self._has_native_collective:
            try:
                with trio.fail_after(LEAVE_TIMEOUT_S):
                    await executor.leave_group()
                return
            except (ExecutorError, trio.TooSlowError):
                executor.kill_as_hung("it did not leave its group when that broke")
            except ExecutorDied:
                pass  # The supervisor notices it too.
        elif not executor.has_ended:
            self.supervisor.reload(f"because its group broke: {self._break_cause.why}")
        await trio.sleep_forever()

    async def _watch_sockets(self, link: OpenLink) -> None:
        """Break the group if a connection to another rank is cut."""
        for connection in link.sockets:
            enable_keepalive_probes(connection)
        peers = (*link.spec.peers, *link.spec.ring)
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            for peer, connection in zip(peers, link.sockets, strict=True):
                if is_connection_broken(connection):
                    self._break_link(f"lost the link to {peer.name}")

    async def _watch_members(self) -> None:
        """Break the group if another rank is gone, stays suspected, or is no longer ready."""
        cluster = self._host.cluster
        suspected_polls = 0
        others = {rank.node for rank in self.group.ranks} - {self.assignment.stage.node}
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            members = {node: cluster.members.get(node) for node in sorted(others)}
            unresponsive = {
                node: member
                for node, member in members.items()
                if member is None or member.state != "alive"
            }
            any_gone = any(member is None or not member.is_live for member in unresponsive.values())
            suspected_polls = suspected_polls + 1 if unresponsive else 0
            if any_gone or suspected_polls >= MAX_SUSPECTED_POLLS:
                self._break_link(
                    f"{', '.join(map(cluster.name_of, unresponsive))} is not responding"
                )
            elif not unresponsive and not self._others_are_ready():
                self._break_link("another rank is no longer ready")

    def _others_are_ready(self) -> bool:
        """Whether the other ranks report `ready`. Only rank 0 checks that."""
        return True

    async def _watch_executor(self, executor: WorkerExecutor) -> None:
        """Kill the executor if it stays suspended, and break the group if a step is overdue."""
        stopped_polls = 0
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            stopped_polls = stopped_polls + 1 if executor.is_stopped else 0
            if stopped_polls >= MAX_SUSPENDED_POLLS:
                executor.kill_as_hung("it was suspended while its group needed it")
            elif executor.is_overdue:
                # An executor that only waits for another rank then replies, and is not killed.
                self._break_link("a step took far too long", has_failed=True)


class FirstRank(_Rank):
    """Rank 0, which is all that the head and the other stages see of a group."""

    _is_linked = False
    """Whether the group is linked now."""
    _was_linked = False
    """Whether the latest try to link succeeded, even if that link has broken since."""

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        self._is_linked = False
        if self.supervisor.executor is not None:
            self._report_loaded()
        super().bind(model, pipeline)
        self._offload_merger = OffloadReportMerger(len(self.group.ranks))

    def _report_loaded(self) -> None:
        """Report that rank 0 waits for its group. It becomes `ready` only in `_after_link`."""
        self._is_linked = False
        if self.reporter.report.state != "restarting":
            self.reporter.update(state="loading", reason=WAITING_REASON)

    async def _keep_linked(self, executor: WorkerExecutor) -> None:
        """Link the group again after each break. Only links that never came up add backoff."""
        num_failures = 0
        failing_since = 0.0
        while True:
            had_to_wait = await self._wait_for_others()
            if had_to_wait:
                num_failures = 0
            if not num_failures:
                failing_since = trio.current_time()

            pipeline = self.assignment.pipeline
            self._has_joined = False
            self._was_linked = False
            why = self._find_executor_mismatch()
            if why is None:
                why = await self._run_link(executor, new_link_id())

            plan_changed = self.assignment.pipeline is not pipeline
            if self._was_linked or plan_changed:
                num_failures = 0
                await self._end_session("session-closed", why)
            else:
                num_failures += 1
                self._report_link_failure(why, failing_since)
            await self._leave_group(executor)
            await trio.sleep(RETRY_S[min(num_failures, len(RETRY_S) - 1)])

    def _report_link_failure(self, why: str, failing_since: float) -> None:
        """Report a link that never came up. After `FAILED_AFTER_S`, the stage counts as failed."""
        log.warning("the group of %s cannot be linked: %s", self.assignment, why)
        if self._has_joined and self._has_native_collective:
            # All ranks now reload, so only this count tells the leader to plan TLS instead.
            self.reporter.update(breaks=self.reporter.report.breaks + 1)
        if trio.current_time() >= failing_since + FAILED_AFTER_S:
            reason = f"its group cannot be linked: {why}"
            self.reporter.update(state="failed", reason=reason[:MAX_REASON])

    def _get_other_rank_reports(self) -> list[StageReport | None]:
        """Return the reports from rank 1 on; None where there is none, or the node is silent."""
        members = self._host.cluster.members
        pipeline_id = self.assignment.pipeline.id
        reports: list[StageReport | None] = []
        for rank in self.group.other_ranks:
            member = members.get(rank.node)
            if member and member.state == "alive":
                reports.append(stage_report(member.record, pipeline_id, rank.device))
            else:
                reports.append(None)
        return reports

    def _others_are_ready(self) -> bool:
        return all(report and report.state == "ready" for report in self._get_other_rank_reports())

    async def _wait_for_others(self) -> bool:
        """Wait until the other ranks have loaded. Return whether that took any waiting."""
        waited = False
        while not self._others_are_ready():
            waited = True
            await self._host.cluster.changed.event.wait()
        return waited

    def _find_executor_mismatch(self) -> str | None:
        """Return an error message if a rank runs another kind of executor.

        Each kind shards a layer differently, so the all-reduces would give wrong sums.
        """
        executor = self.reporter.report.executor
        for rank, report in enumerate(self._get_other_rank_reports(), 1):
            if report is not None and report.executor != executor:
                return f"{self._get_rank_name(rank)} runs {report.executor}, not {executor}"
        return None

    async def _before_link(self, link_id: bytes) -> None:
        """Invite the other ranks to open the link."""
        for number, rank in enumerate(self.group.other_ranks, 1):
            request = LinkRequest(self.assignment.pipeline.id, rank.device, link_id)
            try:
                await self._host.network.call(rank.node, LINK, request, timeout=CALL_TIMEOUT_S)
            except NetworkError as error:
                raise NetworkError(f"{self._get_rank_name(number)}: {error}") from error

    def _after_link(self) -> None:
        log.info("the group of %s is linked", self.assignment)
        self._is_linked = True
        self._was_linked = True
        self._offload_merger = OffloadReportMerger(len(self.group.ranks))
        self.reporter.update(state="ready", reason="")

    def on_rank_leaving(self, peer: str, link_id: bytes, cause: BreakCause) -> None:
        """Break the group for another rank's `cause`. Knowing `link_id` proves `peer` is a rank."""
        if self._link is not None and self._link.id == link_id:
            why = f"{self._host.cluster.name_of(peer)}: {cause.why}"
            self._break_link(why, has_failed=cause.has_failed)

    def _break_link(self, why: str, *, has_failed: bool = False) -> None:
        super()._break_link(why, has_failed=has_failed)
        if self._is_linked:
            self._is_linked = False
            log.warning("the group of %s broke: %s", self.assignment, why)
            self.reporter.update(
                state="restarting" if has_failed else "relinking",
                reason=f"its group broke: {self._break_cause.why}",
                breaks=self.reporter.report.breaks + 1,
            )

    async def _before_close(self, _link_id: bytes, /) -> None:
        self._is_linked = False

    async def _send_to_head(self, frame: ToHead) -> None:
        if isinstance(frame, Nack) and frame.code == "session-closed":
            # The executor knows only that the link closed. Tell the head why.
            code = "executor-died" if self._break_cause.has_failed else frame.code
            reason = f"its group broke: {self._break_cause.why}"
            frame = msgspec.structs.replace(frame, code=code, reason=reason)
        await super()._send_to_head(frame)

    async def _report_offload(self, executor: WorkerExecutor) -> None:
        async for report in executor.offload:
            device_report = msgspec.structs.replace(report, device=self.assignment.stage.device)
            await self.on_offload_report(self.assignment.stage.node, device_report)

    async def on_offload_report(self, peer: str, report: OffloadReport) -> None:
        """Merge a rank's report, and send the result to the head once all ranks have reported."""
        ranks = [(rank.node, rank.device) for rank in self.group.ranks]
        sender = peer, report.device
        if sender not in ranks:
            return
        merged = self._offload_merger.add(ranks.index(sender), report)
        if merged is not None:
            await self._send_offload_report(merged)


class OtherRank(_Rank):
    """A rank whose executor gets its steps from rank 0. It is `ready` once it has loaded."""

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        self._pending_link_id: bytes | None = None
        """The id of the link that rank 0 has asked for, until this rank opens it."""
        super().bind(model, pipeline)

    def invite(self, link_id: bytes) -> None:
        """Replace any current link with a new one. Raises `CallFailed` if not loaded yet."""
        if self.supervisor.executor is None:
            raise CallFailed("not-ready", "its engine has not loaded yet")
        self._break_link("rank 0 is reconnecting")
        self._pending_link_id = link_id
        self._invited.notify()

    async def _keep_linked(self, executor: WorkerExecutor) -> None:
        while True:
            while self._pending_link_id is None:
                await self._invited.event.wait()
            link_id = self._pending_link_id
            self._pending_link_id = None
            why = await self._run_link(executor, link_id)
            log.info("stage %s has left its group: %s", self.assignment, why)
            await self._leave_group(executor)

    async def _before_link(self, link_id: bytes) -> None:
        """Do nothing: rank 0 invites all ranks."""

    def _after_link(self) -> None:
        log.info("stage %s is rank %d of its group", self.assignment, self._rank)

    async def _before_close(self, link_id: bytes) -> None:
        """Tell rank 0 why the link ends. Otherwise it would see only a closed socket."""
        request = RankLeaves(
            self.assignment.pipeline.id, self.group.device, link_id, self._break_cause
        )
        with trio.move_on_after(NOTIFY_TIMEOUT_S, shield=True):
            try:
                await self._host.network.call(
                    self.group.node, LEAVE, request, timeout=NOTIFY_TIMEOUT_S
                )
            except NetworkError as error:
                log.debug("rank 0 does not learn why its group breaks: %s", error)

    async def _report_offload(self, executor: WorkerExecutor) -> None:
        async for report in executor.offload:
            device_report = msgspec.structs.replace(report, device=self.assignment.stage.device)
            request = RankOffload(self.group.device, device_report)
            try:
                await self._host.network.call(
                    self.group.node, OFFLOAD, request, timeout=CALL_TIMEOUT_S
                )
            except NetworkError as error:
                # The head would keep waiting for the lost report.
                self._break_link(f"cannot reach {self._get_rank_name(0)}: {error}")
