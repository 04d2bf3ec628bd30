"""Gives arguments that a model wrote as plain text the types of their tool's JSON schema.

This runs in the daemon, on schemas from clients. So it checks only the outermost level of each
value, and takes a bounded number of steps.

References and unions are expanded into *alternatives*. An alternative is a tuple of subschemas, its
*parts*. A value matches the schema if it matches all parts of any one alternative.

For example, `<parameter=limit>5</parameter>` gives the number 5 if the schema says "integer", and
the text "5" if it says "string".
"""

import json
import operator
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import unquote

import regex

from pxd.chat.tools.python_calls import PythonReader

Schema = dict[str, Any]
Elements = list[tuple[str, "str | Elements"]]
"""The keys and the contents of nested tags."""

_MAX_STEPS = 20_000
"""The work budget for one tool call. Once it is spent, the rest of the schema is ignored."""
_PATTERN_STEPS = 200  # charged for each regular expression that is tried
_ITEMS_PER_STEP = 50  # Scanning this many list items or characters costs one step.
_PATTERN_TIMEOUT_S = 0.005
_TIMEOUT_STEPS = 4000  # charged in addition if it times out
_MAX_PATTERN = 256  # characters
_COSTLY_PATTERN = regex.compile(r"[)}]\{|\{\d{3}|\(\?[^:]")
"""Patterns to skip. Compiling unrolls repeats and has no timeout, and flags could hide a repeat."""

_PYTHON_TO_JSON = {"True": "true", "False": "false", "None": "null"}
_BOUNDS = {
    "minimum": operator.ge,
    "maximum": operator.le,
    "exclusiveMinimum": operator.gt,
    "exclusiveMaximum": operator.lt,
}
_TYPES = {
    bool: {"boolean"},
    int: {"integer", "number"},
    float: {"number"},
    str: {"string"},
    dict: {"object"},
    list: {"array"},
    type(None): {"null"},
}


def typed_arguments(
    texts: Mapping[str, str], schema: Schema, *, prefers_text: bool = False
) -> dict[str, Any]:
    """Convert each text to a value that `schema` allows for its key; else keep the text.

    With `prefers_text`, a text is also kept wherever a string is allowed.
    """
    walker = _SchemaWalker(schema, prefers_text=prefers_text)
    best: dict[str, Any] = dict(texts)
    min_errors = None
    # In a union of objects, one argument may decide the types of the others.
    # So convert them for each alternative, and keep the result with the fewest errors.
    for parts in walker.alternatives([schema]):
        values = {}
        num_errors = 0
        for key, text in texts.items():
            values[key], is_allowed = walker.convert(text, walker.schemas_for_key(parts, key))
            if not is_allowed:
                num_errors += 1
        required = (key for part in parts for key in _as_list(part.get("required", [])))
        num_errors += sum(1 for key in required if isinstance(key, str) and key not in texts)
        if min_errors is None or num_errors < min_errors:
            best = values
            min_errors = num_errors
        if num_errors == 0 or walker.steps_left <= 0:
            break
    return best


def typed_elements(elements: Elements, schema: Schema, item_key: str) -> dict[str, Any]:
    """Like `typed_arguments`, for nested tags. The items of an array have the key `item_key`."""
    walker = _SchemaWalker(schema)

    def convert_object(
        children: Elements, alternatives: Sequence[Sequence[Schema]]
    ) -> dict[str, Any]:
        return {
            key: convert(
                child, [{"allOf": walker.schemas_for_key(parts, key)} for parts in alternatives]
            )
            for key, child in children
        }

    def convert(content: str | Elements, choices: list[Schema]) -> Any:
        """Convert an element's text or children to a value that one of `choices` allows."""
        schemas = [{"anyOf": choices}] if choices else []
        if isinstance(content, str):
            value, fits = walker.convert(content, schemas)
            if fits or content.strip():
                return value
            content = []  # A blank that may not be a string is an empty array or object.
        alternatives = list(walker.alternatives(schemas))
        arrays = [parts for parts in alternatives if _all_allow(parts, [])]
        objects = [parts for parts in alternatives if _all_allow(parts, {})]
        if arrays and all(key == item_key for key, _ in content):
            items = [{"allOf": [part.get("items") for part in parts]} for parts in arrays]
            return [convert(child, items) for _, child in content]
        return convert_object(content, objects) if content or objects else None

    return convert_object(elements, list(walker.alternatives([schema])))


def flat_alternatives(schema: Any, root: Schema) -> Iterator[Schema]:
    """Yield the ways to satisfy a part of `root`, without references or unions at their top."""
    for parts in _SchemaWalker(root).alternatives([schema]):
        merged: Schema = {}
        for part in parts:
            combined = merged | part
            if "properties" in merged:
                combined["properties"] = merged["properties"] | part.get("properties", {})
            if "required" in merged:
                combined["required"] = merged["required"] + part.get("required", [])
            merged = combined
        for keyword in ("$ref", "allOf", "anyOf", "oneOf"):
            merged.pop(keyword, None)
        yield merged


def resolve(root: Schema, reference: Any) -> Any:
    """Return the part of `root` that a `$ref` points to, or None if there is none."""
    if not isinstance(reference, str) or not reference.startswith("#"):
        return None
    part: Any = root
    for step in unquote(reference).split("/")[1:]:
        if isinstance(part, list) and step.isdecimal() and int(step) < len(part):
            part = part[int(step)]
        elif isinstance(part, dict):
            part = part.get(step.replace("~1", "/").replace("~0", "~"))  # JSON Pointer's escapes
        else:
            return None
    return part if reference == "#" or reference.startswith("#/") else None


