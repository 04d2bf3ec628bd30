"""The context that a plan is made for, and what gives way to it."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.planning.capacity import compute_budgets
from pxd.planning.context import make_plan_settings
from pxd.planning.forecast import forecast
from pxd.planning.model import AGENT_CONTEXT, DeviceOffer, Experts, ModelCost
from pxd.planning.result import ClusterPlan, PlanInputs
from pxd.views.shortage import explain_shortage

MIB, GIB = 1 << 20, 1 << 30
TOKEN_BYTES = 8 * 8192
DENSE = ModelCost(
    layer_bytes=(GIB,) * 8,
    embedding_bytes=0,
    lm_head_bytes=0,
    tied=False,
    kv_bytes_per_token=(8192,) * 8,
    splits=tuple(range(1, 8)),
    context=131_072,
)
MIXTURE = replace(DENSE, experts=(Experts(total=96, active=4, bytes_each=10 * MIB),) * 8)
FINE = replace(
    DENSE, layer_bytes=(GIB // 8,) * 64, kv_bytes_per_token=(1024,) * 64, splits=tuple(range(1, 64))
)
HOST = DeviceOffer("host", 32 * GIB, 1.0, 50.0, fallback=True)


def node(name: str, gib: float, bandwidth: float = 1000.0) -> DeviceOffer:
    return DeviceOffer(name, int(gib * GIB), bandwidth / 10, bandwidth)


def plan(
    *offers: DeviceOffer, model: ModelCost = DENSE, context: int = 0, pipelines: int = 1
) -> ClusterPlan:
    settings = replace(make_plan_settings(model, context), working_bytes=0)
    return forecast(PlanInputs(model=model, offers=offers, settings=settings), pipelines)


def nodes(found: ClusterPlan) -> list[set[str]]:
    return [{stage.node for stage in pipeline.stages} for pipeline in found.pipelines]


def test_context_is_model_maximum_capped_by_memory_left_after_weights() -> None:
    assert plan(node("a", 24)).context == DENSE.context
    assert plan(node("a", 9)).context == GIB // TOKEN_BYTES
    assert plan(replace(node("a", 10), reserved=GIB // 2, overhead=GIB // 2)).context == 16_384


def test_plan_prefers_longer_context_to_second_replica_by_default() -> None:
    two = node("a", 10), node("b", 10)
    assert nodes(plan(*two, pipelines=2)) == [{"a", "b"}]
    assert nodes(plan(*two, context=8192, pipelines=2)) == [{"a"}, {"b"}]


@pytest.mark.parametrize(("gib", "used"), [(9, {"gpu", "mac"}), (13, {"gpu"})])
def test_slower_node_is_added_only_to_reach_agent_or_requested_context(
    gib: int, used: set[str]
) -> None:
    both = node("gpu", gib), node("mac", 9, 273)
    auto = plan(*both, model=FINE)
    assert nodes(auto) == [used]
    assert AGENT_CONTEXT <= auto.context < DENSE.context
    assert plan(*both, context=DENSE.context).context == DENSE.context


@pytest.mark.slow
@given(st.lists(st.floats(1, 6), min_size=1, max_size=4), st.integers(1025, 131_072))
def test_a_requested_context_is_met_or_the_reason_says_what_would_fit(
    sizes: list[float], context: int
) -> None:
    offers = {f"n{index}": node(f"n{index}", gib) for index, gib in enumerate(sizes)}
    found = plan(*offers.values(), context=context)
    for stage in (stage for pipeline in found.pipelines for stage in pipeline.stages):
        needs = (stage.end - stage.start) * (GIB + 8192 * context)
        assert needs <= stage.weight_bytes + stage.kv_bytes <= offers[stage.node].memory
    if found.shortage is not None:
        advice = re.search(r"--context (\d+)", explain_shortage(found.shortage, {}))
        fitting = int(advice[1]) if advice else 0
        assert not advice or plan(*offers.values(), context=fitting).pipelines
        assert not plan(*offers.values(), context=fitting + 64).pipelines


def test_shortage_missing_bytes_is_exact_amount_needed_to_fit() -> None:
    small = replace(node("a", 9), reserved=GIB // 4, overhead=GIB // 2)
    shortage = plan(small, context=32_768).shortage
    assert shortage is not None
    assert "for a context of 32,768 tokens" in explain_shortage(shortage, {})
    enough = small.memory + shortage.missing_bytes
    assert plan(replace(small, memory=enough), context=32_768).pipelines
    assert not plan(replace(small, memory=enough - 1), context=32_768).pipelines


def test_the_cpu_gets_layers_only_if_the_model_does_not_fit_otherwise() -> None:
    assert nodes(plan(node("gpu", 9), HOST)) == [{"gpu"}]
    assert nodes(plan(node("gpu", 9), HOST, context=AGENT_CONTEXT)) == [{"gpu", "host"}]
    assert nodes(plan(node("gpu", 5), HOST)) == [{"gpu", "host"}]


def test_experts_are_offloaded_for_agent_context_at_linear_time_cost() -> None:
    plans = [
        plan(replace(node("gpu", gib), host="host"), HOST, model=MIXTURE) for gib in (12, 11.5, 7)
    ]
    # KV takes 4 GiB, and each layer sheds 960 MiB.
    assert [made.pipelines[0].stages[0].host_layers for made in plans] == [0, 1, 6]
    none, one, six = (made.estimates[0].workload_s for made in plans)
    assert (six - none) / (one - none) == pytest.approx(6)


def test_experts_leave_room_in_ram_for_llama_cpps_pinned_outputs() -> None:
    offers = replace(node("gpu", 12), host="host"), replace(HOST, memory=2 * GIB)

    def room_for_experts(model: ModelCost) -> int:
        inputs = PlanInputs(model=model, offers=offers, settings=make_plan_settings(model, 0))
        return compute_budgets(inputs)["gpu"].host_expert_bytes

    # A call's logits take 48 MiB of 512, and llama.cpp keeps room for four copies.
    assert room_for_experts(MIXTURE) - room_for_experts(replace(MIXTURE, gguf=True)) == 192 * MIB


def test_a_gpu_too_small_for_the_kv_cache_leaves_whole_layers_to_its_host() -> None:
    gpu = replace(node("gpu", 3), host="host")
    assert nodes(plan(gpu, HOST, model=MIXTURE, context=AGENT_CONTEXT)) == [{"gpu", "host"}]
