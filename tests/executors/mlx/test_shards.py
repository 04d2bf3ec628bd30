"""Shards on MLX against one node, in float32. `group_matrix.py` compares with transformers, too."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pxd.executors.mlx.describe import describe
from pxd.executors.mlx.tensor_parallel.sharding import TESTED_MODELS
from pxd.executors.protocol import ExecutorError
from pxd.wire import Embed
from tests.executors.scheduled import ScheduledPipeline
from tests.executors.tensor_parallel.shard_cases import TOLERANCE, logits, make_model
from tests.executors.tensor_parallel.thread_group import load_groups
from tests.support.markers import extended_except
from tests.support.tiny_configs import CONFIGS
from tests.support.tiny_models import make_in_process


@pytest.mark.parametrize("quantize", ["", "4"], ids=["plain", "quantized"])
@pytest.mark.parametrize("family", extended_except(sorted(TESTED_MODELS), "qwen3_5_moe"))
def test_groups_compute_what_one_node_does(tmp_path: Path, family: str, quantize: str) -> None:
    path = make_model(family, tmp_path, quantize)
    description = describe(path)
    assert description.sharding.units >= 4, description.sharding
    wanted = logits(ScheduledPipeline.load(path, (0, description.layers)))
    grouped = load_groups(path, (0, 3, description.layers), "mlx", [(2, 2), (1, 3)])
    assert np.abs(logits(grouped) - wanted).max() < TOLERANCE


def test_ranks_that_would_split_batches_differently_run_the_same_passes(tmp_path: Path) -> None:
    path = make_model("llama", tmp_path)
    wanted = logits(ScheduledPipeline.load(path, (0, 6)))
    grouped: Any = load_groups(path, (0, 6), "mlx", [(3, 1)])
    runner = grouped.engines[0].ranks[1].runner
    runner.batch_decodes, runner._scratch_bytes = False, 0
    assert np.abs(logits(grouped) - wanted).max() < TOLERANCE


def test_all_ranks_keep_texts_to_embed_out_of_batches(tmp_path: Path) -> None:
    path, vectors = make_model("llama", tmp_path), []
    for shares in ((), (3, 1)):
        pipeline = load_groups(path, (0, 6), "mlx", [shares])
        pipeline.start()
        outputs = pipeline.run([[1, 2, 3], [4, 5]], 1, task=Embed("mean"))
        vectors.append([np.frombuffer(output.vector, "<f4") for output in outputs])
    assert np.abs(np.subtract(*vectors)).max() < TOLERANCE


def test_what_cannot_be_sharded_is_refused_by_name(tmp_path: Path) -> None:
    gemma = make_in_process("gemma", tmp_path / "gemma")
    assert describe(gemma).sharding.refusal == "mlx-lm cannot shard gemma models"
    # Its MLP has three groups of columns, and its attention two KV heads.
    llama = make_in_process("llama", tmp_path / "llama", quantize="4")
    assert "groups of quantized weights" in describe(llama).sharding.refusal
    with pytest.raises(ExecutorError, match="cannot have this share"):
        load_groups(llama, (0, 6), "mlx", [(1, 1)])
    # Its `shard()` raises, which must not keep it from being served.
    config = CONFIGS["deepseek_v3"] | {"model_type": "kimi_k2", "n_shared_experts": None}
    deepseek = make_in_process("deepseek_v3", tmp_path / "deepseek", config=config)
    assert "this variant of kimi_k2" in describe(deepseek).sharding.refusal


@pytest.mark.slow
@pytest.mark.extended
def test_the_ring_adds_up_right() -> None:
    command = [sys.executable, "-m", "tests.executors.mlx.mlx_ring", "minimax"]
    root = Path(__file__).parents[3]
    done = subprocess.run(
        command, check=False, timeout=200, cwd=root, capture_output=True, text=True
    )
    assert not done.returncode, done.stderr
    assert "shares (3, 1)" in done.stdout
