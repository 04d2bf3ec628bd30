"""An error says whether waiting can help, which decides what a batch job does."""

import pytest
from msgspec.structs import replace
from trio.testing import MockClock, wait_all_tasks_blocked

from pxd.cluster.plans import PreferredPlacement
from pxd.serving.requests.generation import RequestError
from tests.serving.harness import ServingCluster
from tests.serving.prompts import ask


@pytest.mark.parametrize(("length", "cause"), [(100, "temporary"), (300, "request")])
async def test_a_prompt_waits_only_if_it_fitted_with_the_absent_machine(
    length: int, cause: str, clock: MockClock
) -> None:
    cluster = ServingCluster("a", "b", "ingress")
    cluster.nodes["a"].kv_tokens = 64
    async with cluster.running():
        plan = cluster.make_plan("a")
        [model] = plan.models
        preferred = PreferredPlacement(
            placement=(),
            host_layers=0,
            machines={"b": "b"},
            context=256,
            workload_s=1.0,
            revision="",
            options=model.options,
        )
        plan = replace(plan, preferred={model.name: preferred})
        for node in cluster.nodes.values():
            node.take(plan)
        await cluster.ready(plan)
        await cluster.kill("b")
        await wait_all_tasks_blocked()
        with pytest.raises(RequestError) as refusal:
            await ask(cluster.nodes["ingress"], "x" * length)
        assert refusal.value.cause == cause
