"""Rewrites JSON schemas for llguidance, and validates output where a grammar is not enough.

Both may take any time, so they run in `pxd.chat.chat_worker`.
"""

import json
import math
from collections.abc import Iterator
from decimal import Decimal
from itertools import permutations
from typing import Any

import regex

from pxd.chat.argument_types import Schema, resolve

PARTS_BY_NAME = frozenset({"$defs", "definitions", "patternProperties", "properties"})

_VALUES = frozenset({"const", "default", "enum", "examples"})
_FORMATS = frozenset(
    ["date", "date-time", "duration", "email", "hostname", "ipv4", "ipv6", "time", "uri", "uuid"],
)
"""Those that llguidance enforces. By JSON schema's rules, all others only describe."""
_KEY_FORMATS = {
    "uuid": "^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$",
    "date": "^[0-9]{4}-[0-9]{2}-[0-9]{2}$",
}
_MAX_SETS = 400
"""Arrays that a grammar lists to keep their items unique: all orders of up to five values."""

_APPROXIMATED = regex.compile(r'"(?:uniqueItems|propertyNames|oneOf)"|\(\?<?[=!]')
_LOOKAROUND = regex.compile(
    r"(?P<atom>\\.|\[(?:\\.|[^\]\\])*+\])(*SKIP)(*FAIL)"
    r"|\(\?<?[=!](?P<body>(?:(?&atom)|[^()]|\((?&body)\))*+)\)"
)


def needs_validation(schema: str) -> bool:
    """Whether the grammar of a schema, given as JSON, may allow more than the schema does."""
    return _APPROXIMATED.search(schema) is not None


def for_grammar(part: Any, root: Any) -> Any:
    """A part of the schema `root`, with what pydantic and Zod write in keywords that llguidance
    knows. See `needs_validation`."""
    if isinstance(part, list):
        return [for_grammar(each, root) for each in part]
    if not isinstance(part, dict):
        return part
    if part.get("not") in ({}, True):
        return False
    part = _with_keys(part, root)
    kept = {}
    for keyword, value in part.items():
        if keyword == "format" and isinstance(value, str) and value not in _FORMATS:
            continue
        if keyword in ("description", "title") and isinstance(value, str):
            continue  # They are most of an agent's tools, and a grammar's size is limited.
        if keyword == "pattern" and isinstance(value, str):
            value = _LOOKAROUND.sub("", value)
        elif keyword in PARTS_BY_NAME and isinstance(value, dict):
            value = {name: for_grammar(each, root) for name, each in value.items()}
        elif keyword not in _VALUES:
            value = for_grammar(value, root)
        kept[keyword] = value
    if kept.pop("uniqueItems", False) and (arrays := _sets(kept, root)):
        kept["enum"] = arrays
    return kept


def _followed(part: Any, root: Any) -> Schema:
    """A part together with what its `$ref` points to."""
    if not isinstance(part, dict):
        return {}
    target = resolve(root, part.get("$ref"))
    return {**target, **part} if isinstance(target, dict) else part


def _choices(part: Schema) -> list[Any] | None:
    """All values that a part allows, if they are few."""
    match part:
        case {"const": value}:
            return [value]
        case {"enum": list(values)}:
            return values
        case {"type": "boolean"}:
            return [False, True]
        case {"type": "integer", "minimum": int(low), "maximum": int(high)}:
            return list(range(low, high + 1)) if high - low < _MAX_SETS else None
    return None


def _with_keys(part: Schema, root: Any) -> Schema:
    """Say `propertyNames` with other keywords, as far as they can."""
    part = dict(part)
    names = _followed(part.pop("propertyNames", None), root)
    if not names or part.get("patternProperties"):
        return part
    values, pattern = part.get("additionalProperties", True), names.get("pattern")
    if (keys := _choices(names)) is not None:
        own = _followed(part.get("properties"), None)
        listed = {key: own.get(key, values) for key in keys if isinstance(key, str)}
        return part | {"properties": listed, "additionalProperties": False}
    pattern = pattern or _KEY_FORMATS.get(str(names.get("format")))
    if not pattern and names.keys() & {"minLength", "maxLength"}:
        pattern = f"^(?s:.){{{names.get('minLength', 0)},{names.get('maxLength', '')}}}$"
    if not isinstance(pattern, str) or part.get("properties"):
        return part
    by_pattern = {_LOOKAROUND.sub("", pattern): values}
    return part | {"patternProperties": by_pattern, "additionalProperties": False}


def _sets(part: Schema, root: Any) -> list[list[Any]]:
    """All arrays without repeated items that a part allows; none if they are too many."""
    values = _choices(_followed(part.get("items"), root))
    if values is None or part.get("type") != "array" or part.keys() & {"enum", "prefixItems"}:
        return []
    longest = part.get("maxItems")
    sizes = range(1 + min(len(values), longest if isinstance(longest, int) else len(values)))
    if len(sizes) > _MAX_SETS or sum(math.perm(len(values), size) for size in sizes) > _MAX_SETS:
        return []
    return [list(each) for size in sizes for each in permutations(values, size)]


def violation(schema: str, text: str) -> str:
    """How the JSON `text` violates a schema; empty if it does not."""
    from jsonschema import (
        Draft7Validator,
        Draft202012Validator,
        FormatChecker,
        ValidationError,
        validators,
    )
    from jsonschema.exceptions import best_match
    from referencing import Registry

    def pattern(_: Any, wanted: str, value: Any, __: Any) -> Iterator[ValidationError]:
        # Python's `re` lacks classes such as \p{L}.
        if isinstance(value, str) and not regex.search(wanted, value):
            yield ValidationError(f"{value!r} does not match {wanted!r}")

    def number(word: str) -> int | Decimal:
        # As a float, 0.3 is no multiple of 0.1.
        exact = Decimal(word)
        return int(exact) if exact.adjusted() < 400 and exact == int(exact) else exact

    rules, value = (json.loads(each, parse_float=number) for each in (schema, text))
    has_old_tuples = regex.search(r'"items"\s*:\s*\[', schema)
    draft = Draft7Validator if has_old_tuples else Draft202012Validator
    validator = validators.extend(draft, {"pattern": pattern})
    # The default registry would download what a `$ref` names.
    checker = validator(rules, registry=Registry(), format_checker=FormatChecker(_KEY_FORMATS))
    error = best_match(checker.iter_errors(value))
    return f"{error.validator} at {error.json_path}: {error.message}" if error else ""
