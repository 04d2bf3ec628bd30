"""The MTP head on MLX, against mlx-vlm's own loop. Models and heads are tiny and random."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

from pxd.models.gguf.directory import MTP_HEAD
from tests.support.markers import extended_except

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file, save_file

from pxd.backends.mlx.describe import describe
from pxd.backends.mlx.loader import check_weights
from pxd.backends.mlx.mtp_head import MlxMtpHead
from pxd.models.describe import describe_files
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.serving.model_manager.specs import combine_costs
from pxd.wire import MAX_MTP_TOKENS, MTP_CONTEXT
from pxd.worker.runner import MtpRow
from tests.backends.families import FAMILIES, LAYERS, Family, Reference
from tests.backends.mlx.mlx_mtp import HEAD_FILE, OUTPUT_TOKENS, PROMPT, PROMPTS
from tests.backends.scheduled import GREEDY, Proposer, ScheduledPipeline
from tests.models.files import keep_part

WHOLE, SPLIT = (0, LAYERS), (0, 2, 4, LAYERS)
WITH_HEADS = {
    "qwen3_5": FAMILIES["Qwen3.5, 3.6"],
    "moe": FAMILIES["Qwen3.5, 3.6 MoE"],
    "flash": Family("qwen4_exp_text", {"output_gate_type": "sigmoid", "indexer_budget": 64}),
    "qwen4": Family("qwen4_moe_text", {"output_gate_type": "sigmoid", "indexer_budget": 64}),
    "glm-5": FAMILIES["GLM-5"],
    "glm-5.2": FAMILIES["GLM-5.2"],
}
Models = Callable[[str], Path]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    @cache
    def with_head(family: str) -> Path:
        path = Reference(WITH_HEADS[family], tmp_path_factory.mktemp("model")).path
        subprocess.run([sys.executable, "-m", "tests.backends.mlx.mlx_mtp", path], check=True)
        return path

    return with_head


def start(path: Path, bounds: Sequence[int], **spec: Any) -> ScheduledPipeline:
    pipeline = ScheduledPipeline.load(path, bounds, **spec)
    pipeline.start(lambda: Proposer([]))
    return pipeline


def check_drafts(pipeline: ScheduledPipeline, model: Path, source: str) -> int:
    tokens, expected = json.loads((model / "expected.txt").read_text())[source]
    [output] = pipeline.run([PROMPTS[source]], OUTPUT_TOKENS, drafts=MAX_MTP_TOKENS)
    assert output.tokens == tokens
    frames = (step.to_frame("p", 0)[0] for step in pipeline.steps if step.rows)
    drafts = [list(frame.token_ids[1:]) for frame in frames if frame.rows[0].num_samples > 1]
    assert len(drafts) > 10
    # The last rounds are cut short.
    assert drafts[:-2] == expected[: len(drafts) - 2]
    return len(drafts)


@pytest.mark.parametrize("bounds", [WHOLE, SPLIT], ids=["whole", "split"])
@pytest.mark.parametrize("family", WITH_HEADS)
def test_mtp_drafts_match_mlx_vlm(models: Models, family: str, bounds: Sequence[int]) -> None:
    rounds = check_drafts(start(models(family), bounds), models(family), "makers")
    assert rounds < OUTPUT_TOKENS - 3 or family == "glm-5", "some are accepted"


@pytest.mark.parametrize("bounds", [WHOLE, SPLIT], ids=["whole", "split"])
def test_mtp_drafting_keeps_greedy_and_seeded_output(
    models: Models, bounds: Sequence[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PXD_ASYNC_DECODE", "on")
    pipeline = start(models("moe"), bounds)
    for sampling in (GREEDY, SamplingParams(temperature=1.5, seed=7)):
        outputs = []
        for drafts in (0, MAX_MTP_TOKENS):
            pipeline.start(lambda: Proposer([]))
            [first] = pipeline.run([PROMPT], 12, drafts=drafts, sampling=sampling)
            turn = PROMPT + first.tokens + PROMPT[:5]
            [second] = pipeline.run([turn], 12, drafts=drafts, sampling=sampling)
            assert second.cached >= BLOCK_TOKENS
            verified = [
                step for step in pipeline.steps if any(r.num_samples > 1 for r in step.rows)
            ]
            assert len({step.rows[0].request_id for step in verified}) == 2 * bool(drafts)
            outputs.append((first.tokens, second.tokens))
        assert outputs[0] == outputs[1]


def changed_head(model: Path, target: Path, changes: dict[str, mx.array]) -> Path:
    shutil.copytree(model, target)
    head: Any = mx.load(str(model / HEAD_FILE))
    mx.save_safetensors(str(target / HEAD_FILE), head | changes)
    return target


@pytest.mark.parametrize("fault", extended_except(["shape", "finite", "memory"], "shape"))
def test_unusable_mtp_head_is_disabled_and_the_model_still_serves(
    models: Models, tmp_path: Path, fault: str
) -> None:
    norms = {"shape": mx.ones(3), "finite": mx.full(64, mx.nan), "memory": mx.ones(64)}
    path = changed_head(models("moe"), tmp_path / "model", {"mtp.norm.weight": norms[fault]})
    pipeline = start(path, WHOLE, has_mtp_memory=fault != "memory")
    [reason] = [path.reason for path in pipeline.infos[-1].fast_paths if path.name == "mtp"]
    assert fault in reason
    assert len(pipeline.run([PROMPT[:20]], 3, drafts=3)[0].tokens) == 3
    assert bool(describe(path).mtp_bytes) == (fault != "shape")


def test_plans_count_the_head_and_the_embeddings_on_the_last_stage(models: Models) -> None:
    cost = combine_costs(describe(models("moe")), None)
    head: Any = mx.load(str(models("moe") / HEAD_FILE))
    kv = MTP_CONTEXT * max(cost.kv_bytes_per_token)
    assert cost.mtp_bytes == sum(each.nbytes for each in head.values()) + kv
    both = cost.embedding_bytes + cost.lm_head_bytes + cost.mtp_bytes
    assert cost.non_layer_bytes(embedding=False) == cost.non_layer_bytes() == both
    assert cost.non_layer_bytes(lm_head=False) == cost.embedding_bytes


@pytest.mark.extended
@pytest.mark.parametrize("family", ["moe", "glm-5"])
def test_fp8_mtp_head_output_is_close_to_unquantized(
    models: Models, tmp_path: Path, family: str
) -> None:
    model, copy = models(family), tmp_path / "copy"
    tensors = load_file(shutil.copytree(model, copy) / HEAD_FILE)
    [name] = (name for name in tensors if name.endswith("o_proj.weight"))
    tensors[name] = (4 * tensors[name]).to(torch.float8_e4m3fn)
    save_file(tensors | {f"{name}_scale_inv": torch.full((1, 1), 0.25)}, copy / HEAD_FILE)
    fp8 = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]}}
    config = json.loads((copy / "config.json").read_text())
    (copy / "config.json").write_text(json.dumps(config | fp8))
    hidden = np.random.default_rng(0).normal(size=(4, 64)).astype(np.float32)
    outputs = []
    for path in (model, copy):
        files = describe_files(path)
        head = MlxMtpHead(path, files, check_weights(path, files), mx.float32)
        outputs.append(head([MtpRow(PROMPT[:4], hidden)])[1])
    assert 0 < np.linalg.norm(outputs[1] - outputs[0]) < 0.1 * np.linalg.norm(outputs[0])


def test_separate_mtp_head_file_works_on_a_partially_fetched_last_stage(
    models: Models, tmp_path: Path
) -> None:
    model, ignored = models("moe"), shutil.ignore_patterns(HEAD_FILE, "head")
    plain = shutil.copytree(model, tmp_path / "plain", ignore=ignored)
    shutil.copy(model / "head" / "model.safetensors", plain / MTP_HEAD)
    pipeline = ScheduledPipeline.load(plain, (0, 3))
    copy = keep_part(plain, tmp_path / "part", describe_files(plain).tensors_for(3, None))
    last = ScheduledPipeline.load(copy, (3, LAYERS))
    pipeline = ScheduledPipeline([*pipeline.engines, *last.engines], [*pipeline.infos, *last.infos])
    pipeline.start(lambda: Proposer([]))
    check_drafts(pipeline, model, "repository")
