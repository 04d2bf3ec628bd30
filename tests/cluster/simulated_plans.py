"""Plans in the simulator, decided as by a real leader but without trio and without models.

The plan is a toy, everything about its epoch is real."""

from collections.abc import Iterable
from typing import Protocol

import msgspec

from pxd.cluster.diverged_plans import (
    MERGE_TIMEOUT_S,
    can_merge,
    diverged_members,
    must_reissue,
    reachable_members,
)
from pxd.cluster.membership.member_list import Member, MemberEvent
from pxd.cluster.plan_acceptance import (
    Members,
    can_adopt_plan,
    find_peer_with_newer_plan,
    find_plan_error,
    may_push,
)
from pxd.cluster.plans import Epoch, ModelPlan, PipelinePlan, Plan, PlanStore, StagePlan
from pxd.cluster.plans import pipeline_id as id_of
from pxd.serving.cluster_state.plan_sync import PULL_RETRY_S, PULL_TIMEOUT_S
from pxd.serving.leader.loop import QUIET_S
from tests.support.specs import spec

STAGES = 8
"""Nodes that a toy plan has use for, so that it is of one size in clusters of any size."""
MERGE_POLL_S = 0.1
MERGE_CALL = 0
"""The `Pull.call` with which a leader asks for a diverged plan."""


class PlanMessage(msgspec.Struct, frozen=True):
    """What processes say to each other about plans."""


class Push(PlanMessage, frozen=True, tag=True):
    plan: Plan


class Pushed(PlanMessage, frozen=True, tag=True):
    held: Epoch | None


class Pull(PlanMessage, frozen=True, tag=True):
    call: int


class Pulled(PlanMessage, frozen=True, tag=True):
    call: int
    plan: Plan | None


class Host(Protocol):
    """The process that it all happens in."""

    name: str

    @property
    def leader_term(self) -> int: ...
    @property
    def members(self) -> Members: ...
    def send(self, peer: str, message: PlanMessage) -> None: ...
    def after(self, seconds: float, step: "Step", *args: object) -> None: ...
    def adopted(self, plan: Plan) -> None: ...


class Step(Protocol):
    def __call__(self, *args: object) -> None: ...


