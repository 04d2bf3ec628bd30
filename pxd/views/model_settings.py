"""Says which value each setting of a model has and where it comes from, for the CLI and page."""

import json
from typing import Any

import msgspec

from pxd.cluster.model_settings import FIELDS
from pxd.views.formats import clean
from pxd.views.operation_types import SettingsView

SET = "set for this model"
FILES = "the model's files"
DEFAULT = "default"
PRECEDENCE = "A request's parameters and system message override these."


class SettingRow(msgspec.Struct, frozen=True):
    value: Any
    """The value that a user has set, or None."""
    shown: str
    """The effective value, formatted on one line."""
    origin: str
    """Where the effective value comes from; empty if the model's files cannot be read."""
    fallback: str
    """The formatted value that applies if nothing is set."""


def setting_rows(view: SettingsView) -> dict[str, SettingRow]:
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
            origin = DEFAULT
        else:
            limit = "up to " if field == "context" else ""
            fallback = limit + format_value(in_files)
            origin = FILES
        is_set = value is not None
        shown = format_value(value) if is_set else fallback
        rows[field] = SettingRow(value, shown, SET if is_set else origin, fallback)
    return rows


def format_value(value: Any) -> str:
    if isinstance(value, tuple | list):
        return " ".join(clean(json.dumps(item, ensure_ascii=False)) for item in value) or "none"
    if isinstance(value, str):
        return clean(" ".join(value.split())) or "empty"
    return f"{value:,}" if isinstance(value, int) else f"{value:g}"


def unread_note(view: SettingsView) -> str:
    """Say why the model's files could not be read; empty if they were read."""
    if not view.unread:
        return ""
    return f"The model's own defaults could not be read: {clean(view.unread)}."
