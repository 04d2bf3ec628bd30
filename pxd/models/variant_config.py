"""Gives a variant the place of its model's Modelfile."""

import shlex

import msgspec

from pxd.bounds import DECODE_ERRORS
from pxd.cluster.aliases import OllamaOrigin, Variant
from pxd.models.config import Config, ModelConfig, Modelfile
from pxd.models.errors import ModelError


def read_origin_config(origin: OllamaOrigin, raw: Config | None = None) -> ModelConfig:
    """Return the configuration `raw` with the defaults of `origin`. Raises `ModelError`."""
    try:
        return ModelConfig(raw or {}, msgspec.json.decode(origin.generation_config, type=Config))
    except DECODE_ERRORS as error:
        raise ModelError(f"its Modelfile cannot be read: {error}") from error


def override_modelfile(modelfile: Modelfile, variant: Variant) -> Modelfile:
    """Return `modelfile` with the messages and the seed that the variant sets."""
    return msgspec.structs.replace(
        modelfile,
        messages=modelfile.messages if variant.messages is None else variant.messages,
        seed=modelfile.seed if variant.seed is None else variant.seed,
    )


def explain_ignored(name: str, config: ModelConfig) -> str:
    """Say which of a model's own settings pxd does not apply; empty if it applies all."""
    if not config.left_out:
        return ""
    text = f"{name} has settings that pxd ignores: {', '.join(config.left_out)}."
    if config.modelfile.has_own_template:
        text += " That template adds text, so the answers differ from Ollama's; move it to SYSTEM."
    elif config.modelfile.has_template:
        text += " pxd uses the chat template in the GGUF file."
    if "num_ctx" in config.left_out:
        text += f" The context is a setting: `pxd set {shlex.quote(name)} --context TOKENS`."
    return text
