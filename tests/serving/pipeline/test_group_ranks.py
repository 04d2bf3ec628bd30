"""Groups of real worker processes with the toy backend, between daemons in one trio loop."""

import functools
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import trio
from msgspec.structs import replace

from pxd.cluster.plans import PipelinePlan, RankPlan, StagePlan, pipeline_id
from pxd.cluster.records import StageReport
from pxd.executors.protocol import LoadSpec
from pxd.executors.runner import ForwardBatch
from pxd.executors.worker_process import WorkerExecutor
from pxd.models.hugging_face import DEMO_DIRECTORY
from pxd.process.child_process import worker_environment
from pxd.serving.pipeline import group_ranks
from pxd.serving.readiness import readiness
from pxd.serving.requests.generation import Generation, Message
from pxd.wire import CollectiveKind, Row, Tensor
from tests.executors.toy.group_worker import BLOCKS, load_shard
from tests.serving.harness import EOS, FakeModels, FakeTokenizer, ServingCluster, ServingNode

pytestmark = pytest.mark.slow

LAYERS = 8
WORKER = [sys.executable, "-m", "tests.executors.toy.group_worker"]


class Groups(ServingCluster):
    """`workers` are all processes that each node has started."""

    def __init__(self, names: str, data: Path, offload_gib: float = 0) -> None:
        super().__init__(*names)
        self.workers: dict[str, list[WorkerExecutor]] = {name: [] for name in names}
        for name, node in self.nodes.items():
            node.open_executor = functools.partial(self._open, name)
            node.settings = replace(node.settings, data_dir=data / name, kv_offload=offload_gib)

    def _open(self, name: str, *_: object) -> WorkerExecutor:
        environment = worker_environment() | {"PXD_SANDBOX": "off", "OPENBLAS_NUM_THREADS": "1"}
        self.workers[name].append(WorkerExecutor(WORKER, environment=environment))
        return self.workers[name][-1]

    async def serve(self, *stages: StagePlan) -> None:
        self.pipeline = PipelinePlan(pipeline_id("sums", "", stages), stages)
        plan = self.make_plan("a")
        model = replace(plan.models[0], layers=LAYERS, pipelines=(self.pipeline,))
        for node in self.nodes.values():
            node.take(replace(plan, models=(model,)))
        await self.serves()

    async def serves(self) -> None:
        with trio.fail_after(60):
            await self.until(lambda: readiness(self.pipeline, self.members).ready)

    def report(self, name: str) -> StageReport:
        return self.members[name].record.stages[0]

    def signal(self, name: str, number: int) -> None:
        os.kill(self.workers[name][-1].pid, number)


def pair(nodes: str, start: int = 0, end: int = LAYERS, kind: CollectiveKind = "tls") -> StagePlan:
    other = RankPlan(nodes[1], int(nodes[0] == nodes[1]), 1)
    return StagePlan(nodes[0], start, end, share=1, other_ranks=(other,), collective=kind)


@pytest.fixture(autouse=True)
def _demo_and_short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    async def directory(*_: object, **__: object) -> Path:
        return DEMO_DIRECTORY

    monkeypatch.setattr(FakeModels, "directory", directory)
    monkeypatch.setattr(FakeModels, "verified", directory)
    monkeypatch.setattr(group_ranks, "WATCH_EVERY_S", 0.05)


@functools.cache
def alone(text: str, count: int) -> str:
    """The answer of the whole model, without an engine."""
    runner = load_shard(LoadSpec(path=str(DEMO_DIRECTORY), start=0, end=LAYERS), lambda _: None)
    new, position, answer = FakeTokenizer().encode_chat((Message("user", text),)), 0, []
    while len(answer) < count and EOS not in answer:
        inputs = Tensor("i32", (len(new),)), np.array(new, "<i4").tobytes()
        batch = ForwardBatch.build([Row(0, position, len(new), 1)], [range(BLOCKS)], *inputs)
        position, new = position + len(new), [int(runner.forward(batch).values.argmax())]
        answer += new
    return FakeTokenizer().add([token for token in answer if token != EOS])


async def check_answer(
    node: ServingNode, text: str, count: int = 12, meanwhile: Callable[[], object] | None = None
) -> int:
    """Returns the tokens that came from the prefix cache. `meanwhile` follows the first token."""
    generation, found = Generation(max_tokens=count, temperature=0), ""
    with trio.fail_after(60):
        async with await node.ingress.generate("sums", (Message("user", text),), generation) as out:
            async for delta in out:
                if meanwhile is not None and not found:
                    meanwhile()
                found += delta.text
    assert found == alone(text, count)
    assert bool(out.recoveries) == (meanwhile is not None)
    return out.cached_tokens


async def test_a_group_dies_as_one_and_its_answers_go_on(tmp_path: Path) -> None:
    async with Groups("abc", tmp_path).running() as cluster:
        await cluster.serve(pair("ab"))
        client = cluster.nodes["c"]
        await check_answer(client, "a question " * 7)
        assert await check_answer(client, "a question " * 7 + "and more") == 64

        await check_answer(client, "killed", 40, lambda: cluster.signal("b", signal.SIGKILL))
        assert [cluster.report(name).restarts for name in "ab"] == [0, 1]
        await check_answer(client, "stopped", 40, lambda: cluster.signal("a", signal.SIGSTOP))
        assert [cluster.report(name).hangs for name in "ab"] == [1, 0]
        assert [len(cluster.workers[name]) for name in "ab"] == [2, 2]
