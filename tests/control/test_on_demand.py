"""Loading on demand in virtual time: the real planner and loaders, with stages that only report."""

import contextlib
import math
import random
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.model_spec import Revision
from pxd.cluster.plan_memory import all_reservations, planned_context, usable_bytes
from pxd.cluster.plans import Plan, spare_stages
from pxd.cluster.records import FormerMember, FormerModel, HeldModel, StageReport
from pxd.control import plan_requests, residency
from pxd.control.moves import IDLE_S as MOVE_S
from pxd.control.moves import basis_for
from pxd.control.rollout import OFFLOAD_S, OFFLOAD_WAITED_S, OWNER_GRACE_S
from pxd.models.errors import ModelError
from pxd.planning.result import Basis
from pxd.serving.context import context_limits
from pxd.serving.describer import Describer
from pxd.serving.leader import Leader as LeaderLoop
from pxd.serving.requests.find_model import default_model
from pxd.serving.requests.generation import (
    CannotLoad,
    GenerationFailed,
    LoadForbidden,
    RequestError,
    UnknownModel,
)
from pxd.serving.requests.model_loader import ModelLoader
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.obstacles import OUTAGE_S
from pxd.settings import Settings
from pxd.views.progress import QUIET_S
from tests.control.leader import GIB, Leader, Models, description
from tests.serving.views import NOW, Described, set_revision, view

LOAD_S, IDLE_S = 8.0, 300.0


def model(gib: float, context: int = 512, kv_bytes: int = 4) -> Any:
    found = description(6, int(gib * GIB / 6))
    return lambda: msgspec.structs.replace(
        found, context=context, kv_bytes_per_token=(kv_bytes,) * 6
    )


def unreadable() -> Any:
    raise ModelError("its config.json is empty")


MODELS = {
    **dict.fromkeys(("red", "green", "blue", "broken"), model(6)),
    **dict.fromkeys(("one", "two", "three", "four"), model(2)),
    "huge": model(60),
    "tiny": model(0.6),
    "demo": model(0.01),
    "agent": model(6, 1 << 18, 8192),
    "unreadable": unreadable,
}


def wall_clock() -> float:
    return NOW + trio.current_time()


class Household(Leader):
    """Nodes with 9 GiB for stages in all. Stages load for `LOAD_S`; those of `broken` then fail."""

    def __init__(self, *pinned: str, **memory_gib: float) -> None:
        self.models = Models(description, **MODELS)
        super().__init__(self.models, **memory_gib or {"a": 4, "b": 4, "c": 4})
        self.choose(*pinned)
        held = tuple(HeldModel(name, layers=6, runs=((0, 6),)) for name in MODELS)
        self.record("a", models=(*held, HeldModel("half", layers=6, runs=((0, 3),))))
        members = self.cluster.members
        self.views = {
            name: view(name, gossip=Described(name, members, self.told), clock=wall_clock)
            for name in members
        }
        self.followers += self.views.values()
        settings = Settings(data_dir=Path(), name="", keep_alive=IDLE_S)
        self.loaders = {name: ModelLoader(each, settings) for name, each in self.views.items()}
        self.loads, self.answering = Counter[str](), Counter[str]()
        self.offloading: set[str] = set()
        self._began: dict[tuple[str, str], float] = {}

    def told(self) -> None:
        self.changed.notify()
        for name, each in self.views.items():
            if self.cluster.members[name].live:
                self.loaders[name].on_change()
                each.changed.notify()

    def taken(self, plan: Plan) -> None:
        before = (
            {each.name for each in self.plan.models if each.all_pipelines} if self.plans else set()
        )
        super().taken(plan)
        loaded = {each.name for each in plan.models if each.all_pipelines}
        self.loads.update(loaded - before)
        records = [member.record for member in self.cluster.members.values()]
        assert all_reservations(plan.models, whole_cache=True) <= usable_bytes(records)
        if all(member.live for member in self.cluster.members.values()):
            assert loaded >= {*+self.answering}, "a running answer was cut"
        self._report()

    def _report(self) -> None:
        now, stages = trio.current_time(), {name: [] for name in self.views}
        began, self._began = self._began, {}
        for each in self.plan.models:
            for line in (*each.all_pipelines, *spare_stages(each)):
                for stage in line.stages:
                    key = line.id, stage.node
                    if key not in began:
                        self.nursery.start_soon(self._load)
                    done = now >= self._began.setdefault(key, began.get(key, now)) + LOAD_S
                    end = "failed" if each.name == "broken" else "ready"
                    report = StageReport(
                        model=each.name,
                        pipeline=line.id,
                        start=stage.start,
                        end=stage.end,
                        state=end if done else "loading",
                        requests=self.answering[each.name],
                        offloading=each.name in self.offloading,
                        reason="its weights are NaN" * (done and end == "failed"),
                    )
                    stages[stage.node].append(report)
        for name, reports in stages.items():
            self.record(name, stages=tuple(reports), plan=self.plan.epoch)
        self.told()

    async def _load(self) -> None:
        await trio.sleep(LOAD_S)
        self._report()

    async def _lead(self) -> None:
        while True:
            with trio.CancelScope() as self.term:
                await self.planner.run()
            self.described.leads += 1
            self.planner = LeaderLoop(
                self.hub.network(f"a{self.described.leads}"), self.view, self.models, self.sync
            )

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator["Household"]:
        async with trio.open_nursery() as self.nursery:
            self.nursery.start_soon(self._lead)
            for loader in self.loaders.values():
                self.nursery.start_soon(loader.run)
            await trio.sleep(LOAD_S + 5)
            with trio.fail_after(100_000):
                yield self
            self.nursery.cancel_scope.cancel()

    async def request(
        self,
        name: str | None,
        seconds: float = 1,
        at: str = "b",
        tokens: int = 100,
        **how: Any,
    ) -> float:
        """Send a prompt of so many `tokens`. Returns how long it has waited."""
        loader, notice = self.loaders[at], WaitNotice()
        async with loader.use(name, notice, **how) as lease:
            hold, began = loader.hold(lease.model), trio.current_time()
            try:
                await loader.wait(hold, tokens, notice.set, math.inf)
                waited = lease.waited + trio.current_time() - began
                assert planned_context(self.model(lease.model)) >= tokens
                self.answering[lease.model] += 1
                try:
                    await trio.sleep(seconds)
                finally:
                    self.answering[lease.model] -= 1
            finally:
                hold.release()
        return waited

    def loaded(self) -> set[str]:
        return {each.name for each in self.plan.models}

    def context(self, name: str) -> int:
        return context_limits(self.model(name), self.cluster.members).advertised


