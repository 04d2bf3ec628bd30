"""The rotary embedding that layers get on MLX, against transformers' own, as on PyTorch."""

import json
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

from pxd.backends.mlx.split.skeleton import make_skeleton
from tests.support.tiny_configs import CONFIGS

torch = pytest.importorskip("torch")

from transformers.models.llama.modeling_llama import LlamaRotaryEmbedding  # noqa: E402

from pxd.backends.torch.skeleton import read_config  # noqa: E402

FACTORS = [1.0 + 0.25 * i for i in range(8)]
KINDS: list[dict[str, Any]] = [
    {},
    {"rope_type": "linear", "factor": 4.0},
    {"rope_type": "dynamic", "factor": 4.0},
    {
        "rope_type": "llama3",
        "factor": 8.0,
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": 256,
    },
    {"rope_type": "yarn", "factor": 8.0, "original_max_position_embeddings": 128},
    {"rope_type": "yarn", "factor": 8.0, "attention_factor": 1.5, "truncate": False},
    {"rope_type": "yarn", "factor": 4.0, "mscale": 0.7, "mscale_all_dim": 1.0, "beta_fast": 16},
    {
        "rope_type": "longrope",
        "long_factor": FACTORS,
        "short_factor": [1.0] * 8,
        "original_max_position_embeddings": 128,
    },
]


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.get("rope_type", "default"))
@pytest.mark.parametrize("new", [True, False], ids=["new", "older"])
def test_rope_matches_transformers_for_each_scaling_type(
    tmp_path: Path, kind: dict[str, Any], new: bool
) -> None:
    config = {k: v for k, v in CONFIGS["llama"].items() if k != "rope_theta"}
    if new:
        config["rope_parameters"] = {"rope_theta": 54321.0, "rope_type": "default", **kind}
    else:
        config |= {"rope_theta": 54321.0, "rope_scaling": kind or None}
    (tmp_path / "config.json").write_text(json.dumps(config))
    rotary = make_skeleton(tmp_path).layers[3].self_attn.rope

    theirs = LlamaRotaryEmbedding(read_config(tmp_path))
    x = np.random.default_rng(0).normal(size=(1, 1, 1, 16)).astype(np.float32)
    for position in (1, 1000):
        cos, sin = theirs(torch.from_numpy(x), torch.tensor([[position]]))
        turned = np.concatenate([-x[..., 8:], x[..., :8]], axis=-1)
        wanted = x * cos.numpy() + turned * sin.numpy()
        assert np.array(rotary(mx.array(x), offset=position)) == pytest.approx(wanted, abs=2e-4)
