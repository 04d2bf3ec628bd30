"""Reads what Ollama's clients show of a model from its files, without loading it. Blocks."""

import math
import re
from collections import Counter
from pathlib import Path

from pxd.bounds import MAX_COUNT
from pxd.cluster.models_on_disk import MAX_DATE, ModelDetails
from pxd.models.config import ModelConfig
from pxd.models.describe import ModelFiles
from pxd.models.formats.gguf import TYPES
from pxd.models.formats.safetensors import read_header
from pxd.models.gguf.directory import read_metadata_value, read_model_header, weight_files
from pxd.planning.cost.config import cost_from_config

_MIXED_FILE_TYPES = {
    10: "Q2_K", 11: "Q3_K_S", 12: "Q3_K_M", 13: "Q3_K_L", 14: "Q4_K_S", 15: "Q4_K_M", 16: "Q5_K_S",
    17: "Q5_K_M", 18: "Q6_K", 21: "Q2_K_S", 22: "IQ3_XS", 27: "IQ3_M", 28: "IQ2_S", 29: "IQ2_M",
    30: "IQ4_XS",
}  # fmt: skip
"""llama.cpp's file types that mix types of tensors."""


def read_details(directory: Path, model_files: ModelFiles) -> ModelDetails:
    """Read a model's family, size, precision and date. Raises `ModelError` and `OSError`."""
    config = ModelConfig.read(directory)
    if model_files.format == "gguf":
        parameters, precision = _count_gguf_weights(directory)
    elif config.quantization is None and model_files.has_exact_sizes:
        parameters, precision = _count_safetensors_weights(directory, model_files)
    else:
        parameters, precision = _estimate_weights(config)
    dated_file = (
        weight_files(directory)[0] if model_files.format == "gguf" else directory / "config.json"
    )
    return ModelDetails(
        family=_sanitize(model_files.architecture),
        num_parameters=min(parameters, MAX_COUNT),
        precision=_sanitize(precision),
        hidden_size=model_files.hidden_size or 0,
        format=model_files.format,
        modified_at=min(max(0, int(dated_file.stat().st_mtime)), MAX_DATE),
    )


def _count_safetensors_weights(directory: Path, model_files: ModelFiles) -> tuple[int, str]:
    """Return the number of weights, and the type that most of them have."""
    by_type: Counter[str] = Counter()
    for file in set(model_files.shards.values()):
        for tensor in read_header(directory / file).values():
            by_type[tensor.dtype] += math.prod(tensor.shape)
    return by_type.total(), max(by_type, key=by_type.__getitem__, default="")


def _count_gguf_weights(directory: Path) -> tuple[int, str]:
    header = read_model_header(directory)
    by_type: Counter[str] = Counter()
    for tensor in header.tensors.values():
        type_name, _, _ = TYPES[tensor.type]
        by_type[type_name] += math.prod(tensor.shape)
    mix = _MIXED_FILE_TYPES.get(read_metadata_value(header, "general.file_type", int, 0))
    return by_type.total(), mix or max(by_type, key=by_type.__getitem__, default="")


def _estimate_weights(config: ModelConfig) -> tuple[int, str]:
    """Estimate the number of weights and their precision, for packed or missing tensors."""
    settings = config.quantization or {}
    bits = settings.get("bits")
    method = str(settings.get("quant_method", "")).upper()
    plain = {"bfloat16": "BF16", "float16": "F16", "float32": "F32"}[config.dtype]
    if isinstance(bits, int):
        precision = f"{bits}-bit"
    elif settings:
        precision = method
    else:
        precision = plain
    # Without quantization, a weight is as large as an activation, so the bytes give the count.
    unquantized: dict[str, object] = {"quantization": {}, "quantization_config": {}}
    try:
        cost = cost_from_config(config.raw | unquantized)
    except ValueError:
        return 0, precision  # Only the model's own code knows its shape.
    return cost.total_bytes // cost.activation_bytes, precision


def _sanitize(text: str) -> str:
    """Return `text` if it is one short, plain word, else "". Clients print it unescaped."""
    return text if re.fullmatch(r"[\w.-]{1,32}", text, re.ASCII) else ""
