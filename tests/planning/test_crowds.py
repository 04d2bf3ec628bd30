"""Plans for many machines and many users."""

from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records
from pxd.models.catalog import find_catalog_entry
from pxd.planning.context import can_hold_model, with_exact_context, with_parallel
from pxd.planning.forecast import forecast
from pxd.planning.machines import find_machine
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.result import PlanInputs
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import TOKENS_PER_REQUEST, CacheSizes
from pxd.views.shortage import explain_shortage


def make_inputs(model: str, machines: list[str], *, gguf: bool = True) -> PlanInputs:
    entry = find_catalog_entry(model)
    assert entry is not None
    cost = entry.cost(entry.gguf[0] if gguf else entry.repositories[0])
    nodes = [
        make_hypothetical_node(f"n{index:02}", find_machine(machine), ram_gib=128)
        for index, machine in enumerate(machines)
    ]
    return inputs_from_records(model, cost, nodes)


def test_parallel_takes_more_machines_and_keeps_the_context() -> None:
    inputs = make_inputs("glm-5.3-flash", 12 * ["m4-pro-48"])
    plan = forecast(with_parallel(inputs, 40))
    stages = plan.pipelines[0].stages
    assert len(stages) > len(forecast(inputs).pipelines[0].stages)
    assert all(stage.layout.requests >= 40 and stage.layout.batch >= 512 for stage in stages)
    assert plan.context == AGENT_CONTEXT


def test_parallel_that_does_not_fit_names_settings_that_do() -> None:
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
