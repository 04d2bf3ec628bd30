"""Plans for many machines and many users."""

from itertools import pairwise, permutations

import pytest
from msgspec.structs import replace

from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records
from pxd.models.catalog import find_catalog_entry
from pxd.planning.context import (
    can_hold_model,
    with_exact_context,
    with_min_requests,
)
from pxd.planning.context_choice import choose_context
from pxd.planning.forecast import forecast
from pxd.planning.links import Link
from pxd.planning.machines import find_machine
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.replan import choose_replan_context, replan
from pxd.planning.result import LoadedRange, PlanInputs, ReplanInputs
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import TOKENS_PER_REQUEST, CacheSizes
from pxd.views.shortage import explain_shortage


def make_inputs(
    model: str, machines: list[str], *, gguf: bool = True, ram_gib: int = 128
) -> PlanInputs:
    entry = find_catalog_entry(model)
    assert entry is not None
    cost = entry.cost(entry.gguf[0] if gguf else entry.repositories[0])
    nodes = [
        make_hypothetical_node(f"n{index:02}", find_machine(machine), ram_gib=ram_gib)
        for index, machine in enumerate(machines)
    ]
    return inputs_from_records(model, cost, nodes)


def with_parallel(inputs: PlanInputs, count: int) -> PlanInputs:
    return with_min_requests(choose_context(inputs), count)


def test_parallel_40_adds_stages_and_keeps_agent_context() -> None:
    inputs = make_inputs("glm-5.3-flash", 12 * ["m4-pro-48"])
    plan = forecast(with_parallel(inputs, 40))
    stages = plan.pipelines[0].stages
    assert len(stages) > len(forecast(inputs).pipelines[0].stages)
    assert all(stage.layout.requests >= 40 and stage.layout.batch >= 512 for stage in stages)
    assert plan.context == AGENT_CONTEXT


def test_parallel_takes_idle_machines_only_if_they_cannot_hold_a_replica() -> None:
    def count_stages(num_machines: int) -> int:
        inputs = make_inputs("glm-5.3-flash", num_machines * ["m4-pro-48"])
        return len(forecast(with_parallel(inputs, 40)).pipelines[0].stages)

    assert (count_stages(12), count_stages(16)) == (11, 8)


def test_layer_stored_on_disk_does_not_change_splits_at_parallel_40() -> None:
    inputs = with_parallel(make_inputs("glm-5.3-flash", 12 * ["m4-pro-48"]), 40)
    pulled = ReplanInputs(inputs=inputs, max_pipelines=1, stored=(LoadedRange("n03", 0, 1),))
    [pipeline] = replan(choose_replan_context(pulled)).pipelines
    [fresh] = forecast(inputs).pipelines
    assert [stage.end for stage in pipeline.stages] == [stage.end for stage in fresh.stages]


def test_replan_keeps_8_request_slots_when_one_node_stores_all_layers() -> None:
    inputs = make_inputs("qwen3.6:35b", 2 * ["m4-pro-24"])
    pulled = ReplanInputs(inputs=inputs, max_pipelines=1, stored=(LoadedRange("n00", 0, 40),))
    [pipeline] = replan(choose_replan_context(pulled)).pipelines
    assert pipeline.stages[0].layout.requests == 8


def test_replan_keeps_stage_count_when_one_node_has_no_stored_layers() -> None:
    inputs = with_parallel(make_inputs("glm-5.3-flash", 12 * ["m4-pro-48"]), 40)
    [fresh] = forecast(inputs).pipelines
    stored = tuple(LoadedRange(*stage) for stage in fresh.placement if stage[0] != "n05")
    wiped = ReplanInputs(inputs=inputs, max_pipelines=1, stored=stored)
    [pipeline] = replan(choose_replan_context(wiped)).pipelines
    assert len(pipeline.stages) == len(fresh.stages)
    assert len(set(pipeline.placement) - set(fresh.placement)) <= 1


def test_replan_after_losing_gpu_memory_adds_stage_and_moves_few_layers() -> None:
    inputs = make_inputs("qwen3.5:122b", ["rtx-3090", "rtx-5070-ti", "m4-pro-24"], ram_gib=32)
    [before] = forecast(inputs).pipelines
    card, *others = inputs.offers
    inputs = replace(inputs, offers=(replace(card, taken=6 << 30), *others))
    repair = ReplanInputs(inputs=inputs, previous=(before.placement,), max_pipelines=1)
    [after] = replan(choose_replan_context(repair)).pipelines
    old, new = (
        {(node, layer) for node, start, end in pipeline.placement for layer in range(start, end)}
        for pipeline in (before, after)
    )
    assert len(after.stages) > len(before.stages)
    assert len(new - old) <= 6


def test_replan_of_two_broken_replicas_keeps_both_surviving_heads() -> None:
    inputs = make_inputs("qwen3.6:27b", 4 * ["m4-pro-24"])
    broken = tuple(((node, 0, 32), (f"lost-{node}", 32, 64)) for node in ("n00", "n01"))
    plan = replan(choose_replan_context(ReplanInputs(inputs=inputs, previous=broken)))
    assert {pipeline.stages[0].node for pipeline in plan.pipelines} == {"n00", "n01"}


def test_shortage_at_parallel_40_suggests_a_parallel_or_context_that_fits() -> None:
    inputs = make_inputs("glm-5.3-flash", 7 * ["m4-pro-48"])
    shortage = forecast(with_parallel(inputs, 40)).shortage
    assert shortage is not None
    assert forecast(with_parallel(inputs, shortage.fitting_requests)).pipelines
    assert not can_hold_model(with_parallel(inputs, shortage.fitting_requests + 1))
    shorter = with_exact_context(inputs, shortage.fitting_context)
    assert forecast(with_parallel(shorter, 40)).pipelines
    text = explain_shortage(shortage, {}, model="M")
    assert f"`pxd set M --parallel {shortage.fitting_requests}`" in text
    assert f"`pxd set M --parallel 40 --context {shortage.fitting_context}`" in text