async def test_each_load_has_one_bar_that_follows_its_slowest_stage(clock: MockClock) -> None:
    async with Household().running() as house:
        progress = house.loaders["b"].progress
        for name in ("red", "green", "red"):
            house.nursery.start_soon(house.request, name)
            while house.views["b"].status(name).state != "loading":
                await house.changed.event.wait()
            assert progress.of(name).percent is None
            await trio.sleep(QUIET_S)
            for step, done, shown in [
                ("fetch", 0.375, f"Downloading {name}: 75%"),
                ("fetch", 0.5, f"Loading {name}"),
                ("verify", 0.125, f"Loading {name}"),
                ("load", 0.625, f"Loading {name}: 25%"),
            ]:
                for index, stage in enumerate(house.model(name).pipelines[0].stages):
                    [report] = house.cluster.members[stage.node].record.stages
                    changes = {"load_step": step, "progress": done + index / 32}
                    house.record(stage.node, stages=(msgspec.structs.replace(report, **changes),))
                assert str(progress.of(name)) == shown
            await trio.sleep(LOAD_S)
            assert progress.of_all([]) == {}


async def test_a_load_has_its_bar_from_the_first_notice(clock: MockClock) -> None:
    async with Household().running() as house:
        notice, shown = WaitNotice(), []
        notice.changed.notify = lambda: shown.append(notice.progress)  # type: ignore[method-assign]
        async with house.loaders["b"].use("red", notice):
            assert shown[0] is not None


async def test_the_least_recently_used_idle_model_makes_room(clock: MockClock) -> None:
    async with Household(a=10, b=0.001).running() as house:
        for name in ("one", "two", "three", "one"):
            await house.request(name)
        await house.request("four")
        assert house.loaded() == {"one", "three", "four"}
        house.nursery.start_soon(house.request, "three", 100)
        await trio.sleep(1)
        await house.request("one")
        await house.request("four")
        await house.request("two")
        assert house.loaded() == {"two", "three", "four"}