class _SchemaWalker:
    """Walks a schema on a budget of steps. When none are left, any value is allowed."""

    def __init__(self, root: Schema, *, prefers_text: bool = False) -> None:
        self._prefers_text = prefers_text
        self._root = root
        self.steps_left = _MAX_STEPS

    def alternatives(
        self, schemas: Sequence[Any], taken: tuple[Schema, ...] = ()
    ) -> Iterator[tuple[Schema, ...]]:
        """Yield the alternatives that satisfy all `schemas`.

        Args:
            schemas: What is left to expand. A tuple among them is a union.
            taken: The parts collected so far. Skipping repeats of them ends `$ref` cycles.
        """
        self.steps_left -= 1 + len(schemas)
        if not schemas or self.steps_left <= 0:
            self.steps_left -= sum(map(_step_cost, taken))
            yield taken if self.steps_left > 0 else ()  # No parts allow any value.
            return
        first, *rest = schemas
        if isinstance(first, tuple):
            for choice in first:
                if self.steps_left > 0:
                    yield from self.alternatives([choice, *rest], taken)
        elif first is False:  # This schema allows nothing.
            return
        elif not isinstance(first, dict) or any(first is part for part in taken):
            yield from self.alternatives(rest, taken)
        else:
            self.steps_left -= _step_cost(first)
            unions = [tuple(_as_list(first[key])) for key in ("anyOf", "oneOf") if key in first]
            rest += [resolve(self._root, first.get("$ref")), *_as_list(first.get("allOf")), *unions]
            yield from self.alternatives(
                [schema for schema in rest if schema is not None], (*taken, first)
            )

    def schemas_for_key(self, parts: Sequence[Schema], key: str) -> list[Any]:
        """Return the schemas that apply to the value of `key` in an object with these `parts`."""
        self.steps_left -= len(parts)
        if self.steps_left <= 0:
            return []
        schemas = []
        for part in parts:
            matching = [_as_dict(part.get("properties")).get(key)]
            for pattern, schema in _as_dict(part.get("patternProperties")).items():
                self.steps_left -= _PATTERN_STEPS
                if self.steps_left <= 0:
                    break
                try:
                    if _matches(pattern, key):
                        matching.append(schema)
                except TimeoutError:
                    self.steps_left -= _TIMEOUT_STEPS
            matching = [schema for schema in matching if schema is not None]
            schemas += matching or [part.get("additionalProperties")]
        return schemas

    def convert(self, text: str, schemas: Sequence[Any]) -> tuple[Any, bool]:
        """Return the value of `text`, and whether `schemas` allow it.

        The first of these that applies wins:
        - the text itself, if it is allowed and either preferred or listed in an `enum` or `const`;
        - the value that it parses to, if that is allowed;
        - the text itself, allowed or not.
        """
        alternatives = list(self.alternatives(schemas))
        allowing_text = [parts for parts in alternatives if _all_allow(parts, text)]
        if allowing_text and self._prefers_text:
            return text, True
        if any("enum" in part or "const" in part for parts in allowing_text for part in parts):
            return text, True
        for value in _parse_candidates(text.strip(), python=not allowing_text):
            # A number such as 3.10 would lose a digit.
            is_lossy = type(value) in (int, float) and str(value) != text.strip()
            # A number beyond its bounds is still a number, unless it may be a string.
            allowing_value = [
                parts
                for parts in alternatives
                if _all_allow(parts, value, bounded=bool(allowing_text))
            ]
            if not allowing_value:
                continue
            if is_lossy and any(part.get("type") for parts in allowing_text for part in parts):
                continue  # The schema explicitly allows a string, which keeps all digits.
            return value, True
        return text, bool(allowing_text)


def _step_cost(part: Schema) -> int:
    """Return the steps to charge for scanning a part's top-level lists and strings."""
    values = (
        part.get(key) for key in ("$ref", "allOf", "anyOf", "enum", "oneOf", "required", "type")
    )
    return sum(len(value) for value in values if isinstance(value, list | str)) // _ITEMS_PER_STEP


def _matches(pattern: str, key: str) -> bool:
    if len(pattern) > _MAX_PATTERN or _COSTLY_PATTERN.search(pattern):
        return False
    try:
        return regex.search(pattern, key, timeout=_PATTERN_TIMEOUT_S) is not None
    except regex.error:
        return False


def _all_allow(parts: Sequence[Schema], value: Any, *, bounded: bool = True) -> bool:
    """Whether all `parts` allow the type and value, and with `bounded` also its magnitude."""
    for part in parts:
        # A missing `type` or `enum` defaults to one that the value satisfies.
        types = _as_list(part.get("type") or list(_TYPES[type(value)]))
        values = [part["const"]] if "const" in part else _as_list(part.get("enum", [value]))
        if value is None and part.get("nullable"):
            continue
        if value not in values or not any(kind in types for kind in _TYPES[type(value)]):
            return False
        for keyword, holds in _BOUNDS.items():
            bound: Any = part.get(keyword)
            are_numbers = {type(value), type(bound)} <= {int, float}
            if bounded and are_numbers and not holds(value, bound):
                return False
    return True


def _parse_candidates(word: str, *, python: bool) -> list[Any]:
    """Return the non-string values that `word` may stand for in JSON.

    With `python`, Python literals count too: some templates print them, and so do their models.
    """
    try:
        try:
            value = json.loads(_PYTHON_TO_JSON.get(word, word), strict=False)
        except ValueError:
            reader = PythonReader(word)
            value = reader.value() if python else word
            if reader.position < len(word):
                return []
        # Raises for NaN.
        json.dumps(value, allow_nan=False)
    except (ValueError, RecursionError):
        return []
    if isinstance(value, float) and value.is_integer():
        return [value, int(value)]  # 2.0 may stand for an integer.
    return [] if isinstance(value, str) else [value]


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _as_dict(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
