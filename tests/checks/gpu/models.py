"""The random models of the GPU's checks and benchmarks, in the format of either kind of engine."""

import subprocess
from pathlib import Path
from typing import Any

from pxd.cluster.records import LLAMA_CPP
from pxd.executors.environments import resolve_worker_python
from pxd.models.catalog import find_catalog_entry
from tests.checks.gpu.random_gguf import fill_with_noise
from tests.simulated_card.shapes import write_qwen
from tests.support.errors import BenchError

WRITE_TIMEOUT_S = 600

_QWEN3_8B = {
    "model_type": "qwen3", "vocab_size": 151_936, "hidden_size": 4096, "intermediate_size": 12_288,
    "num_hidden_layers": 36, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128,
    "max_position_embeddings": 40_960, "tie_word_embeddings": False,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e6},
}  # fmt: skip
_QWEN_35B = find_catalog_entry("qwen3.6:35b").config["text_config"]
_SMALL = {
    "vocab_size": 20_480, "hidden_size": 512, "num_hidden_layers": 8, "num_attention_heads": 4,
    "num_key_value_heads": 2, "max_position_embeddings": 32_768,
}  # fmt: skip
_EXPERTS = {"num_experts": 16, "num_experts_per_tok": 4, "moe_intermediate_size": 256}
CONFIGS: dict[str, dict[str, Any]] = {
    "dense-8b": _QWEN3_8B,
    "hybrid-35b": _QWEN_35B,
    # Qwen3 0.6B, with more context than memory.
    "dense-1b": _QWEN3_8B
    | {"hidden_size": 1024, "intermediate_size": 3072, "num_hidden_layers": 28}
    | {"num_attention_heads": 16, "max_position_embeddings": 131_072},
    # These are narrow, but their heads have real sizes, since GPU kernels exist only for those.
    "dense": _QWEN3_8B | _SMALL | {"intermediate_size": 1024},
    "moe": _QWEN3_8B | _SMALL | _EXPERTS | {"model_type": "qwen3_moe", "norm_topk_prob": True},
    "hybrid": _SMALL
    | _EXPERTS
    | {
        "model_type": "qwen3_5_moe_text",
        "head_dim": 256,
        "layer_types": _QWEN_35B["layer_types"][:8],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
        "shared_expert_intermediate_size": 256,
        "rope_parameters": {
            "rope_type": "default",
            "rope_theta": 1e7,
            "partial_rotary_factor": 0.25,
            "mrope_section": [11, 11, 10],
            "mrope_interleaved": True,
        },
    },
}
"""Each model's config.json."""


def write_model(name: str, kind: str, directory: Path, *, has_weights: bool = True) -> Path:
    """Write one of `CONFIGS` for a kind of executor, and return its path. Raises `BenchError`."""
    if kind == LLAMA_CPP:
        file = write_qwen(CONFIGS[name], directory / f"{name}.gguf")
        if has_weights:
            fill_with_noise(file)
        return file
    python, environment = resolve_worker_python(kind)
    command = [python, "-m", "tests.checks.gpu.random_safetensors", name, directory / name]
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=WRITE_TIMEOUT_S
    )
    if done.returncode:
        raise BenchError(f"{name} cannot be written: {done.stderr[-500:]}")
    return directory / name