class SimulatedPlans:
    """One process's plan, and its part in making and spreading them."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._store = PlanStore()
        self._ahead: set[str] = set()
        self._unreachable = ""
        self._refused: Epoch | None = None
        self._behind = self._pulling = self._planning = False
        self._call = 0
        self._fetched: dict[Epoch, Plan] = {}

    @property
    def plan(self) -> Plan | None:
        return self._store.plan

    @property
    def epoch(self) -> Epoch | None:
        return self._store.epoch

    # As Leader does

    def inputs_changed(self) -> None:
        """Something that a plan follows from is different: plan once the burst is over."""
        if not self._planning:
            self._planning = True
            self._host.after(QUIET_S, self._replan)

    def _replan(self, waited_s: float = 0.0) -> None:
        host, current = self._host, self.plan
        if host.leader_term and waited_s < MERGE_TIMEOUT_S and not self._fetch_diverged():
            host.after(MERGE_POLL_S, self._replan, waited_s + MERGE_POLL_S)
            return
        plans = [plan for plan in (current, *self._fetched.values()) if plan]
        self._fetched = {}
        self._planning = False
        if not host.leader_term or (model := toy_model(plans, host.members)) is None:
            return
        again = current is not None and current.epoch.term == host.leader_term
        version = current.epoch.version + 1 if current is not None and again else 1
        epoch = Epoch(host.leader_term, host.name, version)
        if not current or current.models != (model,) or must_reissue(current, epoch, host.members):
            self._publish(Plan(epoch, (model,), members=reachable_members(host.members)))

    # As PlanSync does

    def _fetch_diverged(self) -> bool:
        """Ask for the diverged plans that are missing. Returns whether the leader may plan."""
        host = self._host
        holders = {epoch: peer for peer, epoch in diverged_members(self.plan, host.members).items()}
        for epoch in sorted(holders.keys() - self._fetched.keys()):
            host.send(holders[epoch], Pull(MERGE_CALL))
        return can_merge(holders, self._fetched, host.name, host.leader_term, host.members)

    def _publish(self, plan: Plan) -> None:
        if not self._offer(plan):
            return
        for peer, member in self._host.members.items():
            if member.state == "alive" and peer != self._host.name:
                self._host.send(peer, Push(plan))

    def receive(self, peer: str, message: PlanMessage) -> None:
        host = self._host
        match message:
            case Push(plan):
                if may_push(peer, plan, host.members):
                    self._consider(plan)
                host.send(peer, Pushed(self._store.epoch))
            case Pushed(held):
                if held is not None and self.epoch is not None and held > self.epoch:
                    self._look()
            case Pull(call):
                host.send(peer, Pulled(call, self.plan))
            case Pulled(call, plan) if call == MERGE_CALL:
                if plan is not None and self._planning:
                    self._fetched[plan.epoch] = plan
            case Pulled(call, plan):
                if self._pulling and call == self._call:
                    self._pulling = False
                    if plan is not None:
                        self._consider(plan)
                    self._next_pull()

    def follow(self, events: Iterable[MemberEvent]) -> None:
        """Does anybody hold a later plan? Looks only when somebody might, which is the same."""
        for event in events:
            plan = event.record.plan
            if plan is not None and (self.epoch is None or plan > self.epoch):
                self._ahead.add(event.record.id)
        if self._ahead and self._source() is not None:
            self._look()

    def _source(self) -> str | None:
        members = self._host.members
        ahead = {peer: members[peer] for peer in sorted(self._ahead) if peer in members}
        return find_peer_with_newer_plan(self.epoch, ahead, self._unreachable, self._refused)

    def _consider(self, plan: Plan) -> None:
        if find_plan_error(plan) or not can_adopt_plan(self._host.name, plan, self.epoch):
            self._refused = plan.epoch
        else:
            self._offer(plan)

    def _offer(self, plan: Plan) -> bool:
        if not self._store.update_if_newer(plan):
            return False
        members = self._host.members
        self._ahead = {
            peer
            for peer in self._ahead
            if peer in members
            and (held := members[peer].record.plan) is not None
            and held > plan.epoch
        }
        self._host.adopted(plan)
        return True

    def _look(self) -> None:
        self._behind = True
        self._next_pull()

    def _next_pull(self) -> None:
        if self._pulling or not self._behind:
            return
        self._behind = False
        source = self._source()
        if source is None:
            return
        self._pulling = True
        self._call += 1
        self._host.send(source, Pull(self._call))
        self._host.after(PULL_TIMEOUT_S, self._no_answer, self._call, source)

    def _no_answer(self, call: int, source: str) -> None:
        if self._pulling and call == self._call:
            self._unreachable = source
            self._host.after(PULL_RETRY_S, self._retry, call)

    def _retry(self, call: int) -> None:
        if self._pulling and call == self._call:
            self._pulling = False
            self._look()


def toy_model(plans: Iterable[Plan], members: Members) -> ModelPlan | None:
    """Keep the pipelines whose nodes are all there, and make another of the first free nodes."""
    free = {id_ for id_, member in members.items() if _takes_part(member)}
    pipelines = []
    for plan in sorted(plans, key=lambda plan: plan.epoch, reverse=True):
        for pipeline in plan.models[0].pipelines:
            if pipeline.nodes <= free:
                pipelines.append(pipeline)
                free -= pipeline.nodes
    num_wanted = max(0, STAGES - sum(len(pipeline.stages) for pipeline in pipelines))
    nodes = sorted(free, key=lambda id_: (members[id_].record.seniority, id_))[:num_wanted]
    if nodes:
        ends = [*range(1, len(nodes)), STAGES]
        stages = tuple(StagePlan(node, start, ends[start]) for start, node in enumerate(nodes))
        pipelines.append(PipelinePlan(id_of("toy", "", stages), stages))
    if not pipelines:
        return None
    return ModelPlan(name="toy", spec=spec(layers=STAGES), pipelines=tuple(pipelines))


def _takes_part(member: "Member") -> bool:
    return member.is_live and not member.record.is_leaving and member.record.seniority > 0