def test_parallel_reserves_states_and_blocks_on_mlx() -> None:
    inputs = make_inputs("qwen3.6:27b", 4 * ["m4-pro-48"], gguf=False)
    cost = inputs.model
    for stage in forecast(with_parallel(inputs, 64)).pipelines[0].stages:
        layers = slice(stage.start, stage.end)
        token_bytes = sum(cost.kv_bytes_per_token[layers])
        sizes = CacheSizes(token_bytes, sum(cost.state_bytes[layers]), 0, stage.layout.min_requests)
        cache_bytes = stage.kv_bytes - stage.layout.attention_bytes
        assert sizes.max_requests(cache_bytes) == 64
        assert sizes.num_blocks(cache_bytes) * BLOCK_TOKENS >= 64 * TOKENS_PER_REQUEST


def test_spare_memory_adds_request_slots_unless_has_other_models() -> None:
    alone = make_inputs("qwen3.5:122b", 3 * ["m4-pro-48"])
    shared = replace(alone, settings=replace(alone.settings, has_other_models=True))
    [larger] = forecast(alone).pipelines
    [smaller] = forecast(shared).pipelines
    assert larger.placement == smaller.placement
    assert smaller.stages[0].layout.requests < 8
    assert larger.stages[0].layout == replace(smaller.stages[0].layout, requests=12)


def test_larger_min_kv_tokens_changes_neither_layout_nor_context() -> None:
    inputs = make_inputs("qwen3.5:122b", 3 * ["rtx-5090"])
    before = forecast(inputs)
    after = forecast(replace(inputs, settings=replace(inputs.settings, min_kv_tokens=98_304)))
    assert after.pipelines[0].stages[0].layout == before.pipelines[0].stages[0].layout
    assert after.context == before.context


def test_unused_machines_do_not_shorten_the_context() -> None:
    cards = 3 * ["rtx-5090"]
    with_laptops = forecast(make_inputs("qwen3.5:122b", [*cards, "m4-16", "m4-16"]))
    assert with_laptops.context == forecast(make_inputs("qwen3.5:122b", cards)).context


def test_idle_gpus_are_used_before_ram() -> None:
    [pipeline] = forecast(make_inputs("glm-5.3-flash", 12 * ["rtx-4090"])).pipelines
    assert len(pipeline.stages) > 9


@pytest.mark.parametrize("replicas", [2, None], ids=["two", "all"])
def test_six_gpus_form_two_replicas_of_three_stages(replicas: int | None) -> None:
    plan = forecast(make_inputs("gpt-oss:120b", 6 * ["rtx-3090"]), replicas)
    assert [len(pipeline.stages) for pipeline in plan.pipelines] == [3, 3]


@pytest.mark.slow
def test_high_load_adds_replica_of_dense_model_on_pcs_with_much_ram() -> None:
    inputs = make_inputs("llama3.3:70b", 6 * ["rtx-5090"])
    [first] = forecast(inputs).pipelines
    crowded = ReplanInputs(inputs=inputs, previous=(first.placement,), max_pipelines=2, load=20)
    assert len(replan(choose_replan_context(crowded)).pipelines) == 2


@pytest.mark.slow
@pytest.mark.parametrize("rtt_s", [0.006, 0.05])
def test_stages_are_grouped_by_site_to_minimize_cross_site_hops(rtt_s: float) -> None:
    inputs = make_inputs("kimi-k2.5", 8 * ["m4-max-128"])
    sites = {offer.id: index % 3 for index, offer in enumerate(inputs.offers)}
    links = tuple(
        Link(a, b, 0.001 if sites[a] == sites[b] else rtt_s) for a, b in permutations(sites, 2)
    )
    # A machine may have begun to fetch the model before the plan is made.
    for stored in [(), *((LoadedRange(node, 0, 1),) for node in sites)]:
        pulled = ReplanInputs(inputs=replace(inputs, links=links), max_pipelines=1, stored=stored)
        [pipeline] = replan(choose_replan_context(pulled)).pipelines
        ring = [sites[stage.node] for stage in (*pipeline.stages, pipeline.stages[0])]
        assert sum(1 for here, there in pairwise(ring) if here != there) == 3


def test_replan_fits_drafter_on_last_stage_without_offloading_experts() -> None:
    inputs = make_inputs("deepseek-v4:flash", 8 * ["rtx-4090"])
    for stored in [(), (LoadedRange("n03", 0, 1),)]:
        pulled = ReplanInputs(inputs=inputs, max_pipelines=1, stored=stored)
        [pipeline] = replan(choose_replan_context(pulled)).pipelines
        assert pipeline.stages[-1].layout.draft_bytes
        assert not any(stage.host_layers for stage in pipeline.stages)


@pytest.mark.slow
def test_replan_under_load_keeps_existing_pipelines_despite_one_slow_head() -> None:
    inputs = make_inputs("deepseek-v4:flash", 14 * ["rtx-4090"])
    previous = tuple(pipeline.placement for pipeline in forecast(inputs, 2).pipelines)
    # One slow timing makes a new division look better.
    head, _, _ = previous[0][0]
    offers = tuple(
        replace(offer, bandwidth=offer.bandwidth / 3) if offer.id == head else offer
        for offer in inputs.offers
    )
    inputs = replace(inputs, offers=offers)
    crowded = ReplanInputs(inputs=inputs, previous=previous, max_pipelines=3, load=20)
    plan = replan(choose_replan_context(crowded))
    assert {pipeline.placement for pipeline in plan.pipelines} >= set(previous)
