"""Joins what people have set for a model or a variant with the defaults in its files."""

from contextlib import suppress
from typing import Any

import msgspec

from pxd.api_types.operations import SettingsView
from pxd.cluster.aliases import Variant
from pxd.cluster.model_settings import (
    LOAD_FIELDS,
    ModelSettings,
    NamedVariant,
    SettingsTable,
    validate_settings,
)
from pxd.models.config import ModelConfig
from pxd.models.modelfile_syntax import format_modelfile
from pxd.models.variant_config import explain_ignored, override_modelfile, read_origin_config


def describe_model(
    name: str, settings: ModelSettings, config: ModelConfig, defaults: Variant | None = None
) -> SettingsView:
    """Raises `ModelError` if `config` is damaged."""
    view = _describe(name, settings, config, defaults or Variant())
    return _with_modelfile(view)


def describe_variant(
    table: SettingsTable, variant: NamedVariant, model_config: ModelConfig
) -> SettingsView:
    """Raises `ModelError` if a configuration is damaged."""
    defaults = table.defaults_of(variant.name)
    own = msgspec.structs.replace(table.for_model(variant.name), **dict.fromkeys(LOAD_FIELDS))
    view = msgspec.structs.replace(
        _describe(variant.name, own, model_config, variant.defaults),
        variant_of=variant.model,
        inherited=table.for_model(variant.model),
    )
    values = msgspec.to_builtins(own) | ({} if defaults.seed is None else {"seed": defaults.seed})
    messages = defaults.messages or ()
    text = format_modelfile(variant.name, variant.model, values, messages, defaults.license)
    return msgspec.structs.replace(view, modelfile=text)


def _describe(
    name: str, settings: ModelSettings, config: ModelConfig, variant: Variant
) -> SettingsView:
    if variant.ollama:
        config = read_origin_config(variant.ollama, config.raw)
    modelfile = override_modelfile(config.modelfile, variant)
    return SettingsView(
        name,
        settings,
        aliases=[],
        files=msgspec.to_builtins(config.settings),
        default_origins=config.default_origins,
        messages=modelfile.messages,
        seed=modelfile.seed if modelfile.seed >= 0 else None,
        license=variant.license,
        ignored=explain_ignored(name, config),
        has_own_template=modelfile.has_own_template,
    )


def _with_modelfile(view: SettingsView) -> SettingsView:
    """Add a Modelfile that begins with the name itself, and spells out what can be changed."""
    values: dict[str, Any] = {} if view.seed is None else {"seed": view.seed}
    for field, value in view.effective.items():
        if field not in view.default_origins or getattr(view.settings, field) is not None:
            with suppress(ValueError):  # Files may exceed a setting's range. It is then inherited.
                values |= validate_settings({field: value})
    text = format_modelfile(view.model, view.model, values, view.messages, view.license)
    return msgspec.structs.replace(view, modelfile=text)
