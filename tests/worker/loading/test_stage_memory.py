"""What a stage will take, whether it fits, and what is left for KV."""

from pathlib import Path

import msgspec
import pytest

from pxd.backends.mlx import loader
from pxd.executors.protocol import ExecutorError, LoadSpec, StageInfo
from pxd.models import DEMO_DIRECTORY
from pxd.models.describe import describe_files
from pxd.worker.backend import Backend
from pxd.worker.loading.stage_memory import (
    MEMORY_RESERVE_BYTES,
    check_weights_fit,
    kv_cache_budget,
    stage_weight_bytes,
)
from tests.models.files import model_shapes, write_model

GIB = 1 << 30


@pytest.mark.parametrize("tied", [False, True])
def test_stage_weight_bytes_counts_layers_embedding_and_lm_head(tmp_path: Path, tied: bool) -> None:
    """Layers of 128, 256 and 384 bytes, a matrix of 160 at each end, a norm of 16."""
    checkpoint = describe_files(write_model(tmp_path, model_shapes(tied=tied)))
    assert stage_weight_bytes(checkpoint, 1, 2) == 256
    assert stage_weight_bytes(checkpoint, 0, 2) == 128 + 256 + 160
    assert stage_weight_bytes(checkpoint, 2, 3) == 384 + 160 + 16
    assert stage_weight_bytes(checkpoint, 0, 3) == 768 + 16 + (160 if tied else 320)


def test_check_weights_fit_requires_weights_plus_the_memory_reserve() -> None:
    check_weights_fit(3 * GIB, 3 * GIB + MEMORY_RESERVE_BYTES, "")
    with pytest.raises(ExecutorError, match=r"take 3\.00 GiB.*only 2\.00 GiB.*; do this"):
        check_weights_fit(3 * GIB, 2 * GIB + MEMORY_RESERVE_BYTES, "do this")
    with pytest.raises(ExecutorError, match=r"only 0\.00 GiB"):
        check_weights_fit(3 * GIB, 0, "")


def test_kv_cache_budget_is_clipped_to_free_memory_and_raises_if_none(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert kv_cache_budget(2 * GIB, 9 * GIB, 100, "") == 2 * GIB
    assert not caplog.records
    assert kv_cache_budget(2 * GIB, GIB + MEMORY_RESERVE_BYTES, 100, "") == GIB
    assert "1.00 GiB are free for KV caches, less than the 2.00 GiB planned" in caplog.text
    assert kv_cache_budget(0, 0, 100, "") == 0
    assert kv_cache_budget(50, GIB, 100, "") == 50
    for free in (-GIB, 0, MEMORY_RESERVE_BYTES + 99):
        with pytest.raises(ExecutorError, match=r"no memory for KV caches.*; do this"):
            kv_cache_budget(2 * GIB, free, 100, "do this")


def load_demo(kv_bytes: int) -> StageInfo:
    spec = LoadSpec(path=str(DEMO_DIRECTORY), start=0, end=3, kv_bytes=kv_bytes)
    return Backend("mlx").engine().load(spec, lambda _: None)


@pytest.mark.slow
def test_mlx_load_refuses_weights_or_clips_kv_when_memory_is_short(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plenty = load_demo(1 << 26)
    computed = stage_weight_bytes(describe_files(DEMO_DIRECTORY), 0, 3)

    monkeypatch.setattr(loader, "free_memory", lambda: MEMORY_RESERVE_BYTES + computed - 1)
    with pytest.raises(ExecutorError, match="--memory, or add a machine"):
        load_demo(1 << 26)

    monkeypatch.setattr(loader, "free_memory", lambda: MEMORY_RESERVE_BYTES + (1 << 25))
    less = load_demo(1 << 26)
    half = plenty.capabilities.kv_tokens // 128 * 64
    assert less.clipped
    assert less.capabilities == msgspec.structs.replace(plenty.capabilities, kv_tokens=half)
