"""Rules 7 to 9, with a real model's cost on a PC and Macs."""

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.operations.served_models import ServedModels
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.plan_memory import planned_context
from pxd.cluster.records import ModelDemand, PeerLink
from pxd.control import several_models
from pxd.control.floors import REPAIR_WAIT_S
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.model_options import ModelOptions
from pxd.models.catalog import find_catalog_entry
from pxd.planning import replan
from pxd.planning.context import MAX_RAM_CONTEXT, with_exact_context
from pxd.planning.machines import find_machine
from pxd.planning.result import PlanInputs
from tests.control.leader import Leader, Models, description

pytestmark = pytest.mark.slow


class Qwen(Models):
    async def spec(self, name: str, options: ModelOptions, *_: object) -> ModelSpec:
        if name == "encoder":
            spec = await Models(lambda: description(layer_bytes=1 << 20)).spec(name, options)
            return replace(spec, cost=replace(spec.cost, encoder="embedding"))
        if name in self.others:
            return await super().spec(name, options)
        entry = find_catalog_entry("qwen3.8:27b")
        cost = entry.cost_with_vision(entry.gguf[0])
        return ModelSpec(revision="m", context=cost.context, cost=cost)


async def join(leader: Leader, ram_gib: float = 0, **machines: str) -> None:
    for name, machine in machines.items():
        if name != "a":
            leader.add(name, 1)
        node = make_hypothetical_node(name, find_machine(machine), ram_gib=ram_gib)
        leader.record(name, devices=node.devices, reserved_bytes=node.reserved_bytes)
    await leader.run_for(5)
    leader.obey()
    await leader.run_for(5)


async def restart(leader: Leader) -> Leader:
    """Return a new leader that knows only the placements that `leader` saves."""
    await ServedModels(leader.view, None, None, None)._save()
    restarted = Leader(Qwen(description), a=1)
    await restarted.view.save(preferred=leader.view.state.preferred)
    return restarted


async def test_repair_waits_for_a_dead_node_before_moving_layers_to_cpu(clock: MockClock) -> None:
    leader = Leader(Qwen(description), a=1)
    await join(leader, ram_gib=32, a="rtx-5070-ti", b="m4-16")
    leader.record("a", demands=(ModelDemand("sums", 1, has_waiting=True),))
    leader.cluster.members["b"].state = "dead"
    await leader.run_for(REPAIR_WAIT_S - 10)
    assert leader.model().cause.lack == "speed"
    await leader.run_for(20)
    leader.obey()
    await leader.run_for(5)
    assert leader.plan.preferred["sums"].lacks == ("speed",)


async def test_restart_with_gpu_memory_taken_is_degraded_until_it_is_freed(
    clock: MockClock,
) -> None:
    before = Leader(Qwen(description), a=1)
    await join(before, ram_gib=64, a="rtx-4090")
    record = before.cluster.members["a"].record
    gpu, cpu = record.devices

    restarted = await restart(before)
    restarted.record(
        "a", devices=(replace(gpu, offer=1 << 30), cpu), reserved_bytes=record.reserved_bytes
    )
    await join(restarted)
    assert restarted.plan.preferred["sums"].lacks == ("speed",)

    restarted.record("a", devices=(gpu, cpu))
    contexts = set()
    for _ in range(7):
        await restarted.run_for(10)
        contexts.add(restarted.model().full_context)
    assert restarted.model().pipelines[0].placement == before.model().pipelines[0].placement
    assert max(contexts) <= MAX_RAM_CONTEXT, "the CPU's memory counts for the GPU"


