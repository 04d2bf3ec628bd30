"""The memory of a KV cache is taken as it is needed, and given back when it shrinks."""

import gc
from collections.abc import Callable
from functools import partial
from typing import Any

import psutil
import pytest

from pxd.executors.protocol import StepRejected
from pxd.models import DEMO_DIRECTORY
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.wire import Step
from tests.backends.pipeline import Pipeline
from tests.backends.scheduled import ScheduledPipeline

pytestmark = pytest.mark.slow


def test_torch_cpu_cache_is_resident_only_for_used_blocks_across_resizes() -> None:
    torch = pytest.importorskip("torch")
    from pxd.backends.torch.kv_cache import KVShape, TorchKVCache

    def resident_blocks() -> float:
        return (psutil.Process().memory_info().rss - before) / cache.block_format().nbytes

    gc.collect()
    before = psutil.Process().memory_info().rss
    shapes = dict.fromkeys(range(2), KVShape(8, 256, 256))
    cache = TorchKVCache(shapes, 1000, torch.float32, torch.device("cpu"))
    cache.reserve(100)
    for layer in shapes:
        cache.keys[layer][: 100 * BLOCK_TOKENS] = cache.values[layer][: 100 * BLOCK_TOKENS] = 7
    for blocks in (2000, 20):
        cache.resize(blocks, 0)
        assert resident_blocks() == pytest.approx(min(blocks, 100), abs=10)
    assert (cache.values[1][: 20 * BLOCK_TOKENS] == 7).all()


def test_shrinking_drops_requests_and_rejects_blocks_beyond_the_new_pool() -> None:
    """This head never says which blocks it uses."""
    pytest.importorskip("torch")
    pipeline = Pipeline.load(DEMO_DIRECTORY, 3, kinds=["torch"])
    (engine,), (info,) = pipeline.engines, pipeline.infos
    for request in (1, 2):
        pipeline.prefill(request, [5] * 100)
    assert (
        engine.resize((1 << 30) // info.capabilities.kv_tokens * 3 * BLOCK_TOKENS).kv_tokens == 192
    )
    pipeline.step([(1, 99, [5], 1)])
    with pytest.raises(StepRejected, match="not open"):
        pipeline.step([(2, 99, [5], 1)])
    with pytest.raises(StepRejected, match="this stage has 3"):
        pipeline.prefill(3, [5] * 9)


@pytest.mark.parametrize(
    ("pass_cost", "max_padding", "sizes"),
    [(10**6, 10**6, [8]), (1024, 10**6, [1, 7]), (10**6, 1000, [1, 7]), (10**6, 100, [1] * 8)],
)
def test_group_by_length_limits_padding_by_pass_cost_and_max_padding(
    pass_cost: int, max_padding: int, sizes: list[int]
) -> None:
    pytest.importorskip("mlx.core")
    from pxd.backends.mlx.cache.request_caches import RequestCaches, group_by_length

    lengths = {RequestCaches(0, n, [], num_blocks=blocks_for(n + 1)): n for n in [32] * 7 + [2048]}
    groups, _ = group_by_length(lengths, pass_cost, max_padding)
    assert [len(group) for group in groups] == sizes


def test_mlx_kv_memory_stays_within_its_block_budget(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """A conversation beside short requests, in a cache that they fill."""
    mx = pytest.importorskip("mlx.core")
    # A reused buffer may be twice as large as one of these small arrays.
    request.addfinalizer(partial(mx.set_cache_limit, mx.set_cache_limit(0)))
    pipeline, blocks = ScheduledPipeline.load(DEMO_DIRECTORY, (0, 8)), 13
    pipeline.start(prefill_chunk=100)
    pipeline.resize(blocks * BLOCK_TOKENS)
    pipeline.run([[1]], 1)
    assert pipeline.resize(blocks * BLOCK_TOKENS)
    runner: Any = pipeline.engines[0].runner
    cache, batches, held, peaks = runner.kv_cache, [], [], []
    forward, open_step = runner.stage.forward, cache.open

    def in_blocks(size: Callable[[], int]) -> float:
        mx.synchronize()
        return (size() - before) / cache.spec.block_bytes

    def counted_forward(inputs: Any, caches: Any) -> Any:
        batches.append(len(inputs))
        return forward(inputs, caches)

    def measured_open(step: Step) -> None:
        held.append(in_blocks(mx.get_active_memory))
        mx.reset_peak_memory()
        open_step(step)
        peaks.append(in_blocks(mx.get_peak_memory))

    monkeypatch.setattr(runner.stage, "forward", counted_forward)
    monkeypatch.setattr(cache, "open", measured_open)
    gc.collect()
    before, long = mx.get_active_memory(), [5] * 7 * BLOCK_TOKENS
    for turn in range(2):
        batches.clear()
        short = [[10 * turn + number + 6] * (65 + number) for number in range(2)]
        outputs = pipeline.run([long + [turn] * 9, *short, [turn], [turn, 1]], 4)
        assert outputs[0].cached == (len(long) if turn else 0)
        assert max(batches) > 1
    assert 11 < max(held) < blocks + 0.5
    assert max(peaks) < blocks + 1
