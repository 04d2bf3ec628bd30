"""Stages on several devices of one node. "a#1" is the second device of node a."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.pipeline_status import pipeline_status
from pxd.cluster.plan_acceptance import find_plan_error
from pxd.serving.requests.generation import Generation, Sampling
from pxd.serving.requests.routing.candidates import build_candidates
from pxd.wire import CopyDone
from tests.serving.harness import ServingCluster
from tests.serving.prompts import ask, expected, prompt


@pytest.mark.parametrize(
    "devices", ["a a#1", "a#2 a#1 a", "b a#1 a", "a#1 b a", "a b#1 b", "b#1"], ids=str
)
async def test_pipeline_output_is_correct_for_any_order_of_devices(
    devices: str, clock: MockClock
) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        plan = cluster.publish(*devices.split())
        assert not find_plan_error(plan)
        await cluster.ready(plan)
        [pipeline] = plan.models[0].pipelines
        for name, node in cluster.nodes.items():
            assert (await ask(node, "hello"))[0] == expected("hello", 20, len(pipeline.stages))
            own = {(stage.device, stage.start) for stage in pipeline.stages if stage.node == name}
            assert {(each.device, each.start) for each in node.executors} == own


@pytest.mark.parametrize("victim", [0, 1])
async def test_request_survives_executor_death_and_only_that_device_restarts(
    victim: int, clock: MockClock
) -> None:
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a", "a#1"))
        node, text = cluster.nodes["a"], ""
        node.pace = 0.01
        generation = Generation(max_tokens=20, sampling=Sampling(temperature=0))
        async with await node.ingress.generate("sums", prompt("hello"), generation) as answer:
            async for delta in answer:
                if delta.text and not text:
                    next(each for each in node.executors if each.device == victim).die("killed")
                text += delta.text
        assert text == expected("hello", 20, 2)
        restarts = {each.device: each.num_restarts for each in cluster.members["a"].record.stages}
        assert restarts == {victim: 1, 1 - victim: 0}


async def test_layers_that_move_to_another_device_are_loaded_there(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a", "a#1"))
        await cluster.ready(cluster.publish("a", "a#2"))
        assert sorted(each.device for each in cluster.nodes["a"].executors) == [0, 1, 2]
        assert (await ask(cluster.nodes["a"], "hello"))[0] == expected("hello", 20, 2)


async def test_build_candidates_counts_load_per_pipeline_on_one_node(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster, trio.open_nursery() as nursery:
        plans = [cluster.make_plan(device) for device in ("a", "a#1")]
        pipelines = tuple(plan.models[0].pipelines[0] for plan in plans)
        model = replace(plans[0].models[0], pipelines=pipelines)
        node, plan = cluster.nodes["a"], replace(plans[0], models=(model,))
        node.take(plan)
        await cluster.ready(plan)
        node.gate = trio.Event()
        for text in "xyz":
            nursery.start_soon(ask, node, text)
        await cluster.until(lambda: cluster.members["a"].record.num_running == 3)
        states = [pipeline_status(pipeline, cluster.members) for pipeline in pipelines]
        loads = [each.load for each in build_candidates(model, states, cluster.members, 1)]
        assert sorted(loads) == [1, 2]
        node.gate.set()


async def test_copy_done_from_device_without_a_stage_is_ignored(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        await cluster.ready(cluster.publish("a", "b"))
        [head] = cluster.nodes["a"].heads._heads.values()
        frame = CopyDone(pipeline=head.pipeline.id, session=head.state.session, event=0, device=3)
        await cluster.nodes["b"].network.send("a", frame)
        assert (await ask(cluster.nodes["b"], "hello"))[0] == expected("hello", 20, 2)
