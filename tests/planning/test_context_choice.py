"""How speed is weighed against context, with the catalog's models on real machines."""

import random
from itertools import combinations

import pytest
from msgspec.structs import replace

from pxd.cluster.records import NodeRecord
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records, without_machine
from pxd.models.catalog import find_catalog_entry
from pxd.planning.context import with_exact_context
from pxd.planning.context_choice import choose_context
from pxd.planning.fastest import WorkloadSearch
from pxd.planning.forecast import forecast
from pxd.planning.layout_choice import LAYOUT_GAIN
from pxd.planning.links import Link
from pxd.planning.machines import CPU, find_machine
from pxd.planning.model import AGENT_CONTEXT, node_ids_of
from pxd.planning.problem import Problem
from pxd.planning.replan import rated_workload_seconds
from pxd.planning.result import ClusterPlan, PlanInputs
from tests.support.markers import extended_except

DENSE = "qwen3:8b", "gemma4:31b", "llama3.3:70b"
HYBRID = "qwen3.5:9b", "qwen3.8:27b"
MIXTURES = "qwen3.6:35b", "gemma4:26b", "glm-4.7-flash", "gpt-oss:120b"
CARDS = "rtx-4060", "rtx-3060", "rtx-4060-ti-16", "rtx-5070-ti", "rx-7900-xt", "rtx-4090"
MACS = "m1-8", "m4-16", "m4-pro-24", "m2-max-32", "m4-max-64"
ETHERNET, WIFI, INTERNET = (0.0005, 0.117), (0.005, 0.03), (0.03, 0.005)
"""Seconds of a round trip, and GB/s."""


def pc(name: str, card: str, ram_gib: int = 64) -> NodeRecord:
    return make_hypothetical_node(name, find_machine(card), ram_gib=ram_gib)


def office_pc(name: str, ram_gib: int = 8) -> NodeRecord:
    return make_hypothetical_node(name, replace(CPU, memory_gib=ram_gib))


def home(model: str, *nodes: NodeRecord) -> PlanInputs:
    entry = find_catalog_entry(model)
    return inputs_from_records(model, entry.cost(entry.gguf[0]), nodes)


def context_and_speed(plan: ClusterPlan) -> tuple[int, float]:
    return min(plan.context, AGENT_CONTEXT), 1 / plan.fastest.token_s


def shortest_session_s(inputs: PlanInputs, context: int) -> float:
    problem = Problem(with_exact_context(inputs, context))
    nodes = range(len(problem.node_ids))
    return WorkloadSearch(problem).find_fastest(nodes, machine_gain=1).seconds


def random_machine(rng: random.Random, name: str) -> NodeRecord:
    match rng.choice(("card", "card", "mac", "cpu")):
        case "card":
            return pc(name, rng.choice(CARDS), rng.choice((0, 16, 32, 64)))
        case "mac":
            return make_hypothetical_node(name, find_machine(rng.choice(MACS)))
    return office_pc(name, rng.choice((8, 16, 64)))


def random_home(rng: random.Random) -> PlanInputs:
    """Up to three machines on Ethernet, and one called "idle" on any link."""
    names = "abc"[: rng.choice((1, 1, 2, 3))]
    nodes = [random_machine(rng, name) for name in (*names, "idle")]
    links = [Link(a, b, *ETHERNET) for a, b in combinations(names, 2)]
    link = rng.choice((ETHERNET, WIFI, INTERNET))
    links += [Link(name, "idle", *link) for name in names]
    return replace(home(rng.choice((*DENSE, *HYBRID, *MIXTURES)), *nodes), links=tuple(links))


@pytest.mark.slow
@pytest.mark.parametrize("seed", extended_except(range(20), 0))
def test_an_idle_machine_slows_a_model_only_for_a_larger_product(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(50):
        inputs = random_home(rng)
        others = without_machine(inputs, "idle")
        before = forecast(others)
        if not before.pipelines:
            continue
        old_context, old_speed = context_and_speed(before)
        after = forecast(inputs)
        context, speed = context_and_speed(after)
        if speed >= 0.99 * old_speed:
            continue
        assert context >= old_context, "it is both slower and shorter"
        if context * speed >= 1.5 * old_context * old_speed:
            continue
        # Otherwise it must read prompts so much faster that the old session gets shorter.
        assert shortest_session_s(inputs, old_context) < shortest_session_s(others, old_context)
        # That only shows that such a plan exists. The chosen one may pay for its layout, no more.
        old_s, new_s = (
            rated_workload_seconds(inputs, plan.pipelines[0].placement, old_context)
            for plan in (before, after)
        )
        assert new_s < LAYOUT_GAIN * old_s


def test_an_idle_pc_does_not_change_the_plan_of_a_fast_card() -> None:
    card = pc("a", "rtx-4090")
    alone = forecast(home("gemma4:31b", card))
    assert alone.context < AGENT_CONTEXT
    assert forecast(home("gemma4:31b", card, office_pc("b"))).pipelines == alone.pipelines


@pytest.mark.parametrize(
    ("model", "num_devices"),
    [
        pytest.param("qwen3.5:9b", 2, id="half-the-speed-for-ten-times-the-context"),
        pytest.param("qwen3:8b", 1, id="a-quarter-of-the-speed-for-four-times-the-context"),
    ],
)
def test_a_small_card_takes_its_cpu_only_for_a_larger_product(model: str, num_devices: int) -> None:
    [pipeline] = forecast(home(model, pc("a", "rtx-4060"))).pipelines
    assert len(node_ids_of(pipeline.placement)) == num_devices


def test_a_slow_mac_is_not_taken_for_a_third_more_context() -> None:
    mac = make_hypothetical_node("b", find_machine("m4-pro-24"))
    entry = find_catalog_entry("qwen3.8:27b")
    cost = entry.cost_with_vision(entry.gguf[0])
    inputs = inputs_from_records("", cost, [pc("a", "rtx-4090"), mac])
    plan = forecast(inputs)
    assert AGENT_CONTEXT / 1.5 < plan.context < AGENT_CONTEXT
    assert node_ids_of(plan.pipelines[0].placement) == {"a"}
    assert forecast(with_exact_context(inputs, AGENT_CONTEXT)).pipelines


def test_a_longer_plan_that_is_no_slower_needs_no_larger_product() -> None:
    entry = find_catalog_entry("qwen3.6:35b")
    macs = [make_hypothetical_node(name, find_machine("m4-16")) for name in "abc"]
    inputs = inputs_from_records("", entry.cost_with_vision(entry.repositories[0]), macs)
    old_context, old_speed = context_and_speed(forecast(without_machine(inputs, "c")))
    context, speed = context_and_speed(forecast(inputs))
    assert old_context < context == AGENT_CONTEXT
    assert context * speed < 1.5 * old_context * old_speed


def test_the_choice_stands_once_its_context_is_the_minimum() -> None:
    """The leader raises a model's minimum to the context with which it has served."""
    rng = random.Random(0)
    for _ in range(20):
        inputs = random_home(rng)
        tokens = choose_context(inputs).settings.min_kv_tokens
        served = replace(inputs, settings=replace(inputs.settings, min_kv_tokens=tokens))
        assert choose_context(served).settings.min_kv_tokens == tokens
