"""Says which value each setting of a model has and where it comes from, for the CLI and page."""

import json
from typing import Any

import msgspec

from pxd.api_types.operations import SettingsView
from pxd.cluster.model_settings import FIELDS
from pxd.views.formats import sanitize

ORIGIN_USER = "set for this model"
ORIGIN_VARIANT = "set for this variant"
ORIGIN_MODEL_FILES = "the model's files"
ORIGIN_DEFAULT = "default"
PRECEDENCE_NOTE = "A request's parameters and system message override these."


class SettingRow(msgspec.Struct, frozen=True):
    value: Any
    """The value that a user has set, or None."""
    shown: str
    """The effective value, formatted on one line."""
    origin: str
    """Where the effective value comes from; empty if the model's files cannot be read."""
    fallback: str
    """The formatted value that applies if nothing is set."""


def build_setting_rows(view: SettingsView) -> dict[str, SettingRow]:
    """Return a row for each field of `ModelSettings`, by field name."""
    rows = {}
    for field in FIELDS:
        value = getattr(view.settings, field)
        in_files = view.files.get(field)
        if view.unread:
            fallback = "not set"
            origin = ""
        elif in_files is None:
            fallback = FIELDS[field].setting.default
            origin = ORIGIN_DEFAULT
        else:
            limit = "up to " if field == "context" else ""
            fallback = limit + format_value(in_files)
            program = view.default_origins.get(field)
            origin = f"{sanitize(program)}'s default" if program else ORIGIN_MODEL_FILES
        if (inherited := getattr(view.inherited, field)) is not None:
            fallback = format_value(inherited)
            origin = f"set for {sanitize(view.variant_of)}"
        is_set = value is not None
        shown = format_value(value) if is_set else fallback
        if is_set:
            origin = ORIGIN_VARIANT if view.variant_of else ORIGIN_USER
        rows[field] = SettingRow(value, shown, origin, fallback)
    return rows


def format_value(value: Any) -> str:
    if isinstance(value, tuple | list):
        return " ".join(sanitize(json.dumps(item, ensure_ascii=False)) for item in value) or "none"
    if isinstance(value, str):
        return sanitize(" ".join(value.split())) or "empty"
    return f"{value:,}" if isinstance(value, int) else f"{value:g}"


def explain_unreadable_defaults(view: SettingsView) -> str:
    """Say why the model's files could not be read; empty if they were read."""
    if not view.unread:
        return ""
    return f"The model's own defaults could not be read: {sanitize(view.unread)}."
