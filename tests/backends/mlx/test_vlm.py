"""The families that MLX runs with mlx-vlm's code. `scripts/check families` has all cases."""

import json
import re
import shutil
from itertools import islice
from pathlib import Path

import mlx.core as mx
import numpy as np
import pytest

from tests.support.markers import extended_except

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file, save_file

from pxd.backends.mlx.extra_models.vlm import has_vlm
from pxd.backends.mlx.split.skeleton import make_skeleton
from pxd.backends.torch.skeleton import read_config
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.worker.backend import Backend
from tests.backends.families import Family, Reference
from tests.backends.family_matrix import TOLERANCE, cases
from tests.backends.restores import check_restores
from tests.backends.scheduled import ScheduledPipeline
from tests.support.tiny_configs import YARN
from tests.support.torch_models import MLX_VLM_ONLY

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not has_vlm(), reason="needs mlx-vlm")]

RATES = {"compressed_sparse_attention": 4, "heavily_compressed_attention": 128}
DEEPSEEK_V4 = Family("deepseek_v4", {"compress_rates": RATES})
PROMPT = list(range(20, 50))
SHARED = {"index_topk": 8, "index_n_heads": 32, "indexer_types": ["full", "shared"] * 3}


@pytest.mark.parametrize(
    ("family", "length"),
    extended_except(
        [
            (DEEPSEEK_V4, 190),
            (Family("glm5_next"), 126),
            (Family("qwen4_exp_text"), 126),
            (Family("glm_moe_dsa", SHARED), 126),
        ],
        DEEPSEEK_V4,
    ),
    ids=lambda value: getattr(value, "architecture", ""),
)
def test_stages_compute_what_transformers_does(tmp_path: Path, family: Family, length: int) -> None:
    reference = Reference(family, tmp_path / "model")
    kinds = ("mlx",) if family.architecture in MLX_VLM_ONLY else ("mlx", "torch")
    disk = {"offload_bytes": 1 << 26, "offload_directory": str(tmp_path / "kv")}
    pipeline = ScheduledPipeline.load(reference.path, (0, 2, 4, 6), kinds, **disk)
    for case, error in islice(cases(reference, pipeline, length), 2):  # alone, and a prefix hit
        assert error < TOLERANCE, case
    # DeepSeek computes a short chunk token by token, which rotates its window. A restored window
    # is in order, so attention sums the same terms in another order.
    check_restores(pipeline, tolerance=1e-5 if family is DEEPSEEK_V4 else 0.0)
    assert mx.get_active_memory() < 1 << 40, "something was written outside of an array"


@pytest.mark.parametrize("architecture", MLX_VLM_ONLY)
def test_torch_refuses_mlx_vlm_only_architectures_by_name(
    tmp_path: Path, architecture: str
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(MLX_VLM_ONLY[architecture]))
    with pytest.raises(ModelRefused, match=r"^(DeepSeek|GLM|Qwen).* runs only on MLX: use"):
        read_config(tmp_path)


def likeliest(path: Path) -> dict[int, float]:
    """The five likeliest tokens after the prompt in two stages, with their log probabilities."""
    pipeline = ScheduledPipeline.load(path, (0, 2, 6), ("mlx",))
    pipeline.start()
    return dict(pipeline.run([PROMPT], 1)[0].top[0][:5])


def test_deepseek_v4_mxfp4_fp8_checkpoint_matches_dequantized_weights(tmp_path: Path) -> None:
    """Experts in MXFP4 and other projections in FP8, with powers of two as `scale`."""
    meant = Reference(DEEPSEEK_V4, tmp_path / "meant").path
    published = shutil.copytree(meant, tmp_path / "published")
    plain, stored = load_file(meant / "model.safetensors"), {}
    for name, weight in plain.items():
        own = name.removeprefix("model.").replace("embed_tokens", "embed")
        own = own.replace("hc_head.hc_", "hc_head_").replace(".attn.norm.", ".attn.kv_norm.")
        scale = own.replace(".weight", ".scale")
        stored[own] = weight
        if ".experts." in name:
            codes, exponents = mx.quantize(mx.array(weight.numpy()), mode="mxfp4")
            values = mx.dequantize(codes, exponents, mode="mxfp4").astype(mx.float32)
            plain[name] = torch.tensor(np.array(values))
            stored[own] = torch.tensor(np.array(codes).view(np.int8))
            stored[scale] = torch.tensor(np.array(exponents)).view(torch.float8_e8m0fnu)
        elif re.search(r"\.(wq_[ab]|wo_[ab]|w\d)\.weight", name):
            stored[own] = (weight * 256).to(torch.float8_e4m3fn)
            stored[scale] = torch.tensor([[1 / 256]]).to(torch.float8_e8m0fnu)
            plain[name] = stored[own].float() / 256
    save_file(plain, meant / "model.safetensors")
    save_file(stored, published / "model.safetensors")
    config = json.loads((meant / "config.json").read_text()) | {"expert_dtype": "fp4"}
    fp8 = {"quant_method": "fp8", "scale_fmt": "ue8m0", "weight_block_size": [128, 128]}
    (published / "config.json").write_text(json.dumps(config | {"quantization_config": fp8}))
    # MLX requantises FP8 to 8 bits.
    assert likeliest(published) == pytest.approx(likeliest(meant), abs=0.05)


def test_deepseek_v4_keeps_only_compressed_entries_for_each_token(tmp_path: Path) -> None:
    wide_heads = {"head_dim": 128, "partial_rotary_factor": 0.125}
    family = Family("deepseek_v4", {"compress_rates": RATES, **wide_heads})
    found = Backend("mlx").describe(Reference(family, tmp_path).path)
    # In float32: an entry of 128 values and an indexer's of 16, for 4 or for 128 positions.
    assert found.kv_bytes_per_token[:3] == (0, 4 * (128 + 16) // 4, 4 * 128 // 128)
    assert found.state_bytes[2] == 4 * 128 * (8 + 2 * 128 + 1)  # window, inputs and latest entry


@pytest.mark.parametrize(
    ("architecture", "changes", "reason"),
    [
        ("deepseek_v4", {}, "compress_rates"),
        ("qwen4_exp_text", {"rope_scaling": YARN}, "rope is scaled"),
        ("qwen4_exp_text", {"ple_storage": {"manifest": "/etc/passwd"}}, "ple_storage"),
    ],
)
def test_settings_that_mlx_vlm_would_not_follow_are_refused(
    tmp_path: Path, architecture: str, changes: dict[str, object], reason: str
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(MLX_VLM_ONLY[architecture] | changes))
    with pytest.raises(ExecutorError, match=reason):
        make_skeleton(tmp_path)
