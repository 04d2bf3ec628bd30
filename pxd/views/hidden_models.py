"""Removes the entries of some models from a status, its events or the planner's inputs."""

from collections.abc import Set
from typing import Any, cast

import msgspec


def hide_models_in[ValueT](value: ValueT, names: Set[str]) -> ValueT:
    """Return a copy of a structure without the items that are, or are about, one of `names`. A
    field with such a name is emptied."""
    if not names:
        return value
    shown: Any = value
    if isinstance(value, str):
        shown = "" if value in names else value
    elif isinstance(value, msgspec.Struct):
        fields = msgspec.structs.asdict(value)
        if _is_machine(value):
            fields.pop("name", None)
        hidden = {field: hide_models_in(item, names) for field, item in fields.items()}
        shown = msgspec.structs.replace(value, **hidden)
    elif isinstance(value, dict):
        shown = {key: hide_models_in(value[key], names) for key in value if key not in names}
    elif make_named_tuple := getattr(value, "_make", None):
        shown = make_named_tuple(hide_models_in(item, names) for item in shown)
    elif isinstance(value, list | tuple | frozenset):
        items = (hide_models_in(item, names) for item in value if not _is_about(item, names))
        shown = type(value)(items)
    return cast(ValueT, shown)


def _is_machine(item: object) -> bool:
    return hasattr(item, "id")


def _is_about(item: object, names: Set[str]) -> bool:
    name = "" if _is_machine(item) else getattr(item, "name", "")
    subjects = item, name, getattr(item, "model", "")
    return any(isinstance(subject, str) and subject in names for subject in subjects)