@pytest.mark.parametrize("delay_s", [0, 5])
async def test_a_slow_first_ping_after_a_restart_moves_no_layers(
    delay_s: int, clock: MockClock
) -> None:
    before = Leader(Qwen(description), a=1)
    before.choose("sums", "encoder")
    await join(before, a="m4-max-128", b="rtx-5070-ti")
    [pipeline] = before.model().pipelines
    assert pipeline.nodes == {"a", "b"}
    records = {name: member.record for name, member in before.cluster.members.items()}

    restarted = await restart(before)
    restarted.choose("sums", "encoder")
    await restarted.run_for(delay_s)
    restarted.add("b", 1)
    for name, record in records.items():
        restarted.record(name, devices=record.devices, reserved_bytes=record.reserved_bytes)
    restarted.record("a", links=(PeerLink("b", 0.2),))
    await restarted.run_for(5)
    assert restarted.model().pipelines[0].placement == pipeline.placement

    await join(restarted)
    await restarted.run_for(60)
    assert restarted.model().pipelines[0].nodes == {"a"}, "the link is still slow after the load"


@pytest.mark.parametrize(("slow_for_s", "is_kept"), [(30, True), (90, False)])
async def test_only_a_lasting_slow_link_makes_a_slower_repair_the_preferred_placement(
    slow_for_s: int, is_kept: bool, clock: MockClock
) -> None:
    leader = Leader(Qwen(description), a=1)
    await join(leader, ram_gib=32, a="rtx-5070-ti", b="m4-16")
    usual = leader.plan.preferred["sums"].placement
    leader.record("a", demands=(ModelDemand("sums", 1, has_waiting=True),))
    leader.cluster.members["b"].state = "dead"
    await leader.run_for(REPAIR_WAIT_S)
    await join(leader)
    assert leader.plan.preferred["sums"].lacks == ("speed",)

    leader.cluster.members["b"].state = "alive"
    leader.record("b", links=(PeerLink("a", 1.0),))
    await leader.run_for(slow_for_s)
    assert leader.plan.preferred["sums"].lacks == (("speed",) if is_kept else ())
    assert (leader.plan.preferred["sums"].placement == usual) == is_kept


async def test_a_restart_prefers_stored_layers_to_the_saved_placement(clock: MockClock) -> None:
    before = Leader(Qwen(description), a=1)
    await join(before, a="m4-pro-24", b="m4-pro-24")
    assert ("a", 0, 32) in before.model().placements[0]
    restarted = await restart(before)
    copy = ModelOnDisk("sums", "m", num_layers=64, layer_ranges=((32, 64),))
    restarted.record("a", models=(copy,))
    await join(restarted, a="m4-pro-24", b="m4-pro-24")
    assert ("a", 32, 64) in restarted.model().placements[0]


async def test_saved_placement_in_old_format_is_still_read(clock: MockClock) -> None:
    saved = {
        "revision": "m",
        "options": {},
        "context": 65_536,
        "pipeline": "0123456789abcdef",
        "placement": [["a", 0, 32], ["b", 32, 64]],
        "host_layers": 0,
        "machines": {"a": "a", "b": "b"},
        "session_s": 300.0,
        "is_degraded": False,
    }
    leader = Leader(Qwen(description), a=1)
    await leader.view.save(preferred={"sums": saved})
    await join(leader, a="rtx-3090")
    assert leader.model().cause.machines == ("b",)


async def test_repair_prefers_two_gpu_nodes_to_cpu_offload(clock: MockClock) -> None:
    leader = Leader(Qwen(description), a=1)
    await join(leader, ram_gib=32, a="rtx-5070-ti", b="rtx-5070-ti", c="rtx-5090")
    assert leader.model().pipelines[0].nodes == {"c"}
    leader.keep_busy("sums")
    leader.cluster.members["c"].state = "dead"
    await leader.run_for(5)
    assert leader.model().pipelines[0].nodes == {"a", "b"}


