"""The first pipeline has the shortest session, on the machines and models that people have."""

import math
from itertools import chain, combinations, permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records, without_machine
from pxd.models.catalog import find_catalog_entry
from pxd.planning.context import with_exact_context
from pxd.planning.context_choice import choose_context
from pxd.planning.fastest import WorkloadSearch
from pxd.planning.forecast import forecast
from pxd.planning.links import Link
from pxd.planning.machines import find_machine
from pxd.planning.model import ModelCost
from pxd.planning.planner import plan_cluster
from pxd.planning.problem import Problem
from pxd.planning.replan import choose_replan_context, replan
from pxd.planning.result import LoadedRange, PlanInputs, ReplanInputs
from pxd.planning.workload import WorkloadTimer

MACHINES = (
    *("cpu", "m1-8", "m4-16", "m4-pro-24", "m4-max-64", "ryzen-ai-max-395-128"),
    *("rtx-4060", "rtx-3060-12", "rtx-5070-ti", "rtx-3090", "rtx-4090"),
)
MODELS = ("qwen3.6:35b", "qwen3.8:27b", "gpt-oss:120b", "gemma4:31b", "qwen3-coder:30b")
LINKS = ((0.0002, 1.2), (0.001, 0.117), (0.008, 0.02))
"""The round trip and the GB/s of 10 GbE, gigabit Ethernet and Wi-Fi."""
FEW_EXAMPLES = settings(max_examples=settings().max_examples // 3, derandomize=True)

pytestmark = pytest.mark.slow


def gguf_cost(name: str) -> ModelCost:
    entry = find_catalog_entry(name)
    assert entry is not None
    return entry.cost_with_vision(entry.gguf[0]) or entry.cost(entry.gguf[0])


def household(model: str, *machines: str) -> PlanInputs:
    nodes = [
        make_hypothetical_node(str(n), find_machine(name), ram_gib=64)
        for n, name in enumerate(machines)
    ]
    return inputs_from_records(model, gguf_cost(model), nodes)


@st.composite
def households(draw: st.DrawFn, max_machines: int) -> PlanInputs:
    nodes = []
    for index in range(draw(st.integers(2, max_machines))):
        machine = find_machine(draw(st.sampled_from(MACHINES)))
        num_gpus = draw(st.sampled_from((1, 1, 2))) if machine.device == "cuda" else 1
        nodes.append(
            make_hypothetical_node(
                str(index), *[machine] * num_gpus, ram_gib=draw(st.sampled_from((0, 16, 64)))
            )
        )
    links = (Link(a.id, b.id, *draw(st.sampled_from(LINKS))) for a, b in combinations(nodes, 2))
    cost = gguf_cost(draw(st.sampled_from(MODELS)))
    context = draw(st.sampled_from((8192, 65_536)))
    return replace(inputs_from_records("", cost, nodes, context), links=tuple(links))


def workload_s(inputs: PlanInputs) -> float:
    estimate = forecast(inputs).fastest
    return estimate.workload_s if estimate else math.inf


def searched_s(inputs: PlanInputs) -> float:
    """The session that the search finds, before a layout takes its memory."""
    problem = Problem(inputs)
    pipeline = WorkloadSearch(problem).find_fastest(range(len(problem.node_ids)))
    return pipeline.seconds if pipeline else math.inf


def brute_force(inputs: PlanInputs) -> float:
    """The shortest session of all orders of all devices, with all cuts."""
    problem = Problem(inputs)
    timer = WorkloadTimer(problem)
    best = math.inf
    for count in range(1, len(problem.node_ids) + 1):
        for inner in combinations(range(1, problem.last_cut_index), count - 1):
            ends = (*inner, problem.last_cut_index)
            for order in permutations(range(len(problem.node_ids)), count):
                stages = zip(order, (0, *inner), ends, strict=True)
                if all(problem.fit_table(problem.class_index[node])[a, b] for node, a, b in stages):
                    best = min(best, timer.workload_seconds(order, ends))
    return best


@FEW_EXAMPLES
@given(households(max_machines=6), st.data())
def test_adding_a_machine_never_increases_workload_time(
    inputs: PlanInputs, data: st.DataObject
) -> None:
    added = data.draw(st.sampled_from(inputs.offers)).node
    assert workload_s(inputs) <= workload_s(without_machine(inputs, added)) * (1 + 1e-9)


@FEW_EXAMPLES
@given(households(max_machines=3), st.data())
def test_the_plan_is_within_five_percent_of_brute_force(
    inputs: PlanInputs, data: st.DataObject
) -> None:
    splits = data.draw(st.sets(st.sampled_from(inputs.model.splits), min_size=4, max_size=4))
    inputs = replace(inputs, model=replace(inputs.model, splits=tuple(sorted(splits))))
    best = brute_force(inputs)
    assert best <= searched_s(inputs) <= best * 1.05


def test_search_is_near_brute_force_when_cpu_stage_relieves_slow_gpu() -> None:
    nodes = [
        make_hypothetical_node(name, find_machine(name), ram_gib=16)
        for name in ("rtx-3090", "m1-8")
    ]
    cost = replace(gguf_cost("gemma4:31b"), splits=(1, 2, 7, 45, 49, 51, 54))
    inputs = inputs_from_records("", cost, nodes, 65_536)
    assert searched_s(inputs) <= brute_force(inputs) * 1.05


@pytest.mark.parametrize(
    ("model", "machines", "layers_elsewhere", "seconds"),
    [
        ("qwen3.6:35b", ("rtx-3060-12", "cpu"), 0, 250),
        ("qwen3.6:35b", ("rtx-5070-ti", "m4-16"), 0, 140),
        ("qwen3.6:35b", ("rtx-3060-12", "m4-24"), 0, 250),
        ("qwen3.6:35b", ("rtx-4090", "m4-pro-24"), 0, 80),
        ("qwen3.8:27b", ("rtx-4090", "m4-pro-24"), 5, 290),
    ],
)
def test_a_slow_machine_gets_only_what_the_pc_cannot_hold(
    model: str, machines: tuple[str, str], layers_elsewhere: int, seconds: float
) -> None:
    inputs = with_exact_context(household(model, *machines), 65_536)
    [pipeline] = forecast(inputs).pipelines
    assert (
        sum(end - start for node, start, end in pipeline.placement if node != "0")
        == layers_elsewhere
    )
    assert workload_s(inputs) == pytest.approx(seconds, rel=0.1)


@pytest.mark.parametrize(("machine", "stages"), [("m4-pro-48", 2), ("dgx-spark", 1)])
def test_second_identical_machine_is_used_only_if_prefill_gains_enough(
    machine: str, stages: int
) -> None:
    [pipeline] = forecast(household("qwen3.8:27b", machine, machine)).pipelines
    assert len(pipeline.stages) == stages


def test_a_large_cluster_uses_its_fast_machines() -> None:
    inputs = household("qwen3.8:27b", *["m4-max-64"] * 20, "rtx-5080", "rtx-5080")
    assert {stage.node for stage in forecast(inputs).pipelines[0].stages} == {"20", "21"}


@pytest.mark.parametrize("max_layers", [1, 4, 5])
def test_each_hybrid_model_stage_has_attention_and_recurrent_layers(max_layers: int) -> None:
    inputs = household("qwen3.8:27b", "m4-max-64", "m4-max-64", "m4-max-64")
    limits = {"0": 30, "1": 34 - max_layers, "2": max_layers}
    offers = tuple(replace(offer, max_layers=limits[offer.node]) for offer in inputs.offers)
    pipelines = plan_cluster(replace(inputs, offers=offers)).pipelines
    assert len(pipelines) == (max_layers > 1)
    for _, start, end in chain(*(pipeline.placement for pipeline in pipelines)):
        assert any(inputs.model.kv_bytes_per_token[start:end])
        assert any(inputs.model.state_bytes[start:end])


def test_forecast_reverses_fastest_stage_order_to_fit_four_requests() -> None:
    inputs = household("gemma4:31b", "rtx-4060-ti-16", "m4-pro-24")
    problem = Problem(choose_context(inputs))
    bare = WorkloadSearch(problem).find_fastest(range(len(problem.node_ids)))
    assert bare is not None
    [pipeline] = forecast(inputs).pipelines
    assert [problem.node_index[stage.node] for stage in pipeline.stages] == [*bare.order[::-1]]
    assert pipeline.stages[0].layout.requests == 4


def test_hybrid_stage_may_be_shorter_than_longest_attention_free_run() -> None:
    inputs = household("nemotron-3-nano:30b", *["m4-max-64"] * 4)
    limits = {"0": 6, "1": 7, "2": 7, "3": 32}  # The last nine layers have no attention.
    offers = tuple(replace(offer, max_layers=limits[offer.node]) for offer in inputs.offers)
    assert plan_cluster(replace(inputs, offers=offers)).pipelines


def test_a_restart_does_not_swap_stored_layers_for_a_little_more_context() -> None:
    inputs = household("gemma4:31b", "rtx-3060", "m4-pro-24")
    placement = ("0", 0, 20), ("1", 20, 60)
    stored = tuple(LoadedRange(*stage) for stage in placement)
    replan_inputs = ReplanInputs(inputs=inputs, rebalance=True, max_pipelines=1, stored=stored)
    [pipeline] = replan(choose_replan_context(replan_inputs)).pipelines
    assert pipeline.placement == placement
