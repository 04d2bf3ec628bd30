"""KV caches follow the plan, while their layers stay loaded and their requests go on."""

import contextlib
from collections.abc import AsyncIterator, Sequence

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.cache import Cache
from pxd.cluster.plans import PipelinePlan, Plan, StagePlan
from pxd.executors.protocol import CacheSize, CacheTarget, ExecutorError, LoadSpec, StageInfo
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.serving.requests.generation import ContextExceeded
from pxd.stages.stage_life import SHRINK_TIMEOUT_S
from pxd.wire import Buffer, CacheLimits, Nack, Output, Sampled, Step
from pxd.worker.kv_cache.budget import CacheBudget
from pxd.worker.kv_cache.paged import PagedKVCache
from pxd.worker.loading.stage_memory import MEMORY_RESERVE_BYTES
from tests.scheduler.configs import with_capabilities
from tests.serving.harness import LAYERS, ArithmeticExecutor, ServingCluster, ServingNode
from tests.serving.prompts import ask, expected

SIZES = CacheSizes(token_bytes=1, state_bytes=0, hidden_size=1)


class Pool(PagedKVCache):
    free_tokens = 1 << 30

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        pass

    def free_memory(self) -> int:
        return MEMORY_RESERVE_BYTES + self.free_tokens


class Budgeted(ArithmeticExecutor):
    """A token takes a byte. Fails the test if a step uses a block that it does not have."""

    sizes: CacheSizes | None = SIZES
    limits: CacheLimits | None = None

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        self.pool = Pool(min(spec.kv_bytes, Pool.free_tokens) // BLOCK_TOKENS)
        self.pool.spec = self.pool.spec._replace(sizes=self.sizes)
        self.budget = CacheBudget(self.pool, spec.kv_bytes)
        self.blocks_at_load = blocks_of(self.node)
        info, clipped = await super().load(spec, progress), self.budget.is_clipped(spec.kv_bytes)
        return replace(
            with_capabilities(info, kv_tokens=self.pool.spec.capabilities.kv_tokens),
            clipped=clipped,
        )

    async def resize(self, kv_bytes: int, attention_bytes: int = 0) -> CacheSize:
        return self.budget.resize(kv_bytes, self.limits)

    async def step(self, step: Step, body: Buffer) -> Sampled | Nack | tuple[Step, Buffer]:
        result = await super().step(step, body)
        self.limits = step.cache_limits
        assert all(max(new.blocks) < self.pool.num_blocks for new in step.new_blocks)
        return result


class Preallocated(Budgeted):
    """Takes memory for its context only, and must be rebuilt for another size, as llama.cpp."""

    generation = 0

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        self.info = await super().load(spec, progress)
        return self._allocate(spec.context)

    async def rebuild(self, target: CacheTarget) -> StageInfo:
        self.generation += 1
        return self._allocate(target.context)

    def _allocate(self, tokens: int) -> StageInfo:
        self.pool = Pool(tokens // BLOCK_TOKENS)
        info = with_capabilities(self.info, kv_tokens=tokens, cache_generation=self.generation)
        return replace(info, built=Cache(tokens, tokens))


def blocks_of(node: ServingNode) -> list[int]:
    """The capacity of each executor that runs."""
    alive = [each for each in node.executors if not each.scope.cancel_called]
    return [each.pool.num_blocks for each in alive]  # type: ignore[attr-defined]


def publish(
    cluster: ServingCluster, *blocks: int, other: int = 0, spare: bool = False, context: int = 0
) -> Plan:
    """A pipeline with so many blocks on a and b, and another model with `other` blocks on b."""
    plan = cluster.make_plan("a", "b")
    [model] = plan.models
    [pipeline] = model.pipelines
    sized = zip(pipeline.stages, blocks, strict=True)
    stages = tuple(
        replace(stage, kv_bytes=count * BLOCK_TOKENS, context=context) for stage, count in sized
    )
    models = [replace(model, pipelines=(replace(pipeline, stages=stages),))]
    if spare:
        models = [replace(model, pipelines=(), state="waiting", spares=stages)]
    if other:
        line = PipelinePlan("other", (StagePlan("b", 0, LAYERS, other * BLOCK_TOKENS),))
        models.append(replace(model, name="other", pipelines=(line,)))
    plan = replace(plan, models=tuple(models))
    for node in cluster.nodes.values():
        node.take(plan)
    return plan


@contextlib.asynccontextmanager
async def serving(*blocks: int) -> AsyncIterator[ServingCluster]:
    async with ServingCluster("a", "b").running() as cluster:
        for node in cluster.nodes.values():
            node.executor_type, node.pace = Budgeted, 0.01
        await cluster.ready(publish(cluster, *blocks))
        yield cluster


def frames(cluster: ServingCluster, kind: type) -> list:
    return [frame for _, _, frame in cluster.frames if isinstance(frame, kind)]


async def test_requests_continue_in_same_session_as_kv_cache_shrinks_and_grows(
    clock: MockClock,
) -> None:
    texts = [f"question {number}" * 10 for number in range(5)]

    async def answered(text: str) -> None:
        assert (await ask(cluster.nodes["a"], text, 60))[0] == expected(text, 60, 2)

    async with serving(20, 20) as cluster, trio.open_nursery() as nursery:
        a, b = cluster.nodes.values()
        for text in texts:
            nursery.start_soon(answered, text)
        await cluster.until(lambda: frames(cluster, Output))
        publish(cluster, 20, 4, other=16)
        await cluster.until(lambda: len(b.executors) == 2)
        assert b.executors[1].blocks_at_load == [4, 16]  # type: ignore[attr-defined]
        assert a.waiting
        publish(cluster, 30, 40)
        await cluster.until(lambda: not a.waiting)
        assert [report.kv.total_blocks for report in a.heads.reports().values() if report.kv] == [
            30
        ]
    assert len({step.session for step in frames(cluster, Step)}) == 1
    assert not any(output.failure for output in frames(cluster, Output))
    assert (len(a.executors), len(b.executors)) == (1, 2)


async def test_failed_block_move_resumes_request_in_new_session(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Budgeted.step

    async def fail_to_move(executor: Budgeted, step: Step, body: Buffer) -> object:
        if step.moves:
            raise ExecutorError("no")
        return await run(executor, step, body)

    async def shrink() -> None:
        await cluster.until(lambda: cluster.nodes["a"].running == 2)
        await cluster.until(lambda: cluster.nodes["a"].running == 1)
        publish(cluster, 2, 8)

    monkeypatch.setattr(Budgeted, "step", fail_to_move)
    async with serving(8, 8) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(shrink)
        nursery.start_soon(ask, cluster.nodes["a"], "x" * 200, 2)
        await cluster.until(lambda: cluster.nodes["a"].running)
        assert (await ask(cluster.nodes["a"], "hello", 40))[0] == expected("hello", 40, 2)
    assert len({step.session for step in frames(cluster, Step)}) == 2


async def test_shrinking_below_running_prompt_raises_context_exceeded(clock: MockClock) -> None:
    async def shrink() -> None:
        await cluster.until(lambda: cluster.nodes["a"].running)
        publish(cluster, 2, 8)

    async with serving(8, 8) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(shrink)
        with pytest.raises(ContextExceeded, match="128"):
            await ask(cluster.nodes["a"], "x" * 300)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["idle", "without a head", "spare", "stuck"])
async def test_new_stage_loads_only_after_kv_cache_shrinks_or_times_out(
    state: str, clock: MockClock
) -> None:
    async with serving(8, 8) as cluster:
        b, began = cluster.nodes["b"], trio.current_time()
        if state == "without a head":
            await cluster.kill("a")
        if state == "stuck":
            cluster.nodes["a"].gate = trio.Event()
        publish(cluster, 8, 3, other=5, spare=state == "spare")
        await cluster.until(lambda: len(b.executors) == 2)
        assert (trio.current_time() >= began + SHRINK_TIMEOUT_S) == (state == "stuck")
        assert b.executors[1].blocks_at_load == [8 if state == "stuck" else 3, 5]  # type: ignore[attr-defined]


async def test_kv_cache_clipped_at_load_grows_when_memory_becomes_free(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Pool, "free_tokens", 16 * BLOCK_TOKENS)
    async with serving(40, 40) as cluster:
        for free, blocks in ((17, 16), (30, 30), (0, 30), (99, 40)):
            monkeypatch.setattr(Pool, "free_tokens", free * BLOCK_TOKENS)
            await trio.sleep(10)
            assert (
                cluster.members["b"].record.stages[0].capabilities.kv_tokens
                == blocks * BLOCK_TOKENS
            )


async def test_stage_with_fixed_size_kv_pool_is_reloaded_only_to_shrink(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Budgeted, "sizes", None)
    async with serving(8, 8) as cluster:
        b = cluster.nodes["b"]
        for planned, blocks, loads in ((20, 8, 1), (10, 8, 1), (4, 4, 2)):
            publish(cluster, 8, planned)
            await trio.sleep(1)
            assert (blocks_of(b), len(b.executors)) == ([blocks], loads)
        assert (await ask(b, "hello"))[0] == expected("hello", 20, 2)
        assert cluster.members["b"].record.stages[0].num_restarts == 0


async def test_preallocated_cache_is_rebuilt_only_to_free_memory_or_grow_context(
    clock: MockClock,
) -> None:
    async def answered() -> None:
        assert (await ask(b, "hello", 100))[0] == expected("hello", 100, 2)

    async with ServingCluster("a", "b").running() as cluster:
        b = cluster.nodes["b"]
        for node in cluster.nodes.values():
            node.executor_type = Preallocated
            node.pace = 0.01
        await cluster.ready(publish(cluster, 20, 20, context=512))
        # The blocks that b may take, the planned context, and the blocks that b holds afterwards.
        for limit, context, held in (
            (40, 512, 8),
            (8, 384, 8),
            (4, 256, 4),
            (20, 256, 4),
            (20, 512, 8),
        ):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(answered)
                await cluster.until(lambda: cluster.nodes["a"].running)
                publish(cluster, 20, limit, context=context)
            assert blocks_of(b) == [held]
        assert len({step.session for step in frames(cluster, Step)}) == 3
        assert [len(node.executors) for node in cluster.nodes.values()] == [1, 1]
