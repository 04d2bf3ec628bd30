"""A draft model for a whole pipeline: the same outputs in fewer steps."""

import random

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.pipeline_status import head_report
from pxd.cluster.plans import DRAFT_PREFIX, ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.cluster.records import StageReport
from pxd.executors.protocol import LoadSpec, StageInfo
from pxd.wire import Step
from tests.serving.harness import (
    LAYERS,
    ArithmeticExecutor,
    ServingCluster,
    ServingNode,
    next_token,
)
from tests.serving.test_serving import ask, expected
from tests.specs import spec

DRAFT = ModelPlan(name="draft", spec=spec(layers=LAYERS), resumes=True)
LENGTH = 100


class DraftExecutor(ArithmeticExecutor):
    """As a draft, knows what the model says in `right` of all cases."""

    stages = 1
    right = 1.0

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        self.is_draft = spec.path.endswith("draft")
        return await super().load(spec, progress)

    def draw(self, values: list[float]) -> int:
        if not self.is_draft:
            return super().draw(values)
        token = next_token([int(value) - 1 for value in values], self.stages)
        return token if random.Random(sum(values)).random() < self.right else 3


async def serve(cluster: ServingCluster, names: str, right: float, delay: float) -> Plan:
    """Serve over these nodes, with a draft at the first one that is right that often."""
    kind = type("Kind", (DraftExecutor,), {"stages": len(names), "right": right})
    for node in cluster.nodes.values():
        node.executor_type, node.delay, node.pace = kind, delay, 0.001

        def drafts(plan: Plan, me: str = node.peer_id) -> list[tuple[ModelPlan, PipelinePlan]]:
            lines = [line for model in plan.models for line in model.pipelines if line.head == me]
            stages = (StagePlan(me, 0, LAYERS),)
            return [(DRAFT, PipelinePlan(DRAFT_PREFIX + line.id, stages)) for line in lines]

        node.stages.drafts = drafts
    plan = cluster.publish(*names)
    await cluster.ready(plan)
    await cluster.until(lambda: state_of_draft(cluster, plan) == "ready")
    return plan


def report_of_draft(cluster: ServingCluster, plan: Plan) -> StageReport:
    [pipeline] = plan.models[0].pipelines
    report = head_report(pipeline, cluster.members, DRAFT_PREFIX)
    return report or StageReport(model="", pipeline="", start=0, end=0, state="failed")


def state_of_draft(cluster: ServingCluster, plan: Plan) -> str:
    return report_of_draft(cluster, plan).state


def draft_of(node: ServingNode) -> ArithmeticExecutor:
    return [each for each in node.executors if each.is_draft][-1]  # type: ignore[attr-defined]


async def passes(cluster: ServingCluster, text: str) -> int:
    """How many passes an answer takes; it must be right."""
    before = len(cluster.frames)
    assert (await ask(cluster.nodes["a"], text, LENGTH))[0] == expected(text, LENGTH, 2)
    frames = [frame for _, to, frame in cluster.frames[before:] if to == "b"]
    return sum(isinstance(frame, Step) and bool(frame.rows) for frame in frames)


@pytest.mark.parametrize(("right", "least", "most"), [(1.0, 0, 0.3), (0.0, 0.95, 1.1)])
async def test_a_draft_saves_passes_if_it_is_right(
    clock: MockClock, right: float, least: float, most: float
) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        await serve(cluster, "ab", right, delay=0.05)
        await passes(cluster, "hello")
        tokens = len(expected("there", LENGTH, 2).split("]")) - 1
        assert least * tokens <= await passes(cluster, "there") <= most * tokens + 3


async def test_a_draft_that_dies_or_hangs_costs_only_its_draft_tokens(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        plan = await serve(cluster, "ab", 1.0, delay=0.05)
        await passes(cluster, "hello")
        draft_of(cluster.nodes["a"]).die("killed")
        await passes(cluster, "there")
        await cluster.until(lambda: state_of_draft(cluster, plan) == "ready")
        fewest = await passes(cluster, "again")
        draft = draft_of(cluster.nodes["a"])

        async def hang(*_: object) -> None:
            await trio.sleep_forever()

        draft.step = hang  # type: ignore[assignment,method-assign]
        assert await passes(cluster, "hang on") > fewest


async def test_another_model_becomes_the_draft(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        plan = await serve(cluster, "ab", 1.0, delay=0.05)
        stages = cluster.nodes["a"].stages
        [(_, line)] = stages.drafts(plan)
        stages.drafts = lambda _: [(replace(DRAFT, name="other-draft"), line)]
        stages.reconcile_again()
        await cluster.until(lambda: report_of_draft(cluster, plan).model == "other-draft")
        await cluster.until(lambda: state_of_draft(cluster, plan) == "ready")
        assert await passes(cluster, "hello") < LENGTH / 2


@pytest.mark.slow
@pytest.mark.parametrize("names", ["a", "ab", "abc"])
@pytest.mark.extended("[a]", "[ab]")
async def test_answers_are_those_without_a_draft(clock: MockClock, names: str) -> None:
    """Batches of 1 to 8 requests, while executors of drafts and stages die."""
    dice = random.Random(names)
    async with ServingCluster("a", "b", "c").running() as cluster:
        await serve(cluster, names, right=0.8, delay=0.01)

        async def one(text: str, node: ServingNode) -> None:
            count = dice.randint(1, 40)
            assert (await ask(node, text, count))[0] == expected(text, count, len(names))

        async def kill() -> None:
            await trio.sleep(dice.random())
            victim = dice.choice([cluster.nodes[name] for name in names])
            dice.choice(victim.executors[-2:]).die("killed")

        for batch in range(40):
            async with trio.open_nursery() as nursery:
                for number in range(dice.randint(1, 8)):
                    node = cluster.nodes[dice.choice("abc")]
                    nursery.start_soon(one, f"{batch} {number}", node)
                if batch % 8 == 7:
                    nursery.start_soon(kill)
