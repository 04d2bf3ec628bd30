"""How many steps a stage takes, and what becomes of them when its executor dies."""

from pathlib import Path

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from pxd.cluster.plans import SPARE_PREFIX, Epoch, PipelinePlan, StagePlan, pipeline_id
from pxd.executors.protocol import LoadSpec, StageInfo
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.serving.pipeline.stage import MAX_IN_FLIGHT
from pxd.wire import ModelVariant, Nack, Sampled, Step, Tensor
from tests.serving.harness import ArithmeticExecutor, FakeModels, ServingCluster
from tests.serving.prompts import NAMES, ask, expected

SESSION = 7


def make_step(pipeline: str, number: int) -> Step:
    return Step(
        pipeline=pipeline, session=SESSION, step=number, rows=(), tensor=Tensor("i32", (0,))
    )


async def feed_too_many(cluster: ServingCluster, nursery: trio.Nursery) -> list[int]:
    """Feed node a with two steps more than it takes; returns those that it has taken so far."""
    plan = cluster.publish("a")
    await cluster.ready(plan)
    [pipeline] = plan.models[0].pipelines
    node, fed = cluster.nodes["a"], []
    node.gate = trio.Event()

    async def feed() -> None:
        for number in range(MAX_IN_FLIGHT + 2):
            await node.stages.receive_step("a", make_step(pipeline.id, number), b"")
            fed.append(number)

    nursery.start_soon(feed)
    await trio.testing.wait_all_tasks_blocked()
    return fed


def answers(cluster: ServingCluster, kind: type[Nack | Sampled]) -> list[int]:
    """Those to steps of `make_step`, not to what the head sends."""
    found = [frame for _, _, frame in cluster.frames if isinstance(frame, kind)]
    return [frame.step for frame in found if frame.session == SESSION]


async def test_steps_beyond_what_is_under_way_wait_and_keep_their_order(
    clock: trio.testing.MockClock,
) -> None:
    everything = [*range(MAX_IN_FLIGHT + 2)]
    async with ServingCluster("a").running() as cluster, trio.open_nursery() as nursery:
        fed = await feed_too_many(cluster, nursery)
        assert fed == everything[:MAX_IN_FLIGHT]
        cluster.nodes["a"].gate.set()
        await cluster.until(lambda: len(answers(cluster, Sampled)) == len(everything))
        assert answers(cluster, Sampled) == fed == everything


async def test_every_step_that_a_dead_executor_had_is_answered(
    clock: trio.testing.MockClock,
) -> None:
    async with ServingCluster("a").running() as cluster, trio.open_nursery() as nursery:
        fed = await feed_too_many(cluster, nursery)
        cluster.nodes["a"].executors[0].die("killed by signal 9")
        await cluster.until(lambda: len(fed) == MAX_IN_FLIGHT + 2)
        await cluster.until(lambda: len(answers(cluster, Nack)) == len(fed))
        assert sorted(answers(cluster, Nack)) == fed
        assert not answers(cluster, Sampled)


async def test_what_stays_loaded_as_a_spare_is_not_loaded_again(
    clock: trio.testing.MockClock,
) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        first = cluster.publish("a", "b")
        await cluster.ready(first)
        [model] = first.models
        [pipeline] = model.pipelines
        waiting = replace(model, pipelines=(), state="waiting", spares=pipeline.stages)
        for node in cluster.nodes.values():
            node.take(replace(first, epoch=Epoch(1, "a", 99), models=(waiting,)))
        await trio.testing.wait_all_tasks_blocked()
        [report] = cluster.members["a"].record.stages
        assert (report.state, report.pipeline.startswith(SPARE_PREFIX)) == ("ready", True)
        cluster.version = 99
        await cluster.ready(cluster.publish("a", "b"))
        assert [len(node.executors) for node in cluster.nodes.values()] == [1, 1]


