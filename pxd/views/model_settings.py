"""Says which value each setting of a model has and where it comes from, for the CLI and page."""

import json
from typing import Any

import msgspec

from pxd.cluster.model_settings import FIELDS
from pxd.views.formats import clean
from pxd.views.operation_types import SettingsView

SET, FILES, DEFAULT = "set for this model", "the model's files", "default"
PRECEDENCE = "A request's own fields and system message come first."

_DEFAULTS = {
    "system": "none",
    "temperature": "1",
    "top_p": "1",
    "top_k": "all tokens",
    "min_p": "0",
    "repetition_penalty": "1",
    "repeat_last_n": "all tokens",
    "presence_penalty": "0",
    "frequency_penalty": "0",
    "max_tokens": "no limit",
    "stop": "none",
    "reasoning": "as its template has it",
    "truncate": "if a request asks for it",
    "context": "as much as fits",
    "kv_bits": "16",
    "vision": "on if it can see and memory allows",
    "prefer": "throughput",
}


class SettingRow(msgspec.Struct, frozen=True):
    value: Any
    """What people have set; None if nothing."""
    words: str
    """The value that counts, in one line."""
    origin: str
    """Where that comes from; empty if the model's files cannot be read."""
    fallback: str
    """In words, what counts if nothing is set."""


def setting_rows(view: SettingsView) -> dict[str, SettingRow]:
    """By the fields of `ModelSettings`."""
    rows = {}
    for field in FIELDS:
        own, filed = getattr(view.settings, field), view.files.get(field)
        if view.unread:
            fallback, origin = "not set", ""
        elif filed is None:
            fallback, origin = _DEFAULTS[field], DEFAULT
        else:
            limit = "up to " if field == "context" else ""
            fallback, origin = limit + value_words(filed), FILES
        is_set = own is not None
        words = value_words(own) if is_set else fallback
        rows[field] = SettingRow(own, words, SET if is_set else origin, fallback)
    return rows


def value_words(value: Any) -> str:
    if isinstance(value, tuple | list):
        return " ".join(clean(json.dumps(each, ensure_ascii=False)) for each in value) or "none"
    if isinstance(value, str):
        return clean(" ".join(value.split())) or "empty"
    return f"{value:,}" if isinstance(value, int) else f"{value:g}"


def unread_note(view: SettingsView) -> str:
    """Empty if the model's files were read."""
    return view.unread and f"What the model's files say is not known now: {clean(view.unread)}."
