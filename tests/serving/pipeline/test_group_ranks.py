"""Groups of real worker processes with the toy backend, between daemons in one trio loop."""

import functools
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.chat.conversation import MessageImage
from pxd.cluster.context_limits import context_limits
from pxd.cluster.pipeline_status import pipeline_status
from pxd.cluster.plans import PipelinePlan, RankPlan, StagePlan, pipeline_id
from pxd.cluster.records import StageReport, StageState
from pxd.executors.client.worker_process import WorkerExecutor
from pxd.executors.protocol import LoadSpec
from pxd.executors.runner import ForwardBatch
from pxd.machine.process.child_process import worker_environment
from pxd.models import DEMO_DIRECTORY
from pxd.serving.pipeline import group_ranks
from pxd.serving.requests import recovery
from pxd.serving.requests.generation import Generation, GenerationFailed, Message, Sampling
from pxd.serving.requests.recovery import RequestStream
from pxd.serving.requests.retry_budget import RetryBudget
from pxd.views.causes import explain_stages
from pxd.wire import CollectiveKind, LinkEnd, Row, Tensor
from tests.executors.toy.group_worker import BLOCKS, GREEDY, NAN, load_shard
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
        self.pipeline = publish(self, *stages)
        await self.serves()

    async def serves(self) -> None:
        with trio.fail_after(60):
            await self.until(lambda: pipeline_status(self.pipeline, self.members).is_ready)

    def report(self, name: str) -> StageReport:
        return self.members[name].record.stages[0]

    def signal(self, name: str, number: int) -> None:
        os.kill(self.workers[name][-1].pid, number)


def publish(cluster: ServingCluster, *stages: StagePlan) -> PipelinePlan:
    pipeline, plan = PipelinePlan(pipeline_id("sums", "", stages), stages), cluster.make_plan("a")
    model = replace(plan.models[0], pipelines=(pipeline,))
    for node in cluster.nodes.values():
        node.take(replace(plan, models=(model,)))
    return pipeline


def pair(nodes: str, start: int = 0, end: int = LAYERS, kind: CollectiveKind = "tls") -> StagePlan:
    other = RankPlan(nodes[1], int(nodes[0] == nodes[1]), 1)
    return StagePlan(nodes[0], start, end, share=1, other_ranks=(other,), collective=kind)


@pytest.fixture(autouse=True)
def _demo_and_short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    async def directory(*_: object, **__: object) -> Path:
        return DEMO_DIRECTORY

    monkeypatch.setattr(FakeModels, "fetch_layers", directory)
    monkeypatch.setattr(group_ranks, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(recovery, "RETRY_S", (0.05,))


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
    node: ServingNode,
    text: str,
    count: int = 6,
    meanwhile: Callable[[], object] | None = None,
    image: str = "",
) -> RequestStream:
    """`meanwhile` follows the first token. The tokens of `image` come before the text."""
    file = bytes(FakeTokenizer().encode_chat((Message("user", image),)))
    prompt = (Message("user", text, images=(MessageImage(file, 0),) if image else ()),)
    generation, found = Generation(max_tokens=count, sampling=Sampling(temperature=0)), ""
    with trio.fail_after(60):
        async with await node.ingress.generate("sums", prompt, generation) as answer:
            async for delta in answer:
                if meanwhile is not None and not found:
                    meanwhile()
                found += delta.text
    assert found == alone(image + text, count)
    assert answer.recoveries or meanwhile is None
    return answer


async def test_a_group_dies_as_one_and_its_answers_go_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.serving.pipeline.offload_pacer.IDLE_AFTER_S", 0.0)
    async with Groups("abc", tmp_path, offload_gib=0.01).running() as cluster:
        await cluster.serve(pair("ab"))
        client, long = cluster.nodes["c"], "a question " * 7
        await check_answer(client, long)
        assert (await check_answer(client, long + "and more")).cached_tokens == 64
        assert cluster.nodes["b"].stages.is_busy()
        await check_answer(client, "what is it?", image="a picture")
        with pytest.raises(GenerationFailed, match="NaN"):
            await check_answer(client, chr(NAN))
        assert cluster.report("a").breaks == 0

        assert (await check_answer(client, chr(GREEDY) + "x")).recoveries
        for node in cluster.nodes.values():
            node.plane.report()
        assert [cluster.report(name).out_of_memory for name in "ab"] == [0, 1]
        assert cluster.report("a").breaks == 1

        # A silent daemon breaks the group, and the ranks' offloaded blocks outlive that.
        cluster.members["b"].state = "suspect"
        await cluster.until(lambda: cluster.report("a").state != "ready")
        assert cluster.report("a").reason == "its group broke: b is not responding"
        assert cluster.report("a").state == "relinking", "no request is to blame for that"
        cluster.members["b"].state = "alive"
        cluster.on_change()
        await cluster.serves()
        assert (await check_answer(client, long + "again")).cached_tokens == 64
        assert [len(cluster.workers[name]) for name in "ab"] == [1, 1]

        async with trio.open_nursery() as nursery:
            kill = functools.partial(cluster.signal, "b", signal.SIGKILL)
            nursery.start_soon(check_answer, client, "killed", 30, kill)
            await cluster.until(lambda: cluster.report("b").state == "restarting")
            await cluster.until(lambda: not cluster.report("b").reason)
            assert cluster.report("b").state == "ready", "it keeps its reason while it loads"
        assert "its group broke: b: its engine died" in caplog.text
        assert [cluster.report(name).restarts for name in "ab"] == [0, 1]
        await check_answer(client, "stopped", 30, lambda: cluster.signal("a", signal.SIGSTOP))
        assert [cluster.report(name).hangs for name in "ab"] == [1, 0]
        assert [len(cluster.workers[name]) for name in "ab"] == [2, 2]


