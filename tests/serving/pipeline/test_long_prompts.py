"""Long prompts among short ones, in virtual time, on machines that are slow."""

import pytest
import trio
from trio.testing import MockClock

from pxd.executors.protocol import LoadSpec, StageInfo
from pxd.pipeline.step_limits import MAX_PREFILL_S
from pxd.serving.requests.generation import Generation, Tenant
from pxd.serving.requests.notice import WaitNotice
from pxd.wire import Buffer, Nack, Sampled, Step
from tests.scheduler.configs import with_capabilities
from tests.serving import harness
from tests.serving.harness import ArithmeticExecutor, ServingCluster
from tests.serving.prompts import NAMES, ask, expected, prompt

LONG = "x" * 2400
POSITION_S = 0.002
"""What a position takes a stage, if it attends to little."""
CONTEXT = 1500
"""Behind so many others, a position takes twice as long."""
LONG_S = POSITION_S * len(LONG) * (1 + len(LONG) / 2 / CONTEXT)
"""What the long prompt takes a stage."""


class Attending(ArithmeticExecutor):
    async def step(self, step: Step, body: Buffer) -> Sampled | Nack | tuple[Step, Buffer]:
        seen = sum(row.num_tokens * (row.position + row.num_tokens / 2) for row in step.rows)
        await trio.sleep(self.node.pace * seen / CONTEXT)
        return await super().step(step, body)


@pytest.fixture(autouse=True)
def _long_context(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(harness, "CONTEXT", 4000)


def slow_cluster() -> ServingCluster:
    cluster = ServingCluster(*NAMES)
    for node in cluster.nodes.values():
        node.executor_type = Attending
        node.pace = POSITION_S
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("stages", [1, 3])
async def test_short_request_has_low_latency_during_long_prefill(
    stages: int, clock: MockClock
) -> None:
    async with slow_cluster().running() as cluster, trio.open_nursery() as nursery:
        await cluster.ready(cluster.publish(*NAMES[:stages]))
        began, ended = trio.current_time(), []

        async def ask_much() -> None:
            assert (await ask(cluster.nodes["a"], LONG, 5))[0] == expected(LONG, 5, stages)
            ended.append(trio.current_time())

        nursery.start_soon(ask_much)
        waits, short = [], "hello, how are you?"
        while not ended:
            await trio.sleep(1.3)
            asked = trio.current_time()
            assert (await ask(cluster.nodes["b"], short, 1))[0] == expected(short, 1, stages)
            waits.append(trio.current_time() - asked)
        # Its own positions take 0.2 s. It waits for a step under way, and shares two others.
        assert len(waits) > 3
        assert max(waits) < 2.0
        # The stages were busy, except that a pipeline drains during the newcomer's turn.
        newcomers = POSITION_S * len(short) * len(waits)
        assert ended[0] - began < (1 + 0.12 * stages) * (LONG_S + newcomers)


async def test_step_size_is_capped_by_smallest_step_tokens_of_any_stage(clock: MockClock) -> None:
    sizes = []

    class Tight(ArithmeticExecutor):
        async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
            return with_capabilities(await super().load(spec, progress), step_tokens=128)

        async def step(self, step: Step, body: Buffer) -> Sampled | Nack | tuple[Step, Buffer]:
            sizes.append(sum(row.num_tokens for row in step.rows))
            return await super().step(step, body)

    cluster = slow_cluster()
    for node in cluster.nodes.values():
        node.pace = POSITION_S / 100
    cluster.nodes["b"].executor_type = Tight
    async with cluster.running():
        await cluster.ready(cluster.publish("a", "b"))
        assert (await ask(cluster.nodes["a"], LONG, 5))[0] == expected(LONG, 5, 2)
    assert max(sizes) == 128


async def test_pipelined_prefill_chunks_hide_link_latency(clock: MockClock) -> None:
    async with slow_cluster().running() as cluster:
        await cluster.ready(cluster.publish("a", "b"))
        for node in cluster.nodes.values():
            node.delay = 0.08
        began = trio.current_time()
        assert (await ask(cluster.nodes["a"], LONG, 1))[0] == expected(LONG, 1, 2)
        assert trio.current_time() - began < 1.15 * LONG_S


@pytest.mark.slow
async def test_wait_notice_shows_prefill_progress_until_first_token(clock: MockClock) -> None:
    cluster, notice, shown = slow_cluster(), WaitNotice(), []
    notice.changed.notify = lambda: shown.append(notice.progress)  # type: ignore[method-assign]
    for node in cluster.nodes.values():
        node.pace *= 4
    async with cluster.running():
        await cluster.ready(cluster.publish("a", "b"))
        ingress, generation = cluster.nodes["c"].ingress, Generation(max_tokens=1)
        async with await ingress.generate(None, prompt(LONG), generation, notice=notice) as answer:
            assert [delta async for delta in answer]
    *bars, last = shown
    assert [bar.percent for bar in bars] == sorted(bar.percent for bar in bars)
    assert any(bar.note.endswith(" s left") for bar in bars)
    assert last is None


async def test_request_survives_node_death_during_long_prefill(clock: MockClock) -> None:
    async with slow_cluster().running() as cluster, trio.open_nursery() as nursery:
        await cluster.ready(cluster.publish("a", "b"))

        async def kill() -> None:
            await trio.sleep(5)
            assert cluster.nodes["a"].running == 1
            await cluster.kill("b")
            cluster.publish("a", "c")

        nursery.start_soon(kill)
        assert (await ask(cluster.nodes["a"], LONG, 5))[0] == expected(LONG, 5, 2)


@pytest.mark.slow
async def test_tenant_saturating_pipeline_barely_delays_another_tenant(clock: MockClock) -> None:
    async def seconds(tenant: str, text: str, tokens: int) -> float:
        began, generation = trio.current_time(), Generation(max_tokens=tokens, ignore_eos=True)
        ingress = cluster.nodes["a"].ingress
        answer = await ingress.generate("sums", prompt(text), generation, tenant=Tenant(tenant))
        async with answer:
            assert sum([delta.tokens async for delta in answer]) == tokens
        return trio.current_time() - began

    async def again(text: str, tokens: int) -> None:
        while True:
            await seconds("guest", text, tokens)

    cluster = slow_cluster()
    cluster.nodes["a"].kv_tokens = 1 << 16
    async with cluster.running(), trio.open_nursery() as nursery:
        await cluster.ready(cluster.publish("a"))
        quiet = await seconds("laura", "x" * 50, 1)
        for text, tokens in [(LONG, 1)] * 2 + [("hello", 100)] * 100:
            nursery.start_soon(again, text, tokens)
        await trio.sleep(3)  # Until a request decodes, steps are longer.
        for _ in range(10):
            await trio.sleep(1.3)
            # It waits for the step under way. Its own two have 16 decodes and a block at most.
            assert await seconds("laura", "x" * 50, 1) < quiet + MAX_PREFILL_S + 0.4
        nursery.cancel_scope.cancel()
