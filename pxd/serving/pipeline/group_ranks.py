"""Runs the ranks of a group: links their executors, and links them again after a failure.

Each rank is a stage with a report of its own. When the others report `ready`, rank 0 asks them to
link, and is itself `ready` only while the link holds. Any daemon breaks the group by closing its
sockets, which ends the all-reduces of all ranks; before that, it tells rank 0 why. Only an executor
that dies or hangs counts against its node; the others keep their weights.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import ExitStack, closing
from typing import Annotated

import msgspec
import trio

from pxd.cluster.pipeline_status import stage_report
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.cluster.records import StageReport
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.worker_messages import Following, GroupEvent, JoinGroup
from pxd.executors.worker_process import WorkerExecutor
from pxd.p2p.group_link import LINK_ID_BYTES, OpenLink, new_link_id, open_link
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster import ChangeSignal
from pxd.serving.pipeline.group_offload import GroupOffload, OffloadReport
from pxd.serving.pipeline.link_watch import is_cut, start_probes
from pxd.serving.pipeline.stage import Stage
from pxd.serving.pipeline.stage_context import Assignment, StageContext
from pxd.wire import (
    MAX_REASON,
    DeviceIndex,
    Identifier,
    LinkSpec,
    NackCode,
    Reason,
    Step,
)

log = logging.getLogger("pxd.serving.stage")

CALL_TIMEOUT_S = 10.0
JOIN_TIMEOUT_S = {"tls": 120.0, "nccl": 120.0, "ring": 30.0, "jaccl": 30.0}
"""A backend's own collective may hang when it starts. SGLang captures its graphs meanwhile."""
LEAVE_TIMEOUT_S = 30.0
"""An executor notices a closed link at its next all-reduce."""
WATCH_EVERY_S = 0.5
SUSPECTED_POLLS = STOPPED_POLLS = 4
"""Most suspicions are refuted sooner, and a break costs the prefix cache. Polls are counted, so
that time in which this daemon did not run either does not count."""
TELL_TIMEOUT_S = 1.0
"""How long a rank tries to tell rank 0 why it breaks the group."""
RETRY_S = (0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
FAILED_AFTER_S = 15.0
"""A group has failed if it cannot be linked for so long, though all ranks have loaded."""
WAITING = "waiting for the other ranks of its group"

LinkId = Annotated[bytes, msgspec.Meta(min_length=LINK_ID_BYTES, max_length=LINK_ID_BYTES)]


class BreakCause(msgspec.Struct, frozen=True):
    """If an executor `has_failed`, a request may be the cause, as when one dies outside a group."""

    why: Reason
    has_failed: bool = False


class LinkRequest(msgspec.Struct, frozen=True):
    """Rank 0 asks the rank on `device` to open a link."""

    pipeline: Identifier
    device: DeviceIndex
    link_id: LinkId


class RankLeaves(msgspec.Struct, frozen=True):
    """Another rank is about to close a link. For rank 0 on `device`."""

    pipeline: Identifier
    device: DeviceIndex
    link_id: LinkId
    cause: BreakCause


class RankOffload(msgspec.Struct, frozen=True):
    """Another rank's report, for rank 0 on `device`."""

    device: DeviceIndex
    report: OffloadReport


LINK: Method[LinkRequest, None] = Method("group.link", LinkRequest, type(None), limit=512)
LEAVE: Method[RankLeaves, None] = Method("group.leave", RankLeaves, type(None), limit=16384)
OFFLOAD: Method[RankOffload, None] = Method("group.offload", RankOffload, type(None))


def serve_group_calls(network: Network, stages: Mapping[tuple[str, int], Stage]) -> None:
    """`stages` are this node's at any time, by pipeline and device."""

    async def link(peer: str, request: LinkRequest) -> None:
        stage = stages.get((request.pipeline, request.device))
        if not isinstance(stage, OtherRank) or peer != stage.group.node:
            raise CallFailed("unknown-pipeline", "it has no rank of that group")
        stage.invite(request.link_id)

    async def leave(peer: str, request: RankLeaves) -> None:
        stage = stages.get((request.pipeline, request.device))
        if isinstance(stage, FirstRank):
            stage.rank_leaves(peer, request.link_id, request.cause)

    async def offload(peer: str, request: RankOffload) -> None:
        stage = stages.get((request.report.pipeline, request.device))
        if isinstance(stage, FirstRank):
            await stage.take_offload(peer, request.report)

    network.serve(LINK, link)
    network.serve(LEAVE, leave)
    network.serve(OFFLOAD, offload)


class _Rank(Stage, ABC):
    """What all ranks do beside the steps, while their supervisor has an executor."""

    def __init__(self, host: StageContext, assignment: Assignment) -> None:
        self._rank = assignment.shard.rank if assignment.shard else 0
        self._is_native = assignment.stage.collective != "tls"
        """Whether all-reduces use the backend's own collective. It starts once in a process, and
        may spin for ever on a rank that is gone."""
        self._link: tuple[bytes, trio.CancelScope] | None = None
        """The id of the link that is open or being opened, and what closes it."""
        self._cause = BreakCause("it has not been linked yet")
        """Why the latest link ended."""
        self._invited = ChangeSignal()
        self._has_joined = False
        """Whether the executor has got the latest link."""
        super().__init__(host, assignment)

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        self._break("the plan changed")
        super().bind(model, pipeline)

    @property
    def group(self) -> StagePlan:
        """The stage with all its ranks."""
        return self.assignment.pipeline.stages[self.assignment.index]

    def start(self, nursery: trio.Nursery, executor: WorkerExecutor) -> None:
        super().start(nursery, executor)
        executor.on_group_event = self._take_event
        nursery.start_soon(self._keep_linked, executor)
        nursery.start_soon(self._watch_executor, executor)

    @abstractmethod
    async def _keep_linked(self, executor: WorkerExecutor) -> None: ...

    @abstractmethod
    async def _before_link(self, link_id: bytes) -> None:
        """Raises `NetworkError`."""

    @abstractmethod
    def _linked(self) -> None: ...

    @abstractmethod
    async def _before_close(self, link_id: bytes, /) -> None: ...

    def _break(self, why: str, *, has_failed: bool = False) -> None:
        if (link := self._link) is not None:
            self._link, self._cause = None, BreakCause(why[: MAX_REASON // 2], has_failed)
            link[1].cancel()

    def _take_event(self, event: GroupEvent) -> None:
        if isinstance(event, Following):
            self._host.cluster.frame_arrived()
            self.supervisor.step_begins(has_tokens=True)
            return
        if event.own_failure is not None:
            self.supervisor.step_failed(event.own_failure, event.reason)
        self._break(event.reason, has_failed=event.own_failure is not None)

    def _name_of(self, rank: int) -> str:
        return self._host.cluster.name_of(self.group.ranks[rank].node)

    async def _run_link(self, executor: WorkerExecutor, link_id: bytes) -> str:
        """Open a link and keep it until the group breaks. Returns why it did."""
        self._has_joined = False
        with ExitStack() as links:
            try:
                async with trio.open_nursery() as nursery:
                    self._link = link_id, nursery.cancel_scope
                    nursery.start_soon(self._watch_members)
                    try:
                        link = links.enter_context(closing(await self._open_link(link_id)))
                        nursery.start_soon(self._watch_sockets, link)
                        await self._join(executor, link)
                    except (NetworkError, ExecutorError, ExecutorDied) as error:
                        self._break(str(error))
            finally:
                if self._link is not None:  # The stage no longer serves.
                    has_failed = executor.has_ended or bool(self.supervisor.fault)
                    why = "its engine died" if executor.has_ended else "its stage was stopped"
                    self._link, self._cause = None, BreakCause(why, has_failed)
                await self._before_close(link_id)
        return self._cause.why

    async def _open_link(self, link_id: bytes) -> OpenLink:
        await self._before_link(link_id)
        nodes, ring = (
            [rank.node for rank in self.group.ranks],
            self.assignment.stage.collective == "ring",
        )
        names = [self._host.cluster.name_of(node) for node in nodes]
        return await open_link(
            self._host.network, link_id, nodes, self._rank, ring=ring, names=names
        )

    async def _join(self, executor: WorkerExecutor, link: OpenLink) -> None:
        self._check_path(link.spec)
        self._has_joined = True
        limit = JOIN_TIMEOUT_S[self.assignment.stage.collective]
        with trio.move_on_after(limit) as scope:
            await executor.join_group(
                JoinGroup(link.spec, self.assignment.stage.collective), link.sockets
            )
        if scope.cancelled_caught:
            self._break(f"its engine did not join within {limit:g} s")
        if self._link is not None:
            self._linked()

    def _check_path(self, link: LinkSpec) -> None:
        """Raises `NetworkError`. The path may have changed since the plan was made, as when a cable
        is pulled; and only this node knows which links its owner trusts."""
        for peer in (*link.peers, *link.ring):
            if peer.here.wireless or peer.there.wireless:
                raise NetworkError(f"the link to {peer.name} is Wi-Fi; connect them with a cable")
            if self._is_native and not peer.here.host:
                raise NetworkError(
                    f"{self.assignment.stage.collective} needs a trusted link to {peer.name}"
                )

    async def _leave(self, executor: WorkerExecutor) -> None:
        """After `_run_link`, see to it that the executor no longer waits for the others."""
        if not self._has_joined:
            return
        if not self._is_native:
            try:
                with trio.fail_after(LEAVE_TIMEOUT_S):
                    await executor.leave_group()
                return
            except (ExecutorError, trio.TooSlowError):
                executor.kill_as_hung("it did not leave its group when that broke")
            except ExecutorDied:
                pass  # The supervisor notices it too.
        elif not executor.has_ended:
            self.supervisor.reload(f"because its group broke: {self._cause.why}")
        await trio.sleep_forever()

    async def _watch_sockets(self, link: OpenLink) -> None:
        for connection in link.sockets:
            start_probes(connection)
        while True:
            await trio.sleep(WATCH_EVERY_S)
            for peer, each in zip((*link.spec.peers, *link.spec.ring), link.sockets, strict=True):
                if is_cut(each):
                    self._break(f"lost the link to {peer.name}")

    async def _watch_members(self) -> None:
        cluster, suspected = self._host.cluster, 0
        others = {rank.node for rank in self.group.ranks} - {self.assignment.stage.node}
        while True:
            await trio.sleep(WATCH_EVERY_S)
            members = {node: cluster.members.get(node) for node in sorted(others)}
            silent = {
                node: not (member and member.live)
                for node, member in members.items()
                if member is None or member.state != "alive"
            }
            suspected = suspected + 1 if silent else 0
            if any(silent.values()) or suspected >= SUSPECTED_POLLS:
                self._break(f"{', '.join(map(cluster.name_of, silent))} is not responding")
            elif not silent and not self._others_are_ready():
                self._break("another rank is no longer ready")

    def _others_are_ready(self) -> bool:
        """As far as this rank has to know."""
        return True

    async def _watch_executor(self, executor: WorkerExecutor) -> None:
        stopped = 0
        while True:
            await trio.sleep(WATCH_EVERY_S)
            stopped = stopped + 1 if executor.is_stopped else 0
            if stopped >= STOPPED_POLLS:
                executor.kill_as_hung("it was suspended while its group needed it")
            elif executor.is_overdue:
                # If it only waits for another rank, it replies now, and is not killed.
                self._break("a step took far too long", has_failed=True)


class FirstRank(_Rank):
    """Rank 0, which is all that the head and the other stages see of a group."""

    _is_linked = _was_linked = False

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        self._is_linked = False
        if self.supervisor.executor is not None:
            self._report_loaded()
        super().bind(model, pipeline)
        self._offload = GroupOffload(len(self.group.ranks))

    def _report_loaded(self) -> None:
        self._is_linked = False
        if self.reporter.report.state != "restarting":
            self.reporter.set(state="loading", reason=WAITING)

    async def _keep_linked(self, executor: WorkerExecutor) -> None:
        failures, failing_since = 0, 0.0
        while True:
            if await self._wait_for_others():
                failures = 0
            failing_since = failing_since if failures else trio.current_time()
            pipeline, self._has_joined, self._was_linked = self.assignment.pipeline, False, False
            why = self._mismatch() or await self._run_link(executor, new_link_id())
            if self._was_linked or self.assignment.pipeline is not pipeline:
                failures = 0
                if (
                    self._latest is not None
                    and self._latest.pipeline == self.assignment.pipeline.id
                ):
                    # A head on another node may miss the report, and count on KV that is gone.
                    await self._nack(self._latest, "session-closed", why)
            else:
                failures += 1
                log.warning("the group of %s cannot be linked: %s", self.assignment, why)
                if self._has_joined and self._is_native:
                    # All ranks load again, so only this tells the leader to plan TLS.
                    self.reporter.set(breaks=self.reporter.report.breaks + 1)
                if trio.current_time() >= failing_since + FAILED_AFTER_S:
                    reason = f"its group cannot be linked: {why}"
                    self.reporter.set(state="failed", reason=reason[:MAX_REASON])
            await self._leave(executor)
            await trio.sleep(RETRY_S[min(failures, len(RETRY_S) - 1)])

    def _other_reports(self) -> list[StageReport | None]:
        """None for a rank whose node does not answer."""
        members = self._host.cluster.members
        return [
            stage_report(member.record, self.assignment.pipeline.id, rank.device)
            if (member := members.get(rank.node)) and member.state == "alive"
            else None
            for rank in self.group.other_ranks
        ]

    def _others_are_ready(self) -> bool:
        return all(report and report.state == "ready" for report in self._other_reports())

    async def _wait_for_others(self) -> bool:
        """Wait until they have loaded. Returns whether they had not."""
        waited = False
        while not self._others_are_ready():
            waited = True
            await self._host.cluster.changed.event.wait()
        return waited

    def _mismatch(self) -> str:
        """Other kinds of executors cut a layer differently, so their sums would be wrong."""
        executor = self.reporter.report.executor
        for rank, report in enumerate(self._other_reports(), 1):
            if report is not None and report.executor != executor:
                return f"{self._name_of(rank)} runs {report.executor}, not {executor}"
        return ""

    async def _before_link(self, link_id: bytes) -> None:
        for number, rank in enumerate(self.group.other_ranks, 1):
            request = LinkRequest(self.assignment.pipeline.id, rank.device, link_id)
            try:
                await self._host.network.call(rank.node, LINK, request, timeout=CALL_TIMEOUT_S)
            except NetworkError as error:
                raise NetworkError(f"{self._name_of(number)}: {error}") from error

    def _linked(self) -> None:
        log.info("the group of %s is linked", self.assignment)
        self._is_linked = self._was_linked = True
        self._offload = GroupOffload(len(self.group.ranks))
        self.reporter.set(state="ready", reason="")

    def rank_leaves(self, peer: str, link_id: bytes, cause: BreakCause) -> None:
        """Only the ranks know `link_id`."""
        if self._link is not None and self._link[0] == link_id:
            why = f"{self._host.cluster.name_of(peer)}: {cause.why}"
            self._break(why, has_failed=cause.has_failed)

    def _break(self, why: str, *, has_failed: bool = False) -> None:
        super()._break(why, has_failed=has_failed)
        if self._is_linked:
            self._is_linked = False
            log.warning("the group of %s broke: %s", self.assignment, why)
            self.reporter.set(
                state="restarting" if has_failed else "relinking",
                reason=f"its group broke: {self._cause.why}",
                breaks=self.reporter.report.breaks + 1,
            )

    async def _before_close(self, _link_id: bytes, /) -> None:
        self._is_linked = False

    async def _nack(
        self, step: Step, code: NackCode, reason: str, requests: tuple[int, ...] = ()
    ) -> None:
        if code == "session-closed":  # The executor does not know why.
            code = "executor-died" if self._cause.has_failed else code
            reason = f"its group broke: {self._cause.why}"
        await super()._nack(step, code, reason, requests)

    async def _report_offload(self, executor: WorkerExecutor) -> None:
        async for report in executor.offload:
            located = msgspec.structs.replace(report, device=self.assignment.stage.device)
            await self.take_offload(self.assignment.stage.node, located)

    async def take_offload(self, peer: str, report: OffloadReport) -> None:
        """Take a report from the rank on `peer` and the report's device."""
        ranks = [(rank.node, rank.device) for rank in self.group.ranks]
        if (peer, report.device) in ranks and (
            joined := self._offload.add(ranks.index((peer, report.device)), report)
        ):
            await self._send_to_head(
                msgspec.structs.replace(joined, device=self.assignment.stage.device)
            )


class OtherRank(_Rank):
    """A rank whose executor gets its steps from rank 0. It is `ready` once it has loaded."""

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        self._invitation: bytes | None = None
        super().bind(model, pipeline)

    def invite(self, link_id: bytes) -> None:
        """Have it open a link, in place of any other. Raises `CallFailed`."""
        if self.supervisor.executor is None:
            raise CallFailed("not-ready", "its engine has not loaded yet")
        self._break("rank 0 is reconnecting")
        self._invitation = link_id
        self._invited.notify()

    async def _keep_linked(self, executor: WorkerExecutor) -> None:
        while True:
            while self._invitation is None:
                await self._invited.event.wait()
            link_id, self._invitation = self._invitation, None
            why = await self._run_link(executor, link_id)
            log.info("stage %s has left its group: %s", self.assignment, why)
            await self._leave(executor)

    async def _before_link(self, link_id: bytes) -> None:
        """Rank 0 has asked all ranks."""

    def _linked(self) -> None:
        log.info("stage %s is rank %d of its group", self.assignment, self._rank)

    async def _before_close(self, link_id: bytes) -> None:
        request = RankLeaves(self.assignment.pipeline.id, self.group.device, link_id, self._cause)
        with trio.move_on_after(TELL_TIMEOUT_S, shield=True):
            try:
                await self._host.network.call(
                    self.group.node, LEAVE, request, timeout=TELL_TIMEOUT_S
                )
            except NetworkError as error:
                log.debug("rank 0 does not learn why its group breaks: %s", error)

    async def _report_offload(self, executor: WorkerExecutor) -> None:
        async for report in executor.offload:
            located = msgspec.structs.replace(report, device=self.assignment.stage.device)
            request = RankOffload(self.group.device, located)
            try:
                await self._host.network.call(
                    self.group.node, OFFLOAD, request, timeout=CALL_TIMEOUT_S
                )
            except NetworkError as error:
                # The head would wait for it.
                self._break(f"cannot reach {self._name_of(0)}: {error}")
