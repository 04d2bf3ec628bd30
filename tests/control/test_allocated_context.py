"""For which context llama.cpp's stages allocate their KV caches."""

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.cache import Cache
from pxd.cluster.records import LLAMA_CPP, Device, ModelDemand
from pxd.executors.protocol import ModelDescription
from pxd.planning.model import Layout
from tests.control.leader import Leader, Models, description

CONTEXT = 262_144


def gguf_model() -> ModelDescription:
    """6 GiB of weights, and 6 GiB of KV for its whole context."""
    return replace(description(), gguf=True, context=CONTEXT, kv_bytes_per_token=(4096,) * 6)


def leader_on(kind: str) -> Leader:
    leader = Leader(Models(gguf_model), a=20)
    leader.device("a", Device(kind=kind, tflops=1.0, executors=(LLAMA_CPP,)))
    return leader


async def settled_context(leader: Leader) -> int:
    for _ in range(3):
        await leader.run_for(40)
        leader.obey(a=0)
    return leader.model().pipelines[0].stages[0].context


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "default"), [("cpu", 65_536), ("metal", 65_536), ("cuda", CONTEXT)]
)
async def test_context_defaults_to_64k_on_cpu_and_metal_unless_more_is_set(
    clock: MockClock, kind: str, default: int
) -> None:
    leader = leader_on(kind)
    assert await settled_context(leader) == default == leader.model().full_context
    leader.ask(context=200_000)
    assert await settled_context(leader) == 200_000


@pytest.mark.slow
async def test_reduced_context_is_restored_only_when_a_request_needs_it(clock: MockClock) -> None:
    leader = leader_on("cuda")
    await settled_context(leader)
    leader.choose("sums", "other")
    shared = await settled_context(leader)
    assert shared < CONTEXT
    leader.choose("sums")
    assert await settled_context(leader) == shared
    assert leader.model().full_context == CONTEXT
    leader.record("a", demands=(ModelDemand("sums", 1, has_waiting=True, tokens=shared + 1),))
    assert await settled_context(leader) == CONTEXT


@pytest.mark.slow
async def test_growing_conversation_enlarges_the_context_in_one_large_step(
    clock: MockClock,
) -> None:
    leader = leader_on("cuda")
    leader.choose()
    other = ModelDemand("other", 1, has_waiting=True, tokens=100)
    leader.record("a", demands=(replace(other, name="sums"), other))
    shared = await settled_context(leader)
    contexts = set()
    for tokens in range(shared + 4096, shared + 16_384, 4096):
        leader.record("a", demands=(ModelDemand("sums", 1, has_waiting=True, tokens=tokens), other))
        contexts.add(await settled_context(leader))
    assert len(contexts) == 1
    assert contexts.pop() > shared


@pytest.mark.slow
@pytest.mark.parametrize(("gib", "fits"), [(20, False), (23, False), (28, True)])
async def test_pinned_model_keeps_its_allocated_kv_cache_when_another_loads(
    clock: MockClock, gib: int, fits: bool
) -> None:
    leader = Leader(Models(gguf_model), a=gib)
    leader.device("a", Device(kind="cuda", tflops=1.0, executors=(LLAMA_CPP,)))
    await settled_context(leader)
    [before] = leader.model().pipelines[0].stages
    allocated = min(before.kv_bytes, 12 << 30)
    [report] = leader.cluster.members["a"].record.stages
    leader.record("a", stages=(replace(report, built=Cache(allocated, CONTEXT)),))
    leader.record("a", demands=(ModelDemand("other", 1, has_waiting=True, tokens=CONTEXT),))
    await settled_context(leader)
    [after] = leader.model().pipelines[0].stages
    assert after.kv_bytes >= allocated
    assert after == replace(before, kv_bytes=after.kv_bytes)
    if fits:
        assert leader.model("other").pipelines
    else:
        assert leader.plan.pending["other"].code == "crowded"


async def test_beside_a_pinned_model_that_fills_the_card_another_runs_on_the_cpu(
    clock: MockClock,
) -> None:
    leader = leader_on("cuda")
    [card] = leader.cluster.members["a"].record.devices
    leader.record("a", devices=(replace(card, offer=15 << 30), replace(card, kind="cpu")))
    await settled_context(leader)
    before = leader.model().pipelines[0].stages[0]
    leader.record("a", demands=(ModelDemand("other", 1, has_waiting=True, tokens=100),))
    assert await settled_context(leader) == before.context
    assert 1 in [stage.device for stage in leader.model("other").pipelines[0].stages]


async def test_long_request_takes_no_context_from_another_pinned_model(clock: MockClock) -> None:
    leader = leader_on("cuda")
    leader.choose("sums", "other")
    shared = await settled_context(leader)
    leader.record("a", demands=(ModelDemand("other", 1, has_waiting=True, tokens=CONTEXT),))
    assert await settled_context(leader) == shared


async def test_a_hybrid_lists_only_the_context_that_the_planner_can_grant(clock: MockClock) -> None:
    hybrid = replace(gguf_model(), state_bytes=(60 << 20,) * 6)
    leader = Leader(Models(lambda: hybrid), a=10)
    leader.device("a", Device(kind="cuda", tflops=1.0, executors=(LLAMA_CPP,)))
    assert await settled_context(leader) == leader.model().full_context < CONTEXT


async def test_waiting_requests_get_the_same_pipeline_back_when_a_node_returns(
    clock: MockClock,
) -> None:
    leader = Leader(Models(gguf_model), a=6, b=6)
    device = Device(kind="cuda", tflops=1.0, bandwidth=10.0, executors=(LLAMA_CPP,))
    for node in "ab":
        leader.device(node, device)
    await settled_context(leader)
    [before] = leader.model().pipelines
    leader.record("a", demands=(ModelDemand("sums", 1, has_waiting=True, tokens=100),))
    leader.cluster.members["b"].state = "dead"
    await leader.run_for(10)
    assert not leader.model().pipelines
    leader.cluster.members["b"].state = "alive"
    leader.device("b", replace(device, tflops=10.0, bandwidth=100.0))  # Another split is faster.
    await leader.run_for(10)
    assert [pipeline.placement for pipeline in leader.model().pipelines] == [before.placement]


async def test_hybrid_stage_layout_fits_the_full_context_without_replanning(
    clock: MockClock,
) -> None:
    hybrid = replace(gguf_model(), state_bytes=(60 << 20,) * 6, can_snapshot=True)
    leader = Leader(Models(lambda: hybrid), a=13)
    leader.device("a", Device(kind="cuda", tflops=1.0, executors=(LLAMA_CPP,)))
    context = await settled_context(leader)
    assert 65_536 < context == leader.model().full_context < CONTEXT
    [before] = leader.model().pipelines
    assert before.stages[0].layout == Layout(batch=1024, requests=5, snapshots=3, state_copies=1)
    leader.record("a", demands=(ModelDemand("sums", 1, has_waiting=True, tokens=context),))
    await settled_context(leader)
    assert leader.model().pipelines == (before,)


async def test_blocked_drain_keeps_all_stages_and_suggests_a_smaller_context(
    clock: MockClock,
) -> None:
    leader = Leader(Models(gguf_model), a=8.5, b=8.5)
    for name in "ab":
        leader.device(name, Device(tflops=1.0, executors=(LLAMA_CPP,), gguf_overhead=1 << 27))
    assert await settled_context(leader) == 65_536
    assert not leader.model().standby
    pipelines = leader.model().pipelines
    leader.record("b", drain="graceful")
    await leader.run_for(200)
    assert leader.model().retiring == pipelines
    assert "`pxd set sums --context " in leader.reason()
