"""Says who has changed which keys, pins and settings.

The node on which a change is made describes it. The latest descriptions travel with the replicated
state, and every member adds them to its events. They never contain a secret or a system prompt.
"""

from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Annotated

import msgspec

from pxd.bounds import Identifier, Name, Timestamp
from pxd.cluster.api_keys import KEY_LIMITS, ApiKey, ApiKeyTable
from pxd.cluster.model_settings import SettingsTable

MAX_SHARED_CHANGES = 100
MAX_TEXT = 400

acting_key: ContextVar[str] = ContextVar("acting_key", default="")
"""The name of the API key on whose behalf the present task works; empty for the owner or pxd."""


class Change(msgspec.Struct, frozen=True, order=True):
    at: Timestamp
    node: Identifier
    node_name: Name
    key: Name
    """The API key that asked `node` for the change; empty if none did."""
    text: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)]
    """Completes a sentence that begins with the author, such as "pinned demo"."""


ChangeList = Annotated[tuple[Change, ...], msgspec.Meta(max_length=MAX_SHARED_CHANGES)]

_UNLIMITED = ApiKey(revoked=False, created=0, hash=b"", name="", by="")
_FREE_TEXT_SETTINGS = ("system", "stop")


def describe_key_changes(before: ApiKeyTable, after: ApiKeyTable) -> Iterator[str]:
    known = {key.hash: key for key in before.entries}
    for key in after.entries:
        old = known.get(key.hash)
        if old is None:
            limits = _list_changed_limits(_UNLIMITED, key)
            yield f"created the key {key.name}" + (f" with {limits}" if limits else "")
        elif key.revoked and not old.revoked:
            yield f"revoked the key {key.name}"
        elif limits := _list_changed_limits(old, key):
            yield f"changed the key {key.name} to {limits}"


def _list_changed_limits(old: ApiKey, new: ApiKey) -> str:
    changed = (field for field in KEY_LIMITS if getattr(old, field) != getattr(new, field))
    return ", ".join(f"{KEY_LIMITS[field]} {_format_limit(new, field)}" for field in changed)


def _format_limit(key: ApiKey, field: str) -> str:
    value = getattr(key, field)
    if field == "expires":
        return f"{datetime.fromtimestamp(value, UTC):%Y-%m-%d %H:%M} UTC" if value else "never"
    if field == "models":
        return ",".join(value) or "all"
    if isinstance(value, bool):
        return "on" if value else "off"
    return str(value or "unset")


def describe_model_changes(before: SettingsTable, after: SettingsTable) -> Iterator[str]:
    old_pins = before.pinned.names
    new_pins = after.pinned.names
    yield from (f"pinned {name}" for name in new_pins if name not in old_pins)
    yield from (f"unpinned {name}" for name in old_pins if name not in new_pins)
    for name in sorted(before.variants.keys() | after.variants.keys()):
        variant = after.variants.get(name)
        was = before.model_of(name), before.defaults_of(name)
        if variant is None:
            if name not in after.sources:
                yield f"removed the variant {name}"
        elif was != (variant.model, after.defaults_of(name)):
            yield f"made {name} a variant of {variant.model}"
    for model in after.models:
        if model in after.private_names or (model in before.variants) != (model in after.variants):
            continue
        old = msgspec.structs.asdict(before.for_model(model))
        new = msgspec.structs.asdict(after.for_model(model))
        if changed := [_format_setting(name, new[name]) for name in new if new[name] != old[name]]:
            yield f"changed {model} to {', '.join(changed)}"
    for alias in sorted(before.alias_targets.keys() | after.alias_targets.keys()):
        if (target := after.alias_targets.get(alias)) != before.alias_targets.get(alias):
            yield f"made {alias} an alias of {target}" if target else f"removed the alias {alias}"


def _format_setting(name: str, value: object) -> str:
    shown = "(new text)" if name in _FREE_TEXT_SETTINGS else value
    return f"{name.replace('_', '-')} {'unset' if value is None else shown}"


def merge_changes(ours: Iterable[Change], theirs: Iterable[Change]) -> tuple[Change, ...]:
    return tuple(sorted({*ours, *theirs})[-MAX_SHARED_CHANGES:])
