"""A cluster to which things happen, with the real planner and status code in virtual time.

`History` also keeps what is true in plain fields of its own, which no code of pxd writes.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import trio

from pxd.api_types.status import ClusterStatus
from pxd.cluster.membership.member_list import DROP_AFTER_S
from pxd.cluster.plans import Plan, spares_as_pipelines
from pxd.cluster.records import Device, ModelDemand, NodeRecord, StageReport
from pxd.executors.protocol import ModelDescription
from pxd.models.errors import ModelError
from pxd.scheduler.capabilities import Capabilities
from pxd.serving.operations.former_members import FormerMembers
from pxd.serving.requests.lost_answers import LostAnswerLog
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.status.former_members import with_former_members
from pxd.serving.status.view import model_views, node_views, unplanned_views
from tests.control.leader import GIB, Leader, Models, description
from tests.serving import views

LAYERS = {"small": 2, "medium": 4, "large": 7, "huge": 40, "broken": 0}
"""Of one GiB each."""
MACHINES = ("a", "b", "c", "d")
"""The first leads and never goes."""
SPARE_GIB = 0.9
"""What a machine has beyond whole layers, for KV caches and working memory."""

Held = tuple[str, int, int]
"""A model and a range of its layers."""


class _Member(views.Member):
    since: float = 0.0
    incarnation: int = 0
    rtt: float = 0.001


def _described(name: str) -> ModelDescription:
    if not LAYERS[name]:
        raise ModelError("its files are damaged")
    return description(LAYERS[name])


class History:
    def __init__(self, capacity: dict[str, int]) -> None:
        """`capacity` is how many layers each machine can hold; with 0 it is a mere endpoint."""
        self.capacity = capacity
        self.machines: dict[str, str] = {}
        """online, silent, dead or stopped; not those that were forgotten."""
        self.drained: dict[str, bool] = {}
        """Whether by force."""
        self.held: dict[str, dict[Held, str]] = {}
        self.pinned: list[str] = ["small"]
        self.asked: set[str] = set()
        """The models that requests have ever asked for."""
        self.losses: list[float] = []
        self.changed_at = 0.0

        kinds = {name: partial(_described, name) for name in LAYERS}
        self.leader = leader = Leader(Models(description, **kinds), a=1)
        # The other machines have no network here, so the leader describes models for them.
        describer = leader.planner._describer
        describer._query_node = lambda _, query: describer._describe(query)
        self._members: dict[str, Any] = leader.cluster.members
        self._cluster = leader.view
        self._cluster._clock = trio.current_time
        leader.sync._on_plan_adopted = self._follow
        access = SimpleNamespace(ring=SimpleNamespace(cluster=b""), bans=SimpleNamespace(banned=()))
        self._former = FormerMembers(self._cluster, access, Path("/nowhere"))  # type: ignore[arg-type]
        self._lost = LostAnswerLog(self._cluster)
        self._demands: dict[str, ModelDemand] = {}
        self._starts = 0
        for name in MACHINES[:3]:
            self._join(name)
        leader.choose(*self.pinned)

    def start(self, nursery: trio.Nursery) -> None:
        for service in (self.leader.planner, self._former, self._lost):
            nursery.start_soon(service.run)

    def status(self) -> ClusterStatus:
        cluster, now = self._cluster, trio.current_time()
        plan, members = cluster.plan, cluster.members
        routes = dict.fromkeys(self.running)
        nodes = node_views(members, now, own_id="a", routes=routes, refused="", plan=plan)
        return ClusterStatus(
            self_id="a",
            leader="a",
            term=3,
            epoch=str(plan.epoch) if plan else None,
            nodes=with_former_members(nodes, cluster.record.former_members, now),
            models=model_views(plan, members, uses=cluster.model_uses(), now=now),
            pending=unplanned_views(cluster),
        )

    @property
    def running(self) -> list[str]:
        return [name for name, state in self.machines.items() if state in ("online", "silent")]

    def stages(self, model: str, state: str = "") -> Iterator[tuple[str, int, int]]:
        """Who holds which layers of a model, if they are in that `state`."""
        for name in self.running:
            for (held, start, end), now in self.held[name].items():
                if held == model and state in ("", now):
                    yield name, start, end

    async def happen(self, event: str, who: str) -> None:
        state = self.machines.get(who)
        match event:
            case "join" if who not in self.running:
                self._join(who)
            case "join":
                self._become(who, "online", "alive")
            case "silence" if state == "online" and who != "a":
                self._become(who, "silent", "suspect")
            case "die" | "stop" if who in self.running and who != "a":
                self._become(who, *(("dead", "dead") if event == "die" else ("stopped", "left")))
            case "forget" if state in ("dead", "stopped"):
                await self._former.forget(who)
                del self.machines[who]
            case "drain" | "force" | "resume" if who in self.running:
                self.drained.pop(who, None)
                self.drained |= {} if event == "resume" else {who: event == "force"}
                self.leader.record(who, drained=event != "resume", drain_forced=event == "force")
            case "fail" if who in self.running:
                self._finish([who], "failed")
            case "finish":
                self._finish(self.running, "ready")
            case "use" | "only" | "unpin":
                self._choose(event, who)
            case "ask" | "ask and stay":
                self.asked.add(who)
                serial, keep = len(self.leader.plans), None if event == "ask and stay" else 30.0
                self._demands[who] = ModelDemand(who, serial, waiting=True, keep_alive=keep)
            case "lose an answer":
                self.losses.append(trio.current_time())
                self._lost.add("it could not be resumed", WaitNotice())
        self.changed_at = trio.current_time()
        self._publish()

    async def wait(self, seconds: float) -> None:
        await trio.sleep(seconds)
        for name, member in list(self._members.items()):
            if not member.is_live and trio.current_time() > member.since + DROP_AFTER_S:
                del self._members[name]
                self.leader.changed.notify()

    def _join(self, name: str) -> None:
        self._starts += 1
        offer = int((self.capacity[name] + SPARE_GIB) * GIB)
        devices = (Device(tflops=1.0, offer=offer),) if self.capacity[name] else ()
        record = NodeRecord(id=name, name=name, incarnation=self._starts, devices=devices)
        self._members[name] = _Member(record, since=trio.current_time(), incarnation=self._starts)
        self.machines[name], self.held[name] = "online", {}
        self.drained.pop(name, None)

    def _become(self, name: str, truth: str, state: str) -> None:
        self.machines[name] = truth
        self._members[name].state, self._members[name].since = state, trio.current_time()

    def _choose(self, event: str, model: str) -> None:
        others = [name for name in self.pinned if name != model]
        self.pinned = {"use": [*others, model], "only": [model], "unpin": others}[event]
        self.leader.choose(*self.pinned, outgoing=tuple(others) if event == "only" else ())

    def _finish(self, machines: list[str], state: str) -> None:
        """Loads end in `state`. Failed ones are tried again."""
        for name in machines:
            for stage, before in self.held[name].items():
                self.held[name][stage] = before if before == "ready" else state

    def _follow(self, plan: Plan) -> None:
        self.leader.plans.append(plan)
        self._publish()

    def _publish(self) -> None:
        """The machines drop what the plan does not give them, and begin to load the rest."""
        plan = self._cluster.plan
        for name in self.running:
            reports = [
                StageReport(
                    capabilities=Capabilities(kv_tokens=1024),
                    model=model.name,
                    pipeline=line.id,
                    start=stage.start,
                    end=stage.end,
                    state=self.held[name].get((model.name, stage.start, stage.end), "loading"),
                    requests=0,
                )
                for model in (plan.models if plan and not self.drained.get(name) else ())
                for line in (*model.all_pipelines, *spares_as_pipelines(model))
                for stage in line.stages
                if stage.node == name
            ]
            self.held[name] = {(each.model, each.start, each.end): each.state for each in reports}
            self.leader.record(name, stages=tuple(reports), plan=plan and plan.epoch)
        # Requests end once they are answered or refused.
        for name, demand in self._demands.items():
            if self.can_answer(name) or (
                plan and name in plan.pending and not self._cluster.status(name).is_starting
            ):
                self._demands[name] = msgspec.structs.replace(demand, waiting=False)
        self.leader.record("a", demands=tuple(self._demands.values()))

    def can_answer(self, model: str) -> bool:
        """Whether running machines have loaded all stages of one of the model's pipelines."""
        planned, ready = self._cluster.get_model_plan(model), set(self.stages(model, "ready"))
        return planned is not None and any(
            {*line.placement} <= ready for line in planned.all_pipelines
        )
