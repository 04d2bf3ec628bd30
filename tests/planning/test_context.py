"""The context that a plan is made for, and what gives way to it."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.planning.context import BASE_CONTEXT, settings_for, slowdown
from pxd.planning.model import Experts, ModelCost, NodeOffer
from pxd.planning.planner import plan_cluster
from pxd.planning.replan import decide, with_kept_context
from pxd.planning.result import Basis, ClusterPlan, PlanInputs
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
HOST = NodeOffer("host", 32 * GIB, 1.0, 50.0, fallback=True)


def node(name: str, gib: float, bandwidth: float = 1000.0) -> NodeOffer:
    return NodeOffer(name, int(gib * GIB), bandwidth / 10, bandwidth)


def plan(*offers: NodeOffer, model: ModelCost = DENSE, context: int = 0) -> ClusterPlan:
    settings = replace(settings_for(model, context), working_bytes=0)
    return plan_cluster(PlanInputs(model=model, offers=offers, settings=settings))


def nodes(found: ClusterPlan) -> list[set[str]]:
    return [{stage.node for stage in pipeline.stages} for pipeline in found.pipelines]


def test_the_context_is_the_models_own_or_what_the_weights_leave() -> None:
    assert plan(node("a", 24)).context == DENSE.context
    assert plan(node("a", 9)).context == GIB // TOKEN_BYTES
    assert plan(replace(node("a", 10), reserved=GIB // 2, overhead=GIB // 2)).context == 16_384


def test_context_comes_before_a_second_pipeline() -> None:
    two = node("a", 12, bandwidth=100), node("b", 12, bandwidth=100)
    assert (nodes(plan(*two)), plan(*two).context) == ([{"a", "b"}], DENSE.context)
    assert nodes(plan(*two, context=8192)) == [{"a"}, {"b"}]


@pytest.mark.parametrize("bandwidth", [50, 273, 546])
@pytest.mark.parametrize("gib", [11, 9])
def test_beyond_the_base_context_a_slower_node_costs_little_speed_unless_asked(
    gib: int, bandwidth: float
) -> None:
    both = node("gpu", gib), node("mac", 9, bandwidth)
    auto, base = plan(*both, model=FINE), plan(*both, model=FINE, context=BASE_CONTEXT)
    assert nodes(auto) == [{"gpu"} if gib == 11 else {"gpu", "mac"}]
    assert auto.context > BASE_CONTEXT
    # The rule goes by a rough estimate, and the planner cuts a little differently.
    assert auto.estimates[0].token_s * 0.83 < base.estimates[0].token_s
    assert plan(*both, context=DENSE.context).context == DENSE.context


def test_a_slower_node_that_joins_adds_no_stage_for_the_sake_of_more_requests() -> None:
    model = replace(FINE, state_bytes=(8 * MIB,) * 64)
    offers = node("gpu", 12), node("mac", 7, 273)
    [alone] = plan(offers[0], model=model).pipelines
    settings = replace(settings_for(model), working_bytes=0)
    inputs = PlanInputs(model=model, offers=offers, settings=settings)
    assert nodes(plan(*offers, model=model, context=8192)) == [{"gpu", "mac"}]
    for previous in ((), (alone.placement,)):
        basis = with_kept_context(Basis(inputs=inputs, previous=previous, rebalance=True))
        assert decide(basis).pipelines == (alone,)


def test_slow_prompts_alone_keep_a_node_out_and_a_request_may_still_need_it() -> None:
    offers = node("gpu", 11), replace(node("mac", 9), tflops=10.0)
    assert plan(*offers).context == 3 * GIB // TOKEN_BYTES
    settings = replace(settings_for(DENSE), min_kv_tokens=65_536, working_bytes=0)
    assert plan_cluster(PlanInputs(model=DENSE, offers=offers, settings=settings)).context >= 65_536


def test_the_price_of_a_context_is_near_the_planners_own_estimate() -> None:
    offers = node("gpu", 11), node("mac", 9, 273)
    settings = replace(settings_for(DENSE), working_bytes=0)
    inputs = PlanInputs(model=FINE, offers=offers, settings=settings)
    now, then = (plan(*offers, model=FINE, context=each).estimates[0] for each in (0, 65_536))
    expected = then.token_s / now.token_s, then.ttft_s / now.ttft_s
    assert slowdown(inputs, 65_536, 49_152) == pytest.approx(expected, rel=0.15)
    assert slowdown(inputs, 1 << 20, 49_152) is None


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


def test_the_missing_memory_is_enough() -> None:
    small = replace(node("a", 9), reserved=GIB // 4, overhead=GIB // 2)
    shortage = plan(small, context=32_768).shortage
    assert shortage is not None
    assert "for a context of 32,768 tokens" in explain_shortage(shortage, {})
    enough = small.memory + shortage.missing_bytes
    assert plan(replace(small, memory=enough), context=32_768).pipelines
    assert not plan(replace(small, memory=enough - 1), context=32_768).pipelines


def test_the_host_is_used_only_if_the_model_does_not_fit_otherwise() -> None:
    [whole] = plan(replace(node("gpu", 9), host="host"), HOST, model=MIXTURE).pipelines
    assert [(stage.node, stage.host_layers) for stage in whole.stages] == [("gpu", 0)]
    gpu = replace(node("gpu", 5), host="host")
    assert {"gpu", "host"} >= nodes(plan(gpu, HOST))[0] >= {"host"}


def test_routed_experts_move_for_a_useful_context() -> None:
    tight = replace(node("gpu", 8.25), host="host")
    assert plan(tight, HOST, model=MIXTURE).context == BASE_CONTEXT


def test_routed_experts_move_to_the_host_before_whole_layers_do() -> None:
    gpu = replace(node("gpu", 5), host="host")
    found = plan(gpu, HOST, model=MIXTURE)
    [[stage]] = [pipeline.stages for pipeline in found.pipelines]
    # 2 GiB of KV leave 3 GiB for weights, and each layer sheds 960 MiB.
    assert (stage.node, found.context, stage.host_layers) == ("gpu", BASE_CONTEXT, 6)
    alone = plan(node("gpu", 12), model=MIXTURE)
    assert found.estimates[0].token_s > 2 * alone.estimates[0].token_s
