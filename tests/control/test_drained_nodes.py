"""What a drain does to running answers, and when it cannot finish."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.causes import Cause
from pxd.cluster.drained_nodes import find_models_blocking_drain
from pxd.planning.model import PlanSettings
from pxd.planning.result import PlanInputs, ReplanInputs
from pxd.serving.requests.generation import Generation, GenerationFailed, NotReady, Sampling
from tests.planning.clusters import model_of
from tests.serving.harness import LAYERS, ServingCluster
from tests.serving.prompts import ask, expected, prompt


async def force(cluster: ServingCluster, name: str) -> None:
    """Its stages end while the plan still has them."""
    cluster.update(name, drain="forced")
    cluster.nodes[name].stages.reconcile_again()
    await cluster.until(lambda: not cluster.members[name].record.stages)
    assert all(executor.scope.cancel_called for executor in cluster.nodes[name].executors)


@pytest.mark.slow
async def test_running_request_fails_over_from_a_force_drained_node(clock: MockClock) -> None:
    async with ServingCluster("a", "b", "c").running() as cluster:
        await cluster.ready(cluster.publish("a", "b"))
        cluster.nodes["a"].pace, text = 0.1, ""
        ingress, generation = (
            cluster.nodes["b"].ingress,
            Generation(max_tokens=20, sampling=Sampling(temperature=0)),
        )
        async with await ingress.generate("sums", prompt("hello"), generation) as answer:
            async for delta in answer:
                if not text:
                    await force(cluster, "b")
                    cluster.publish("a", "c")
                text += delta.text
        assert (text, answer.recoveries) == (expected("hello", 20, 2), 1)


async def test_requests_do_not_wait_for_a_model_that_a_drain_has_stopped(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        plan = cluster.publish("a", "b")
        await cluster.ready(plan)
        [model], a = plan.models, cluster.nodes["a"]
        inputs = PlanInputs(model=model_of(LAYERS), offers=(), settings=PlanSettings())
        replan_inputs = ReplanInputs(inputs=inputs, previous=(model.pipelines[0].placement,))
        waiting = replace(
            model,
            pipelines=(),
            state="waiting",
            cause=Cause("no-memory"),
            replan_inputs=replan_inputs,
        )

        cluster.update("b", drain="graceful")
        stays = replace(plan, models=(replace(waiting, retiring=model.pipelines),))
        moves = replace(plan, models=(replace(model, retiring=model.pipelines),))
        assert find_models_blocking_drain("b", stays, cluster.members) == ["sums"]
        assert find_models_blocking_drain("a", stays, cluster.members) == []
        assert find_models_blocking_drain("b", moves, cluster.members) == []

        a.pace = 0.1
        generation = Generation(max_tokens=20, sampling=Sampling(temperature=0))
        async with await a.ingress.generate("sums", prompt("hello"), generation) as answer:
            deltas = aiter(answer)
            await anext(deltas)
            await force(cluster, "b")
            a.take(replace(plan, models=(waiting,)))
            with trio.fail_after(5), pytest.raises(GenerationFailed, match="b is drained"):
                [delta async for delta in deltas]
        with trio.fail_after(5), pytest.raises(NotReady, match="b is drained"):
            await ask(a, "hello")
