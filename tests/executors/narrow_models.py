"""Makes models that are as deep as well-known ones, but only 64 values wide, with random weights.

Counts of kernels and waits depend on depth and architecture. Width matters only where pxd works in
pieces: for many rows of quantised weights, and for MXFP4.

    python -m tests.executors.narrow_models DIRECTORY NAME[:LAYERS]...
"""

import copy
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

from pxd.patches import index_transformers, without_torch
from tests import tiny_models
from tests.tiny_configs import CONFIGS, FULL, SLIDING

WIDE = {"intermediate_size": 64, "moe_intermediate_size": 64, "max_position_embeddings": 40960}
EXPERTS = {"num_experts": 128, "num_experts_per_tok": 8}
GPT_OSS = {"num_experts": 32, "num_local_experts": 32, "num_experts_per_tok": 4}
LINEAR = {"linear_key_head_dim": 32, "linear_value_head_dim": 32, "full_attention_interval": 4}

MODELS: dict[str, tuple[str, str, int, dict[str, Any]]] = {
    "qwen3-8b": ("qwen3", "", 36, {}),
    "qwen3-8b-4bit": ("qwen3", "4", 36, {}),
    "qwen3-30b-a3b": ("qwen3_moe", "", 48, EXPERTS),
    "qwen3-30b-a3b-4bit": ("qwen3_moe", "4", 48, EXPERTS),
    "qwen3.6-27b-4bit": ("qwen3_5", "4", 64, LINEAR),
    "gpt-oss-20b": ("gpt_oss", "mxfp4", 24, GPT_OSS),
    # These choose all of their four experts, so that rounding cannot decide which.
    "small-moe-4bit": ("qwen3_moe", "4", 2, {"num_experts_per_tok": 4}),
    "small-gpt-oss": ("gpt_oss", "mxfp4", 2, {"num_experts_per_tok": 4}),
}
"""By name: architecture, quantisation, layers, and changes to its tiny configuration."""


def make_narrow_models(directory: Path, *names: str) -> None:
    """Make each in a folder of its name, which may end with a colon and a number of layers."""
    command = [sys.executable, "-m", __name__, str(directory), *names]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[2], timeout=300)


def _make(directory: Path, name: str) -> None:
    base, _, given = name.partition(":")
    architecture, quantize, layers, changes = MODELS[base]
    layers = int(given or layers)
    whole = copy.deepcopy(CONFIGS[architecture])
    config = whole.get("text_config", whole)
    config.update(WIDE | changes, num_hidden_layers=layers)
    if architecture == "gpt_oss":
        config.update(layer_types=[SLIDING, FULL] * (layers // 2), sliding_window=128)
    # With the noise of tiny models, rounding grows over so many layers until loading refuses them.
    with mock.patch.dict(CONFIGS, {architecture: whole}):
        tiny_models.make_in_process(
            architecture, directory / name, dtype="bfloat16", quantize=quantize, noise=0.003
        )


if __name__ == "__main__":
    without_torch()
    index_transformers()
    for each in sys.argv[2:]:
        _make(Path(sys.argv[1]), each)