async def test_another_variant_is_loaded_again_from_the_same_files(
    clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    revisions, variants = set(), []

    async def directory(_: object, name: str, revision: str, *__: object, **___: bool) -> Path:
        revisions.add(revision)
        return Path(name)

    class Recording(ArithmeticExecutor):
        async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
            variants.append(spec.variant)
            return await super().load(spec, progress)

    monkeypatch.setattr(FakeModels, "fetch_layers", directory)
    wanted = [ModelVariant(), ModelVariant(scaled_context=1024)]
    async with ServingCluster("a").running() as cluster:
        cluster.nodes["a"].executor_type = Recording
        for variant in wanted:
            plan = cluster.make_plan("a")
            model = replace(
                plan.models[0],
                spec=replace(plan.models[0].spec, revision="f"),
                variant=variant,
            )
            line = replace(model.pipelines[0], id=model.variant_id)
            plan = replace(plan, models=(replace(model, pipelines=(line,)),))
            cluster.nodes["a"].take(plan)
            await cluster.ready(plan)
    assert (revisions, variants) == ({"f"}, wanted)


async def test_a_stage_skips_what_the_previous_one_runs(clock: trio.testing.MockClock) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish("a", "b"))
        executors = cluster.nodes["b"].executors
        plan = cluster.make_plan("c", "b")
        stages = StagePlan("c", 0, 5), StagePlan("b", 3, 6)
        pipeline = PipelinePlan(pipeline_id("sums", "", stages), stages)
        plan = replace(plan, models=(replace(plan.models[0], pipelines=(pipeline,)),))
        for node in cluster.nodes.values():
            node.take(plan)
        assert (await ask(cluster.nodes["a"], "hello"))[0] == expected("hello", 20, 2)
        assert [executor.start for executor in executors] == [5]
        executors[0].die("killed by signal 9")
        await cluster.until(lambda: len(executors) == 2)
        await cluster.ready(plan)
        assert executors[1].start == 5
        await cluster.ready(cluster.publish("a", "b"))
        assert [executor.start for executor in executors] == [5, 3]


async def test_a_step_lost_between_two_stages_is_noticed_by_the_head(
    clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when both machines slept, and one was awake before the other."""
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish(*NAMES))
        cluster.nodes["c"].delay = 1.0
        # No record has to change for this.
        monkeypatch.setattr(cluster, "on_change", lambda: None)

        async def cut() -> None:
            await cluster.until(lambda: cluster.nodes["b"].executors[0].steps > 2)
            cluster.hub.cut("b", "c")
            cluster.hub.heal("b", "c")

        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut)
            assert (await ask(cluster.nodes["a"], "hello", 5))[0] == expected("hello", 5, 3)
        assert trio.current_time() - began < 30


async def test_every_stage_tells_the_head_of_frames_lost_on_the_way_to_it(
    clock: trio.testing.MockClock,
) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish(*NAMES))
        for name in ("b", "c"):
            await cluster.nodes[name].stages.on_frames_lost("a")
        await trio.sleep(1)
        reported = [peer for peer, _, frame in cluster.frames if isinstance(frame, Nack)]
        assert sorted(reported) == ["b", "c"]


async def test_the_report_says_when_requests_queue_for_capacity(
    clock: trio.testing.MockClock,
) -> None:
    async with ServingCluster("a").running() as cluster:
        node, member = cluster.nodes["a"], cluster.members["a"]
        node.kv_tokens, node.pace = 8 * BLOCK_TOKENS, 0.5
        await cluster.ready(cluster.publish("a"))
        for letters, queues in (("a", False), ("abc", True)):
            async with trio.open_nursery() as nursery:
                for letter in letters:
                    nursery.start_soon(ask, node, letter * 4 * BLOCK_TOKENS, 5)
                await trio.sleep(100)  # Steps have run since all arrived, and no prompt is done.
                assert member.record.stages[0].queued == queues
        await cluster.until(lambda: not member.record.stages[0].queued)
