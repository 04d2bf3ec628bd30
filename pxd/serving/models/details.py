"""Reads what Ollama's clients show of a model from its files, without loading it. Blocks."""

import math
import re
from collections import Counter
from pathlib import Path

from pxd.cluster.records import MAX_DATE, ModelDetails
from pxd.models.config import ModelConfig
from pxd.models.describe import ModelFiles
from pxd.planning.cost.config import cost_from_config
from pxd.weights.safetensors import read_header
from pxd.wire import MAX_COUNT


def read_details(directory: Path, model_files: ModelFiles) -> ModelDetails:
    """Raises `ModelError` and `OSError`."""
    config = ModelConfig.read(directory)
    if config.quantization is None and model_files.exact:
        parameters, precision = _from_headers(directory, model_files)
    else:
        parameters, precision = _from_config(config)
    return ModelDetails(
        family=_word(model_files.architecture),
        parameters=min(parameters, MAX_COUNT),
        precision=_word(precision),
        hidden_size=model_files.hidden_size or 0,
        modified=min(max(0, int((directory / "config.json").stat().st_mtime)), MAX_DATE),
    )


def _from_headers(directory: Path, model_files: ModelFiles) -> tuple[int, str]:
    """The number of weights, and the type that most of them have."""
    by_type: Counter[str] = Counter()
    for file in set(model_files.shards.values()):
        for tensor in read_header(directory / file).values():
            by_type[tensor.dtype] += math.prod(tensor.shape)
    return by_type.total(), max(by_type, key=by_type.__getitem__, default="")


def _from_config(config: ModelConfig) -> tuple[int, str]:
    """The same where the shapes of tensors do not tell, as those of packed weights."""
    settings = config.quantization or {}
    bits, method = settings.get("bits"), str(settings.get("quant_method", "")).upper()
    plain = {"bfloat16": "BF16", "float16": "F16", "float32": "F32"}[config.dtype]
    precision = f"{bits}-bit" if isinstance(bits, int) else method if settings else plain
    unquantised: dict[str, object] = {"quantization": {}, "quantization_config": {}}
    try:
        cost = cost_from_config(config.raw | unquantised)
    except ValueError:
        return 0, precision  # Only the model's own code knows its shape.
    return cost.total_bytes // cost.activation_bytes, precision


def _word(text: str) -> str:
    """Clients print it unescaped."""
    return text if re.fullmatch(r"[\w.-]{1,32}", text, re.ASCII) else ""
