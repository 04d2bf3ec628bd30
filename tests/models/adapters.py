"""Makes LoRA adapters with random weights, as mlx-lm and PEFT store them."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from pxd.models.formats.dtypes import to_bfloat16

RANK = 4

PEFT_CONFIG: dict[str, Any] = {
    "peft_type": "LORA",
    "task_type": "CAUSAL_LM",
    "base_model_name_or_path": "acme/other",
    "r": RANK,
    "lora_alpha": 8,
    "target_modules": ["q_proj"],
    "inference_mode": True,
    "init_lora_weights": True,
    "megatron_core": "megatron.core",
    "use_rslora": False,
    "rank_pattern": {},
    "alpha_pattern": {},
    "bias": "none",
}


def write_mlx(
    directory: Path, model: Path, *, kind: str = "lora", keys: Sequence[str] | None = None
) -> Path:
    """An adapter for the last two layers, or for the modules in `keys`, made by mlx-lm itself."""
    import mlx.core as mx
    from mlx.utils import tree_flatten
    from mlx_lm.tuner.utils import linear_to_lora_layers
    from mlx_lm.utils import load_model

    network, _ = load_model(model, lazy=True, strict=False)
    parameters = {"rank": RANK, "scale": 2.0, "dropout": 0.0} | ({"keys": [*keys]} if keys else {})
    linear_to_lora_layers(network, 2, parameters, use_dora=kind == "dora")
    mx.random.seed(1)
    weights = {
        name: value * 1.1 if name.endswith(".m") else 0.2 * mx.random.normal(value.shape)
        for name, value in tree_flatten(network.parameters())
        if name.rpartition(".")[2] in ("lora_a", "lora_b", "m")
    }
    directory.mkdir(parents=True)
    mx.save_safetensors(str(directory / "adapters.safetensors"), weights)
    config = {"fine_tune_type": kind, "num_layers": 2, "lora_parameters": parameters}
    (directory / "adapter_config.json").write_text(json.dumps(config))
    return directory


def write_peft(
    directory: Path, shapes: Mapping[str, tuple[int, ...]], **changes: Any
) -> dict[str, np.ndarray]:
    """An adapter with tensors of these shapes, in bfloat16. Returns them in float32; `changes` are
    made to the usual configuration."""
    values = np.random.default_rng(1)
    stored = {name: to_bfloat16(0.2 * values.normal(size=shape)) for name, shape in shapes.items()}
    header, end = {}, 0
    for name, words in stored.items():
        offsets = (end, end + words.nbytes)
        header[name] = {"dtype": "BF16", "shape": words.shape, "data_offsets": offsets}
        end += words.nbytes
    text = json.dumps(header).encode()
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "adapter_model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.writelines(words.tobytes() for words in stored.values())
    (directory / "adapter_config.json").write_text(json.dumps(PEFT_CONFIG | changes))
    return {name: (w.astype(np.uint32) << 16).view(np.float32) for name, w in stored.items()}
