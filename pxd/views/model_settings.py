"""Says which value each setting of a model has and where it comes from, for the CLI and page."""

import json
from typing import Any

import msgspec

from pxd.cluster.model_settings import FIELDS
from pxd.views.formats import clean
from pxd.views.operation_types import SettingsView

SET, FILES, DEFAULT = "set for this model", "the model's files", "default"
PRECEDENCE = "A request's parameters and system message override these."


class SettingRow(msgspec.Struct, frozen=True):
    value: Any
    """What people have set; None if nothing."""
    shown: str
    """The value that counts, in one line."""
    origin: str
    """Where that comes from; empty if the model's files cannot be read."""
    fallback: str
    """In words, what counts if nothing is set."""


def setting_rows(view: SettingsView) -> dict[str, SettingRow]:
    """By the fields of `ModelSettings`."""
    rows = {}
    for field in FIELDS:
        value, in_files = getattr(view.settings, field), view.files.get(field)
        if view.unread:
            fallback, origin = "not set", ""
        elif in_files is None:
            fallback, origin = FIELDS[field].setting.default, DEFAULT
        else:
            limit = "up to " if field == "context" else ""
            fallback, origin = limit + format_value(in_files), FILES
        is_set = value is not None
        shown = format_value(value) if is_set else fallback
        rows[field] = SettingRow(value, shown, SET if is_set else origin, fallback)
    return rows


def format_value(value: Any) -> str:
    if isinstance(value, tuple | list):
        return " ".join(clean(json.dumps(each, ensure_ascii=False)) for each in value) or "none"
    if isinstance(value, str):
        return clean(" ".join(value.split())) or "empty"
    return f"{value:,}" if isinstance(value, int) else f"{value:g}"


def unread_note(view: SettingsView) -> str:
    """Empty if the model's files were read."""
    return view.unread and f"The model's own defaults could not be read: {clean(view.unread)}."
