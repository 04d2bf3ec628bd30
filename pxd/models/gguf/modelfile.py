"""Translates an Ollama model's Modelfile, and a GGUF file's sampling settings, for the
generation_config.json of its directory.

Ollama stores a Modelfile as "layers": one file each for the template, the parameters and so on. The
Modelfile's parameters override the GGUF file's settings, which override the defaults.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from pxd.models.config import MAX_CONFIG_BYTES, Config, Modelfile, ModelfileMessage
from pxd.models.errors import ModelError
from pxd.models.store.local_models import layers_of

_LLAMA_CPP_DEFAULTS = {
    "temperature": 0.8,
    "top_k": 40,
    "top_p": 0.95,
    "min_p": 0.05,
    "repeat_last_n": 64,
}
_OLLAMA_DEFAULTS = _LLAMA_CPP_DEFAULTS | {"top_p": 0.9, "min_p": 0.0}
"""What these programs use for the settings that a model leaves open."""

_PXD_NAMES = {
    "temp": "temperature",
    "penalty_last_n": "repeat_last_n",
    "penalty_repeat": "repetition_penalty",
    "repeat_penalty": "repetition_penalty",
    "stop": "stop_strings",
}
_NO_EFFECT = {"model", "license", "projector", "draft", "embed"}
"""Layers that do not change what the model says, or that are read elsewhere."""


def generation_config(file: Path, values: Mapping[str, Any]) -> Config:
    """Return the settings of `file`, which is a GGUF file with those `values` or Ollama's manifest
    of one. Raises `ModelError`."""
    prefix = "general.sampling."
    sampling = {key.removeprefix(prefix): values[key] for key in values if key.startswith(prefix)}
    layers = layers_of(file)
    if not layers:  # a plain GGUF file
        return _LLAMA_CPP_DEFAULTS | _with_pxd_names(sampling)
    if "adapter" in layers:
        raise ModelError(
            "its Modelfile has an ADAPTER, which pxd cannot apply: use the original model and "
            "adapter, with `pxd pull MODEL --adapter ADAPTER`"
        )
    try:
        # Each layer that pxd understands is popped. The rest are reported as left out.
        texts = {kind: _read(path) for kind, path in layers.items() if kind not in _NO_EFFECT}
        parameters = msgspec.json.decode(texts.pop("params", "{}"), type=dict[str, Any])
        messages = msgspec.json.decode(
            texts.pop("messages", "[]"), type=tuple[ModelfileMessage, ...]
        )
        template = texts.pop("template", texts.pop("prompt", ""))
        # `{{ .Prompt }}` is Ollama's placeholder for a model without a template.
        has_template = "".join(template.split()) not in ("", "{{.Prompt}}")
        left_out = ["the Modelfile's TEMPLATE"] if has_template else []
        modelfile = {
            "system": texts.pop("system", ""),
            "messages": msgspec.to_builtins(messages),
            "has_template": has_template,
            "left_out": [*left_out, *(f"the Modelfile's layer {kind[:40]}" for kind in texts)],
        } | {key: parameters.pop(key) for key in ("num_predict", "seed") if key in parameters}
        msgspec.convert(modelfile, Modelfile)  # only to validate it
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise ModelError(f"its Modelfile cannot be read: {error}") from error
    return (
        _OLLAMA_DEFAULTS
        | _with_pxd_names(sampling)
        | _with_pxd_names(parameters)
        | {"modelfile": modelfile}
    )


def _with_pxd_names(settings: Mapping[str, Any]) -> Config:
    return {_PXD_NAMES.get(key, key): value for key, value in settings.items()}


def _read(path: Path) -> str:
    if path.stat().st_size > MAX_CONFIG_BYTES:
        raise ModelError(f"{path} is larger than {MAX_CONFIG_BYTES} bytes")
    return path.read_bytes().decode()
