"""Rewrites JSON schemas for llguidance, and validates output where a grammar is not enough.

Both may take any time, so they run in `pxd.chat.tokenization.chat_worker`.

llguidance, which constrains sampling, lacks some JSON Schema keywords. `rewrite_for_llguidance`
replaces them with equivalents where it can, and otherwise drops them. For such schemas,
`find_schema_violation` checks the finished output.
"""

import json
import math
from collections.abc import Iterator
from decimal import Decimal
from itertools import permutations
from typing import Any

import regex

from pxd.chat.tools.argument_types import Schema, resolve_ref

# Keywords whose value maps names to subschemas. Those names are not keywords.
SCHEMA_MAP_KEYWORDS = frozenset({"$defs", "definitions", "patternProperties", "properties"})

# Keywords whose value is data, which must not be rewritten.
_LITERAL_KEYWORDS = frozenset({"const", "default", "enum", "examples"})
_FORMATS = frozenset(
    ["date", "date-time", "duration", "email", "hostname", "ipv4", "ipv6", "time", "uri", "uuid"],
)
"""The formats that llguidance enforces. JSON Schema lets all others be mere annotations."""
_KEY_FORMATS = {
    "uuid": "^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$",
    "date": "^[0-9]{4}-[0-9]{2}-[0-9]{2}$",
}
_MAX_ENUMERATED = 400
"""The most arrays that a grammar lists for `uniqueItems`: all orders of up to five values."""

# Finds the keywords that a grammar only approximates, and lookarounds in patterns.
_APPROXIMATED = regex.compile(r'"(?:uniqueItems|propertyNames|oneOf)"|\(\?<?[=!]')
# Matches a whole lookahead or lookbehind in a pattern. The first line skips escapes and character
# classes, whose parentheses do not count. The second matches the group, with nested ones.
_LOOKAROUND = regex.compile(
    r"(?P<atom>\\.|\[(?:\\.|[^\]\\])*+\])(*SKIP)(*FAIL)"
    r"|\(\?<?[=!](?P<body>(?:(?&atom)|[^()]|\((?&body)\))*+)\)"
)


def needs_validation(schema: str) -> bool:
    """Whether the grammar of a schema, given as JSON, may allow more than the schema does."""
    return _APPROXIMATED.search(schema) is not None


def rewrite_for_llguidance(subschema: Any, root: Any) -> Any:
    """Rewrite a part of the schema `root` with only the keywords that llguidance knows.

    This covers what pydantic and Zod write. The result may allow more: see `needs_validation`.
    """
    if isinstance(subschema, list):
        return [rewrite_for_llguidance(child, root) for child in subschema]
    if not isinstance(subschema, dict):
        return subschema
    if subschema.get("not") in ({}, True):
        return False  # "Not anything" is the schema False, which allows nothing.
    subschema = _rewrite_property_names(subschema, root)
    rewritten = {}
    for keyword, value in subschema.items():
        if keyword == "format" and isinstance(value, str) and value not in _FORMATS:
            continue
        if keyword in ("description", "title") and isinstance(value, str):
            continue  # They are most of an agent's tools, and a grammar's size is limited.
        if keyword == "pattern" and isinstance(value, str):
            value = _LOOKAROUND.sub("", value)
        elif keyword in SCHEMA_MAP_KEYWORDS and isinstance(value, dict):
            value = {name: rewrite_for_llguidance(child, root) for name, child in value.items()}
        elif keyword not in _LITERAL_KEYWORDS:
            value = rewrite_for_llguidance(value, root)
        rewritten[keyword] = value
    if rewritten.pop("uniqueItems", False):
        arrays = _enumerate_unique_arrays(rewritten, root)
        if arrays:
            rewritten["enum"] = arrays
    return rewritten


def _follow_ref(subschema: Any, root: Any) -> Schema:
    """Return `subschema` merged with the target of its `$ref`."""
    if not isinstance(subschema, dict):
        return {}
    target = resolve_ref(root, subschema.get("$ref"))
    return {**target, **subschema} if isinstance(target, dict) else subschema


def _enumerate_values(subschema: Schema) -> list[Any] | None:
    """Return all values that `subschema` allows, or None if they cannot be listed."""
    match subschema:
        case {"const": value}:
            return [value]
        case {"enum": list(values)}:
            return values
        case {"type": "boolean"}:
            return [False, True]
        case {"type": "integer", "minimum": int(low), "maximum": int(high)}:
            return list(range(low, high + 1)) if high - low < _MAX_ENUMERATED else None
    return None


def _rewrite_property_names(subschema: Schema, root: Any) -> Schema:
    """Replace `propertyNames` with `properties` or `patternProperties`, where possible."""
    subschema = dict(subschema)
    names = _follow_ref(subschema.pop("propertyNames", None), root)
    if not names or subschema.get("patternProperties"):
        return subschema
    value_schema = subschema.get("additionalProperties", True)
    keys = _enumerate_values(names)
    if keys is not None:
        # Without a root, this only turns a missing or malformed value into {}.
        properties = _follow_ref(subschema.get("properties"), None)
        listed = {key: properties.get(key, value_schema) for key in keys if isinstance(key, str)}
        return subschema | {"properties": listed, "additionalProperties": False}
    pattern = names.get("pattern") or _KEY_FORMATS.get(str(names.get("format")))
    if not pattern and names.keys() & {"minLength", "maxLength"}:
        pattern = f"^(?s:.){{{names.get('minLength', 0)},{names.get('maxLength', '')}}}$"
    if not isinstance(pattern, str) or subschema.get("properties"):
        return subschema
    by_pattern = {_LOOKAROUND.sub("", pattern): value_schema}
    return subschema | {"patternProperties": by_pattern, "additionalProperties": False}


def _enumerate_unique_arrays(subschema: Schema, root: Any) -> list[list[Any]]:
    """Return all arrays of unique items that `subschema` allows, or [] if they are too many."""
    values = _enumerate_values(_follow_ref(subschema.get("items"), root))
    if (
        values is None
        or subschema.get("type") != "array"
        or subschema.keys() & {"enum", "prefixItems"}
    ):
        return []
    max_size = len(values)
    if isinstance(subschema.get("maxItems"), int):
        max_size = min(max_size, subschema["maxItems"])
    sizes = range(max_size + 1)
    if (
        len(sizes) > _MAX_ENUMERATED
        or sum(math.perm(len(values), size) for size in sizes) > _MAX_ENUMERATED
    ):
        return []
    return [list(items) for size in sizes for items in permutations(values, size)]


def find_schema_violation(schema: str, text: str) -> str:
    """Return how the JSON `text` violates a schema, or "" if it is valid."""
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

    def parse_exactly(word: str) -> int | Decimal:
        # As a float, 0.3 is no multiple of 0.1.
        exact = Decimal(word)
        # 1.0 counts as an integer. The limit on digits keeps 1e999999999 from being expanded.
        return int(exact) if exact.adjusted() < 400 and exact == int(exact) else exact

    rules = json.loads(schema, parse_float=parse_exactly)
    value = json.loads(text, parse_float=parse_exactly)
    # A list as `items` describes a tuple in draft 7, and is invalid in draft 2020-12.
    has_old_tuples = regex.search(r'"items"\s*:\s*\[', schema)
    draft = Draft7Validator if has_old_tuples else Draft202012Validator
    validator = validators.extend(draft, {"pattern": pattern})
    # The default registry would download what a `$ref` names.
    checker = validator(rules, registry=Registry(), format_checker=FormatChecker(_KEY_FORMATS))
    error = best_match(checker.iter_errors(value))
    return f"{error.validator} at {error.json_path}: {error.message}" if error else ""
