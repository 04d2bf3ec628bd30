"""Translates an Ollama model's Modelfile, and a GGUF file's sampling settings, for the
generation_config.json of its directory.

Ollama stores a Modelfile as "layers": one file each for the template, the parameters and so on. The
Modelfile's parameters override the GGUF file's settings, which override the defaults.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from pxd.cluster.aliases import PresetMessage
from pxd.models.config import Config, Modelfile, read_json_bytes
from pxd.models.errors import ModelError
from pxd.models.formats.gguf import GgufHeader
from pxd.models.gguf.directory import read_metadata_value

_LLAMA_CPP_DEFAULTS = {
    "temperature": 0.8,
    "top_k": 40,
    "top_p": 0.95,
    "min_p": 0.05,
    "repeat_last_n": 64,
}
_OLLAMA_DEFAULTS = _LLAMA_CPP_DEFAULTS | {"top_p": 0.9, "min_p": 0.0}
"""What these programs use for the settings that a model leaves open."""

_SAMPLING_TYPES = {
    **dict.fromkeys(
        ("temp", "top_k", "top_p", "min_p", "penalty_last_n", "penalty_repeat"), int | float
    ),
    # pxd only reports that it ignores these.
    **dict.fromkeys(("mirostat", "xtc_probability"), int | float),
    "sequence": str,
}
"""The keys under "general.sampling." that are read."""

_PXD_NAMES = {
    "temp": "temperature",
    "penalty_last_n": "repeat_last_n",
    "penalty_repeat": "repetition_penalty",
    "repeat_penalty": "repetition_penalty",
    "stop": "stop_strings",
}
_PARSED_LAYERS = {"params", "messages", "template", "prompt", "system"}
_GO_ACTION = re.compile(r"\{\{[^{}]*\}\}")
_MARKER = re.compile(r"<[^<>]*>|\[[^\[\]]*\]")
_WORD = re.compile(r"[^\W\d_]{3,}")
_ROLES = {"system", "user", "assistant"}
_MAX_TEMPLATE_WORDS = 1000


def build_generation_config(layers: Mapping[str, Path], header: GgufHeader) -> Config:
    """Return the contents of generation_config.json. Raises `ModelError`.

    Args:
        layers: The files that Ollama keeps with a GGUF file, by their kinds.
        header: That GGUF file's header.
    """
    sampling = {
        name: read_metadata_value(header, key, kind)
        for name, kind in _SAMPLING_TYPES.items()
        if (key := f"general.sampling.{name}") in header.metadata
    }
    if not layers:  # a plain GGUF file
        return _with_defaults(_translate_keys(sampling), _LLAMA_CPP_DEFAULTS, "llama.cpp")
    if "adapter" in layers:
        raise ModelError(
            "its Modelfile has an ADAPTER, which pxd cannot apply: use the original model and "
            "adapter, with `pxd pull MODEL --adapter ADAPTER`"
        )
    try:
        parameters, modelfile = _parse_layers(layers, header)
    except (ModelError, RecursionError, ValueError, msgspec.MsgspecError) as error:
        raise ModelError(f"its Modelfile cannot be read: {error}") from error
    settings = _translate_keys(sampling) | _translate_keys(parameters) | {"modelfile": modelfile}
    return _with_defaults(settings, _OLLAMA_DEFAULTS, "Ollama")


def _with_defaults(settings: Config, defaults: Config, program: str) -> Config:
    """Fill in a program's `defaults`, and record for `pxd show` which ones were used."""
    origins = {key: program for key in defaults if key not in settings}
    return {**defaults, **settings, "default_origins": origins}


def _parse_layers(layers: Mapping[str, Path], header: GgufHeader) -> tuple[Config, Config]:
    """Return the sampling parameters, and all other settings as the fields of a `Modelfile`."""
    texts = {
        kind: read_json_bytes(layers[kind]).decode() for kind in _PARSED_LAYERS & layers.keys()
    }
    parameters = msgspec.json.decode(texts.get("params", "{}"), type=dict[str, Any])
    messages = msgspec.json.decode(texts.get("messages", "[]"), type=tuple[PresetMessage, ...])
    template = texts.get("template", texts.get("prompt", ""))
    # `{{ .Prompt }}` is Ollama's placeholder for a model without a template.
    has_template = "".join(template.split()) not in ("", "{{.Prompt}}")

    ignored = ["the Modelfile's TEMPLATE"] if has_template else []
    ignored += [
        f"the Modelfile's layer {kind[:40]}"
        for kind in layers
        if kind not in {*_PARSED_LAYERS, "manifest"}
    ]
    modelfile = {
        "system": texts.get("system", ""),
        "messages": msgspec.to_builtins(messages),
        "has_template": has_template,
        "has_own_template": _adds_words(template, header),
        "left_out": ignored,
    }
    for key in ("num_predict", "seed"):
        if key in parameters:
            modelfile[key] = parameters.pop(key)
    msgspec.convert(modelfile, Modelfile)  # only to validate it
    return parameters, modelfile


def _adds_words(template: str, header: GgufHeader) -> bool:
    """Whether a template in Go's notation has words that the GGUF file's chat template lacks.

    Ollama does not record who wrote a template. Those of its library translate the model's own,
    apart from their instructions for tools, while users write one to add text.
    """
    if ".Tool" in template:
        return False
    jinja = read_metadata_value(header, "tokenizer.chat_template", str, "").lower()
    return not list_template_words(template) <= set(_WORD.findall(jinja))


def list_template_words(template: str) -> set[str]:
    text = _MARKER.sub(" ", _GO_ACTION.sub(" ", template)).lower()
    return set(_WORD.findall(text)[:_MAX_TEMPLATE_WORDS]) - _ROLES


def _translate_keys(settings: Mapping[str, Any]) -> Config:
    return {_PXD_NAMES.get(key, key): value for key, value in settings.items()}