async def test_models_that_take_turns_do_not_move_an_idle_one(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each plan from scratch is a chance for noisy measurements to interrupt it."""
    replanned = set()

    def watched(wanted: Any, *arguments: Any) -> Basis:
        if (basis := basis_for(wanted, *arguments)).rebalance:
            replanned.add(wanted.name)
        return basis

    async with Household("tiny").running() as house:
        monkeypatch.setattr(plan_requests, "basis_for", watched)
        for name in ("red", "green", "red"):
            await house.request(name, MOVE_S)
        assert "tiny" not in replanned
        await trio.sleep(IDLE_S + 10)
        assert "tiny" in replanned


@pytest.mark.parametrize(
    ("keep_alive", "stays"), [(None, IDLE_S), (0, 0), (20, 20), (math.inf, math.inf)]
)
async def test_a_model_leaves_when_its_time_is_over(
    clock: MockClock, keep_alive: float | None, stays: float
) -> None:
    async with Household().running() as house:
        await house.request("red", keep_alive=keep_alive)
        if stays:
            # As in Ollama, a request that does not say starts the same time again.
            await trio.sleep(10)
            assert await house.request("red", at="c") == 0
            await trio.sleep(min(stays, 10_000) - 1)
            assert house.loaded() == {"red"}
        if stays == math.inf:
            await house.loaders["a"].unload("red")
        await trio.sleep(3)
        assert house.loaded() == set()


async def test_a_model_may_offload_its_kv_and_comes_back_as_the_same_pipeline(
    clock: MockClock,
) -> None:
    """Its blocks are found only by that pipeline."""
    async with Household().running() as house:
        house.offloading = {"red"}
        await house.request("red")
        [before] = house.model("red").pipelines
        assert len(before.stages) > 1
        await house.loaders["a"].unload("red")
        await trio.sleep(OFFLOAD_S - 1)
        assert house.loaded() == {"red"}
        await trio.sleep(2)
        assert house.loaded() == set()
        for name in ("red", "green", "red"):
            waited = await house.request(name, 60, at="c", tokens=400)
            assert waited < LOAD_S + OFFLOAD_WAITED_S + 1
        assert [line.id for line in house.model("red").pipelines] == [before.id]


async def test_unloading_waits_for_an_answer_at_another_node_however_long(clock: MockClock) -> None:
    async with Household().running() as house:
        await house.request("red")
        house.nursery.start_soon(house.request, "red", 1000)
        await trio.sleep(1)
        await house.loaders["c"].unload("red")
        await trio.sleep(1002)
        assert house.loaded() == set()


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("green", "no room for it alongside red, which is pinned.*pxd unpin red"),
        ("huge", "huge cannot be loaded: .*GiB"),
        ("unreadable", "config.json is empty"),
    ],
)
async def test_what_cannot_be_loaded_is_refused_at_once_and_unloads_nothing(
    clock: MockClock, name: str, reason: str
) -> None:
    async with Household("red").running() as house:
        await house.request("tiny")
        with trio.fail_after(2), pytest.raises(CannotLoad, match=reason):
            await house.request(name)
        await trio.sleep(2)
        assert (house.loaded(), house.plan.pending) == ({"red", "tiny"}, {})


async def test_a_failed_load_gives_its_reason_and_is_not_repeated_for_each_request(
    clock: MockClock,
) -> None:
    async with Household().running() as house:
        for _ in range(20):
            with pytest.raises(CannotLoad, match="its weights are NaN"):
                await house.request("broken")
            await trio.sleep(1)
        await trio.sleep(1000)
        assert (house.loads, house.loaded(), house.plan.pending) == ({"broken": 1}, set(), {})


async def test_names_keys_and_parts_that_load_nothing(clock: MockClock) -> None:
    async with Household().running() as house:
        with pytest.raises(UnknownModel, match="only part of half"):
            await house.request("half")
        with pytest.raises(UnknownModel):
            await house.request("purple")
        for node, owner in (("b", "acme"), ("c", "evil")):
            house.record(node, models=(HeldModel("one", owner, source=f"{owner}/one"),))
        with pytest.raises(UnknownModel, match="acme/one and evil/one"):
            await house.request("one")
        with pytest.raises(LoadForbidden):
            await house.request("red", may_load=False)
        await trio.sleep(5)
        assert not house.loads
        await house.request("RED:latest")
        assert await house.request("red", may_load=False) == 0
        await trio.sleep(2 * IDLE_S)
        await house.request(None, at="c")
        assert house.loads == {"red": 2}


async def test_pinning_loads_nothing_again_and_takes_memory_within_seconds(
    clock: MockClock,
) -> None:
    async with Household().running() as house:
        await house.request("red")
        house.choose("red")
        await trio.sleep(2 * IDLE_S)
        assert (house.loads, house.model("red").on_demand) == ({"red": 1}, False)
        with pytest.raises(RequestError, match="pinned"):
            await house.loaders["b"].unload("red")
        house.choose()
        await trio.sleep(100)
        house.nursery.start_soon(house.request, "green", 500)
        await trio.sleep(20)
        house.answering.clear()
        house.choose("blue")
        await trio.sleep(OWNER_GRACE_S + 3)
        assert house.states() == {"blue": "planned"}


async def test_the_default_model_is_the_owners_or_the_last_used_or_demo(clock: MockClock) -> None:
    async with Household().running() as house:
        cluster = house.views["c"]
        assert (house.loaded(), default_model(cluster)) == (set(), "demo")
        await house.request("one")
        await trio.sleep(2 * IDLE_S)
        assert (house.loaded(), default_model(cluster)) == (set(), "one")
        house.choose("two")
        await house.request("three")
        assert default_model(cluster) == "two"
        cluster.model_settings = cluster.model_settings.changed(0, "four", {}, {"default": "four"})
        assert default_model(cluster) == "four"


@pytest.mark.parametrize("pinned", [(), ("agent",)])
async def test_context_is_lent_to_other_models_until_a_request_needs_it(
    clock: MockClock, pinned: tuple[str, ...]
) -> None:
    async with Household(*pinned).running() as house:
        await house.request("agent")
        alone, line = house.context("agent"), house.model("agent").pipelines[0]
        assert 32_768 < alone < house.model("agent").max_context
        house.nursery.start_soon(partial(house.request, "agent", 100, tokens=alone))
        await trio.sleep(1)
        assert 99 < await house.request("tiny", keep_alive=math.inf) < 115
        for name in ("agent", "tiny", "agent"):
            assert await house.request(name) == 0
        assert [each.id for each in house.model("agent").pipelines] == [line.id]
        assert planned_context(house.model("agent")) < alone == house.context("agent")
        assert await house.request("agent", tokens=alone) < 5
        assert (house.loaded(), house.loads["agent"]) == ({"agent"}, 1)


async def test_stopping_a_model_ends_its_requests_at_all_nodes(clock: MockClock) -> None:
    async def stop_soon() -> None:
        await trio.sleep(1)
        house.loaders["c"].stop("red")

    async with Household().running() as house:
        await house.request("red")
        house.nursery.start_soon(stop_soon)
        with trio.fail_after(5), pytest.raises(GenerationFailed, match="red was stopped"):
            await house.request("red", 1000)
        await trio.sleep(2)
        assert house.loaded() == set()
        await house.request("red", 20)


@pytest.mark.parametrize("stopped_at", ["b", "c"], ids=["same-node", "other-node"])
async def test_a_key_that_may_not_load_cannot_keep_a_stopped_model(
    clock: MockClock, stopped_at: str
) -> None:
    async def keep_asking(seconds: float) -> None:
        while True:
            with contextlib.suppress(LoadForbidden, GenerationFailed):
                await house.request("red", seconds, may_load=False)
            await trio.sleep(0.1)

    async with Household().running() as house:
        await house.request("red")
        house.nursery.start_soon(keep_asking, 1.0)
        house.nursery.start_soon(keep_asking, 1.7)
        await trio.sleep(4)
        house.loaders[stopped_at].stop("red")
        await trio.sleep(30)
        assert house.loaded() == set()
        await house.request("red")
        assert await house.request("red", may_load=False) == 0


async def test_a_model_on_demand_gets_a_second_pipeline_only_for_a_queue(clock: MockClock) -> None:
    async with Household().running() as house:
        house.nursery.start_soon(house.request, "one", 1000)
        await trio.sleep(100)
        [line] = house.model("one").pipelines
        assert house.model("one").spares == ()
        [head] = house.cluster.members[line.head].record.stages
        house.record(line.head, stages=(msgspec.structs.replace(head, queued=True),))
        await trio.sleep(100)
        assert [each.id == line.id for each in house.model("one").pipelines] == [True, False]


async def test_the_loss_of_the_leader_and_of_a_node_during_a_load_costs_a_pause(
    clock: MockClock,
) -> None:
    async with Household(a=5, b=5, c=5).running() as house:

        async def kill() -> None:
            await trio.sleep(LOAD_S / 2)
            stages = house.model("red").pipelines[0].stages
            house.cluster.members[next(s.node for s in stages if s.node != "a")].state = "dead"
            house.term.cancel()
            house.told()

        house.nursery.start_soon(kill)
        assert LOAD_S < await house.request("red", at="a") < 3 * LOAD_S


@pytest.mark.parametrize("away_s", [20, 2 * OUTAGE_S])
async def test_requests_wait_for_the_only_node_that_could_describe_their_model(
    clock: MockClock, away_s: float
) -> None:
    house = Household(a=1, b=10)
    house.record("a", devices=())
    house.models.takes_s["red"] = 10

    async def run_b(seconds: float) -> None:
        network = house.hub.network("b")
        Describer(network, house.views["b"], house.models)  # type: ignore[arg-type]
        with trio.move_on_after(seconds):
            await network.run()

    async def kill_b() -> None:
        await run_b(LOAD_S + 5 + 3)
        for pause, state in ((0.5, "dead"), (away_s, "alive")):
            await trio.sleep(pause)
            house.cluster.members["b"].state = state
            house.told()
        await run_b(math.inf)

    async with trio.open_nursery() as nursery:
        await nursery.start(house.network.run)
        nursery.start_soon(kill_b)
        async with house.running():
            began = trio.current_time()
            with pytest.raises(CannotLoad) if away_s > OUTAGE_S else contextlib.nullcontext():
                await house.request("red", at="a")
            assert trio.current_time() - began > min(away_s, OUTAGE_S)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("name", "lost_s_ago", "reason"),
    [
        pytest.param("half", 3600, "is on desk", id="files-long-gone"),
        pytest.param("half", 20, "is on desk", id="files-just-lost"),
        pytest.param("huge", 3600, "does not fit without desk", id="memory-long-gone"),
    ],
)
async def test_a_request_names_the_offline_machine_and_waits_only_if_it_was_just_lost(
    clock: MockClock, name: str, lost_s_ago: float, reason: str
) -> None:
    async with Household().running() as house:
        cluster = house.views["b"]
        began = trio.current_time()
        models = (FormerModel(name, "", whole=True),)
        lost_at = cluster.now() - lost_s_ago
        desk = FormerMember("d", 0, "dead", lost_at, "desk", memory=64 * GIB, models=models)
        cluster.update(former_members=(desk,))
        house.record("a", models=(HeldModel("huge", layers=6, runs=((0, 6),), size=60 * GIB),))
        house.record("c", models=(HeldModel("tiny", layers=6, runs=((0, 6),)),))
        await set_revision(cluster, "half", Revision("weights", "", "files"))
        with pytest.raises(CannotLoad, match=f"^{name} {reason}, which is offline.* here: tiny$"):
            await house.request(name)
        waited = trio.current_time() - began
        assert waited == pytest.approx(max(0, OUTAGE_S - lost_s_ago), abs=2)
        assert not house.loads


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.extended("[0]")
async def test_clients_that_take_turns_neither_thrash_nor_starve(
    clock: MockClock, seed: int
) -> None:
    """Each has requests all the time. `Household` checks that no answer is cut."""
    rng, names, longest = random.Random(seed), ("red", "green", "blue")[: 2 + seed % 2], 3.0
    waits: list[float] = []

    async def client(name: str) -> None:
        at = rng.choice("abc")
        while trio.current_time() < end:
            waits.append(await house.request(name, rng.uniform(0.5, longest), at))
            await trio.sleep(rng.choice((0, 0, 0.3)))

    async with Household().running() as house, trio.open_nursery() as clients:
        end = trio.current_time() + 200
        for name in names * (1 + seed):
            clients.start_soon(client, name)
    stay = residency.TURN_FACTOR * LOAD_S
    assert house.loads.total() <= 200 / (LOAD_S + stay) + len(names)
    assert max(waits) <= (len(names) - 1) * (LOAD_S + stay + longest + 3) + LOAD_S + longest + 3
    assert min(house.loads[name] for name in names) >= 2


async def test_a_client_that_moves_on_to_another_model_waits_only_for_its_load(
    clock: MockClock,
) -> None:
    async with Household().running() as house:
        for name in ("red", "green", "red"):
            assert await house.request(name) < LOAD_S + 0.3


async def test_a_drain_waits_for_answers_but_not_for_an_idle_model(clock: MockClock) -> None:
    async with Household().running() as house:
        await house.request("red")
        house.nursery.start_soon(house.request, "red", 5)
        await trio.sleep(1)
        house.record("c", drained=True)
        house.told()
        await trio.sleep(3)
        assert house.loaded() == {"red"}
        await trio.sleep(5)
        assert house.loaded() == set()