async def test_a_later_stage_on_two_devices_with_a_collective_that_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    codes: list[str] = []
    monkeypatch.setattr(
        RetryBudget, "record_failure", lambda _, __, failure: codes.append(failure.code)
    )
    async with Groups("ab", tmp_path).running() as cluster:
        await cluster.serve(StagePlan("a", 0, 3), pair("bb", 3, kind="ring"))
        first = list(cluster.workers["b"])
        await check_answer(
            cluster.nodes["a"], "killed", 30, lambda: cluster.signal("b", signal.SIGKILL)
        )
        assert all(worker.has_ended for worker in first)
        assert sorted(report.restarts for report in cluster.members["b"].record.stages) == [0, 1]
        assert len(cluster.workers["a"]) == 1
        # Only the first may be a request's fault, and two such failures would end it.
        other = cluster.nodes["b"].stages._stages[cluster.pipeline.id, 1]
        monkeypatch.setattr(other.reporter, "update", reported := Mock(wraps=other.reporter.update))
        await check_answer(cluster.nodes["a"], "cut", 30, lambda: other._break_link("it was cut"))
        assert (codes[0], codes[-1]) == ("executor-died", "session-closed")
        reported.assert_any_call(
            load_step="load", progress=1.0, reason="again, because its group broke: it was cut"
        )


async def test_a_collective_that_cannot_be_set_up_counts_once_and_tls_takes_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Groups("ab", tmp_path).running() as cluster:
        publish(cluster, pair("ab", kind="jaccl"))
        with trio.fail_after(60):
            await cluster.until(lambda: any(s.breaks for s in cluster.members["a"].record.stages))
        assert cluster.report("a").breaks == 1
        assert "cannot be linked: b: it has no RDMA" in caplog.text
        await cluster.serve(pair("ab"))
        await check_answer(cluster.nodes["a"], "over TLS")
        assert cluster.workers["a"][0].has_ended, "it would wait for ever"


@pytest.mark.parametrize(
    ("end", "kind", "why"),
    [
        (LinkEnd(wireless=True), "tls", "the link to b is Wi-Fi"),
        (LinkEnd(), "ring", "ring needs a trusted link to b"),
    ],
)
async def test_a_group_refuses_a_path_that_plans_must_not_use(
    end: LinkEnd, kind: CollectiveKind, why: str, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_ranks, "POLL_INTERVAL_S", 1000)
    async with ServingCluster("a", "b").running() as cluster:
        pairs = cluster.hub.socket_pairs
        monkeypatch.setattr(
            pairs, "open", lambda key, own, _: type(pairs).open(pairs, key, own, end)
        )
        cluster.nodes["b"].kv_tokens = 128
        pipeline = publish(cluster, pair("ab", kind=kind))
        await cluster.until(
            lambda: any(each.capabilities.kv_tokens for each in cluster.members["b"].record.stages)
        )
        model = cluster.nodes["a"].view.get_model_plan("sums")
        assert context_limits(model, cluster.members).advertised == 128, "the least of all ranks"
        await cluster.until(lambda: "failed" in pipeline_status(pipeline, cluster.members).states)
        assert f"its group cannot be linked: {why}" in explain_stages(
            pipeline_status(pipeline, cluster.members).unready_stages
        )
        await cluster.kill("b")
        assert pipeline_status(pipeline, cluster.members).is_lost


@pytest.mark.parametrize(
    ("first", "other", "state", "named"),
    [
        ("restarting", "loading", "loading", "a"),  # Requests wait for as long as that takes.
        ("loading", "restarting", "restarting", "b"),
        ("restarting", "ready", "restarting", "a"),
        ("failed", "loading", "failed", "a"),
    ],
)
def test_a_group_has_the_state_of_the_rank_that_it_waits_for(
    first: StageState, other: StageState, state: str, named: str
) -> None:
    members = ServingCluster("a", "b").members
    for member, own in zip(members.values(), (first, other), strict=True):
        report = StageReport(model="m", pipeline="p", start=0, end=LAYERS, state=own)
        member.record = replace(member.record, stages=(report,))
    found = pipeline_status(PipelinePlan("p", (pair("ab"),)), members)
    assert (found.states, explain_stages(found.unready_stages)[0]) == ((state,), named)