async def test_pinned_model_is_placed_as_if_alone_despite_an_idle_on_demand_model(
    clock: MockClock,
) -> None:
    alone = Leader(Qwen(description), a=1)
    await join(alone, a="m4-32")

    leader = Leader(Qwen(description, tiny=lambda: description(layer_bytes=1 << 20)), a=1)
    leader.choose()
    leader.record("a", demands=(ModelDemand("tiny", 1, has_waiting=True),))
    await join(leader, a="m4-32")
    leader.record("a", demands=(ModelDemand("tiny", 1, keep_alive_s=300.0),))
    leader.choose("sums")
    await join(leader)
    assert leader.model().pipelines == alone.model().pipelines


async def test_a_larger_card_is_used_at_once_after_a_restart(clock: MockClock) -> None:
    before = Leader(Qwen(description), a=1)
    await join(before, ram_gib=32, a="rtx-5070-ti")
    assert len(before.model().pipelines[0].stages) == 2

    restarted = await restart(before)
    restarted.keep_busy("sums")
    await join(restarted, ram_gib=32, a="rtx-5090")
    assert len(restarted.model().pipelines[0].stages) == 1


async def place_with_context(tokens: int, machines: dict[str, str]) -> Leader:
    """Return a leader whose planner has chosen `tokens`, as that of another release might."""

    def choose(inputs: PlanInputs) -> PlanInputs:
        return with_exact_context(inputs, max(tokens, inputs.settings.min_kv_tokens))

    leader = Leader(Qwen(description), a=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(several_models, "choose_context", choose)
        patch.setattr(replan, "choose_context", choose)
        # The caches must not mix the results of the two planners.
        patch.setattr(several_models, "_choose_context", replan.choose_replan_context)
        uncached = several_models._plan_model_cached.__wrapped__
        patch.setattr(several_models, "_plan_model_cached", uncached)
        await join(leader, ram_gib=64, **machines)
    return leader


async def serve_for_an_hour(leader: Leader) -> None:
    for _ in range(4):
        await leader.run_for(900)
        leader.obey()


@pytest.mark.parametrize(
    ("machines", "tokens"),
    [
        pytest.param({"a": "rtx-4090", "b": "m4-pro-24"}, 65_536, id="longer-and-slower"),
        pytest.param({"a": "rx-7900-xt"}, 1024, id="shorter-and-faster"),
    ],
)
async def test_a_placed_model_stays_although_a_new_plan_would_have_another_context(
    machines: dict[str, str], tokens: int, clock: MockClock
) -> None:
    fresh = Leader(Qwen(description), a=1)
    await join(fresh, ram_gib=64, **machines)
    leader = await place_with_context(tokens, machines)
    placements = leader.model().placements
    assert placements != fresh.model().placements

    restarted = await restart(leader)
    await join(restarted, ram_gib=64, **machines)
    for each in (leader, restarted):
        await serve_for_an_hour(each)
        assert each.model().placements == placements
        assert planned_context(each.model()) >= tokens


async def test_a_placed_model_gives_up_speed_for_context_once_a_request_needs_it(
    clock: MockClock,
) -> None:
    leader = await place_with_context(1024, {"a": "rx-7900-xt"})
    await serve_for_an_hour(leader)
    assert planned_context(leader.model()) < 30_000
    leader.record("a", demands=(ModelDemand("sums", 1, has_waiting=True, tokens=30_000),))
    await leader.run_for(5)
    assert planned_context(leader.model()) >= 30_000


async def test_an_idle_model_gains_context_on_its_gpus_when_memory_is_freed(
    clock: MockClock,
) -> None:
    """Otherwise it would move, and read its prompt again, in the middle of a long conversation."""
    leader = Leader(Qwen(description), a=1)
    leader.add("b", 1)
    [card] = make_hypothetical_node("b", find_machine("rtx-3060")).devices
    leader.record("b", devices=(replace(card, offer=card.offer * 6 // 10),))
    await join(leader, a="rtx-5070-ti")
    assert planned_context(leader.model()) < 50_000
    leader.record("b", devices=(card,))
    await serve_for_an_hour(leader)
    assert planned_context(leader.model()) >= 65_536
