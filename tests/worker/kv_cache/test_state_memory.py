"""However many requests a hybrid gets, its KV, state, checkpoints and snapshots fit the plan."""

import gc
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from pxd.scheduler.cache_sizes import CacheSizes
from pxd.worker.backend import Backend
from tests.backends.scheduled import Proposer, ScheduledPipeline

pytest.importorskip("torch")

import mlx.core as mx

from tests.support.torch_models import make_torch_model

pytestmark = pytest.mark.slow


def held_by_torch(engine: Any) -> int:
    cache = engine.runner.kv_cache
    states = (
        *cache.states.values(),
        *(replay.snapshot for replay in engine._draft_rollback.replays.values()),
    )
    groups = cache.keys, cache.values, *(layer for state in states for layer in state.values())
    storages = [tensor.untyped_storage() for tensors in groups for tensor in tensors.values()]
    for_health_checks = cache.spec.block_bytes
    on_device = sum({one.data_ptr(): one.nbytes() for one in storages}.values())
    return on_device + engine._checkpoints.nbytes - for_health_checks


def held_by_mlx(engine: Any) -> int:
    mx.synchronize()
    return mx.get_active_memory() + engine._checkpoints.nbytes


def max_held(path: Path, kind: str, tokens: int, long: int) -> tuple[int, int]:
    """The max bytes held after a step, and the `kv_bytes` that are planned for so many `tokens`.
    Of 256 requests, `long` ones save checkpoints; then one speculates beside the full cache."""
    model = Backend(kind).describe(path)
    sizes = CacheSizes(sum(model.kv_bytes_per_token), sum(model.state_bytes), model.hidden_size)
    planned = sizes.bytes_for(tokens)
    pipeline = ScheduledPipeline.load(path, (0, model.layers), [kind], kv_bytes=planned)
    assert pipeline.infos[0].capabilities.kv_tokens >= tokens
    pipeline.start(lambda: Proposer([5] * 99))
    pipeline.run([[1]], 2)
    gc.collect()
    held: Callable[[], int] = partial(
        held_by_mlx if kind == "mlx" else held_by_torch, pipeline.engines[0]
    )
    before, found, dice = held() if kind == "mlx" else 0, [], random.Random(0)
    lengths = [100] * long + [2] * (256 - long)
    dice.shuffle(lengths)
    for some, count in ((lengths, 2), ([20], 8)):
        prompts = [dice.choices(range(5, 90), k=length) for length in some]
        pipeline.run(prompts, count, drafts=3, after_step=lambda: found.append(held() - before))
    rows = [row for step in pipeline.steps for row in step.rows]
    assert any(step.saves for step in pipeline.steps), "no checkpoint"
    assert any(row.num_samples > 1 for row in rows), "no draft token"
    return max(found), planned


@pytest.mark.parametrize(("kind", "architecture"), [("mlx", "qwen3_5"), ("torch", "gemma3_text")])
def test_kv_and_state_of_256_requests_stay_within_the_planned_bytes(
    kind: str, architecture: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    # A reused buffer may be twice as large as one of these small arrays.
    request.addfinalizer(partial(mx.set_cache_limit, mx.set_cache_limit(0)))
    held, planned = max_held(make_torch_model(architecture, tmp_path), kind, 2048, long=14)
    assert 0.7 * planned < held <= planned
