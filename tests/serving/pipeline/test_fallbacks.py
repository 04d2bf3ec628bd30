"""One long prompt gets its answer from the first way to run the model that works."""

import errno
import os
from collections.abc import Callable

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.records import Device, FastPath, NodeRecord
from pxd.executors.client.fallbacks import REPEAT_WINDOW_S, ExecutorFailure, Fallbacks
from pxd.executors.protocol import ExecutorDied, LoadSpec, NoMemory, StageInfo
from pxd.executors.worker.messages import Suspects
from pxd.executors.worker.step_errors import classify_step_error
from pxd.models.catalog import suggest_other_format
from pxd.serving.requests.generation import GenerationFailed
from pxd.views.fallbacks import explain_disabled_fast_paths
from pxd.wire import NackCode, Step
from tests.serving.harness import ServingCluster, ServingNode
from tests.serving.pipeline.frail_executor import Frail
from tests.serving.prompts import ask, expected

GPU = Device(kind="cuda", tflops=1.0, executors=("sglang", "torch"))
GRAPHS, LONG = "cuda-graphs", "x" * 120
LADDER = ["graphs", "sglang", "torch"]


class Faulty(Frail):
    """Fails beyond 100 positions as `trouble` says, if its `way` is `broken`."""

    trouble, broken = "", ("",)

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        has_graphs = self.kind == "sglang" and not spec.left_out
        self.way = "graphs" if has_graphs else self.kind
        self.suspects = Suspects((GRAPHS,) * has_graphs, by_trial=self.trouble == "trial")
        if self.way in self.broken and self.trouble in ("trial", "no-memory"):
            raise (ExecutorDied if self.trouble == "trial" else NoMemory)("bang")
        paths = (FastPath(GRAPHS),) if has_graphs else spec.left_out * (self.kind == "sglang")
        return replace(await super().load(spec, progress), fast_paths=paths)

    def code_for(self, step: Step) -> NackCode | None:
        if self.way not in self.broken or all(r.position + r.count <= 100 for r in step.rows):
            return None
        if self.trouble == "health-check":
            self.fault = "bang"
        elif self.trouble != "steps":
            self.hung, self.was_killed = self.trouble == "hang", self.trouble == "killed"
            self.die("bang")
        return "executor-failed"


async def serve(cluster: ServingCluster, trouble: str, broken: list[str]) -> ServingNode:
    node = cluster.nodes["a"]
    node.executor_type = type("Broken", (Faulty,), {"trouble": trouble, "broken": broken})
    cluster.update("a", devices=(GPU,))
    await cluster.ready(cluster.publish("a"))
    return node


def ways(node: ServingNode) -> list[str]:
    return [executor.way for executor in node.executors if isinstance(executor, Faulty)]


def runs_with_graphs(node: ServingNode) -> Callable[[], bool]:
    return lambda: node.view.record.stages[0].fast_paths == (FastPath(GRAPHS),)


@pytest.mark.parametrize("trouble", ["trial", "steps", "crash", "hang", "health-check"])
@pytest.mark.parametrize("depth", [1, 2])
async def test_it_falls_back_until_somebody_resumes(
    clock: MockClock, trouble: str, depth: int
) -> None:
    async with ServingCluster("a").running() as cluster:
        node = await serve(cluster, trouble, broken := LADDER[:depth])
        assert (await ask(node, LONG, 5))[0] == expected(LONG, 5, 1)
        assert [*dict.fromkeys(ways(node))] == LADDER[: depth + 1]
        [path] = node.view.record.stages[0].fast_paths
        assert (path.name, path.cause) == ([GRAPHS, "SGLang"][depth - 1], trouble)
        assert explain_disabled_fast_paths((path,), "pxd resume")[0].endswith(
            "`pxd resume` tries again"
        )
        broken.clear()
        node.stages.reset_failures()
        await cluster.until(runs_with_graphs(node))


@pytest.mark.parametrize("trouble", ["steps", "crash"])
async def test_a_request_that_fails_in_every_way_turns_nothing_off(
    clock: MockClock, trouble: str
) -> None:
    async with ServingCluster("a").running() as cluster:
        node = await serve(cluster, trouble, LADDER)
        for _ in range(2):
            with pytest.raises(GenerationFailed, match="`pxd pull OWNER/REPO:Q4_K_M`"):
                await ask(node, LONG, 5)
            assert (await ask(node, "short", 5))[0] == expected("short", 5, 1)
            assert runs_with_graphs(node)()
            assert not node.view.record.downgrades
        assert trouble == "crash" or ways(node) == [*LADDER, "graphs"]


async def test_kills_and_lack_of_memory_cost_no_fast_path(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        node = await serve(cluster, "killed", LADDER)
        with pytest.raises(GenerationFailed, match=r"bang$"):
            await ask(node, LONG, 5)
        await trio.sleep(10)
        assert ways(node) == ["graphs"] * 3
    async with ServingCluster("a").running() as cluster:
        assert ways(await serve(cluster, "no-memory", ["graphs"])) == ["graphs", "torch"]


def test_rare_failures_do_not_count_and_others_last_until_the_weights_change() -> None:
    plan = ServingCluster("a").make_plan("a")
    [model], fallbacks = plan.models, Fallbacks(["op-offload"])
    first, crash = fallbacks.select(model, GPU), ExecutorFailure("crash", "bang", (GRAPHS,))
    outcomes = [
        fallbacks.record_failure(model, first, crash, n * REPEAT_WINDOW_S) for n in (0, 2, 2.5)
    ]
    assert outcomes == ["retry", "retry", "fall-back"]
    fallbacks.apply_plan(replace(plan, models=()))
    fallbacks.apply_plan(plan)
    assert fallbacks.select(model, GPU).code_path_key == ("sglang", GRAPHS, "op-offload")
    other = replace(model, spec=replace(model.spec, revision="other weights"))
    assert fallbacks.select(other, GPU) == first


def test_the_pull_names_the_other_format_of_a_known_model() -> None:
    node = NodeRecord(id="a", name="a", devices=(GPU,))
    gguf = suggest_other_format("Qwen/Qwen3-8B", node, is_gguf=False).split("`")[1].split()[-1]
    assert "Qwen3-8B-GGUF:" in gguf
    assert "GGUF" not in (back := suggest_other_format(gguf, node, is_gguf=True))
    assert "Qwen3-8B" in back


@pytest.mark.parametrize(
    ("error", "expected_ways"),
    [
        pytest.param(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), 1, id="full-disk"),
        pytest.param(RuntimeError("llama_decode returned 1: no slot"), 1, id="full-cache"),
        pytest.param(RuntimeError("llama_decode returned -3: failed"), 2, id="bad-kernel"),
    ],
)
async def test_a_lack_of_space_does_not_count_against_fast_paths(
    clock: MockClock, error: Exception, expected_ways: int
) -> None:
    async with ServingCluster("a").running() as cluster:
        node = await serve(cluster, "", [])
        [stage] = node.stages._stages.values()
        for _ in range(2):
            stage.supervisor.on_step_failed(classify_step_error(error), str(error))
            await trio.sleep(5)
        assert ways(node) == LADDER[:expected_ways]
