"""Gives arguments that a model wrote as plain text the types of their tool's JSON schema.

This runs in the daemon, on schemas from clients. So it checks only the outermost level of each
value, matches no patterns, and ignores a schema that takes more steps than a `StepBudget` has.

For example, `<parameter=limit>5</parameter>` gives the number 5 if the schema says "integer", and
the text "5" if it says "string".
"""

import json
import math
import operator
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple
from urllib.parse import unquote

from pxd.chat.tools.python_calls import PythonReader

Schema = dict[str, Any]
Alternative = tuple[Schema, ...]
"""One way to satisfy a schema: a value must match all of these subschemas. For example,
{"allOf": [A], "anyOf": [B, C]} has one alternative with A and B, and one with A and C."""
Elements = list[tuple[str, "str | Elements"]]
"""The keys and the contents of nested tags."""

_INITIAL_STEPS = 100_000
_STEPS_PER_VALUE = 100
_ITEMS_PER_STEP = 16  # Scanning this many list items or characters costs one step.
_MAX_COMPARED_CHARS = 256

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


class _OutOfSteps(Exception):
    pass


class StepBudget:
    """The work that schemas may cause. It grows with each value that the model writes.

    All calls of one output share a budget, since a call can be as short as `f()`.
    """

    def __init__(self, steps: float = _INITIAL_STEPS) -> None:
        self._steps_left = steps

    def add_values(self, count: int) -> None:
        self._steps_left += count * _STEPS_PER_VALUE

    def spend(self, steps: int) -> None:
        """Pay for work before doing it. Raises `_OutOfSteps`."""
        if steps > self._steps_left:
            raise _OutOfSteps
        self._steps_left -= steps


def coerce_arguments(
    texts: Mapping[str, str],
    schema: Schema,
    budget: StepBudget | None = None,
    *,
    prefers_text: bool = False,
) -> dict[str, Any]:
    """Convert each text to a value that `schema` allows for its key; else keep the text.

    With `prefers_text`, a text is also kept wherever a string is allowed.
    """
    walker = _SchemaWalker(schema, budget or StepBudget(), prefers_text=prefers_text)
    try:
        return _coerce_texts(walker, texts, schema)
    except _OutOfSteps:
        return coerce_arguments(texts, {}, StepBudget(math.inf), prefers_text=prefers_text)


def _coerce_texts(
    walker: "_SchemaWalker", texts: Mapping[str, str], schema: Schema
) -> dict[str, Any]:
    walker.budget.add_values(len(texts))
    best: dict[str, Any] = dict(texts)
    min_errors = None
    # In a union of objects, one argument may decide the types of the others.
    # So convert them for each alternative, and keep the result with the fewest errors.
    for alternative in walker.expand([schema]):
        values = {}
        num_errors = 0
        for key, text in texts.items():
            values[key], is_allowed = walker.convert(text, walker.schemas_for_key(alternative, key))
            if not is_allowed:
                num_errors += 1
        required = (
            key for subschema in alternative for key in _as_list(subschema.get("required", []))
        )
        num_errors += sum(1 for key in required if isinstance(key, str) and key not in texts)
        if min_errors is None or num_errors < min_errors:
            best = values
            min_errors = num_errors
        if num_errors == 0:
            break
    return best


def coerce_nested_arguments(
    elements: Elements, schema: Schema, item_key: str, budget: StepBudget | None = None
) -> dict[str, Any]:
    """Like `coerce_arguments`, for nested tags. The items of an array have the tag `item_key`.

    For example, `<ids><item>1</item><item>2</item></ids>` may become {"ids": [1, 2]}.
    """
    walker = _SchemaWalker(schema, budget or StepBudget())
    try:
        return _coerce_object(walker, elements, list(walker.expand([schema])), item_key)
    except _OutOfSteps:
        return coerce_nested_arguments(elements, {}, item_key, StepBudget(math.inf))


def _coerce_object(
    walker: "_SchemaWalker", children: Elements, alternatives: Sequence[Alternative], item_key: str
) -> dict[str, Any]:
    values = {}
    for key, child in children:
        choices = [{"allOf": walker.schemas_for_key(option, key)} for option in alternatives]
        values[key] = _coerce_element(walker, child, choices, item_key)
    return values


def _coerce_element(
    walker: "_SchemaWalker", content: str | Elements, choices: list[Schema], item_key: str
) -> Any:
    """Convert an element's text or children to a value that one of `choices` allows."""
    walker.budget.add_values(1)
    schemas = [{"anyOf": choices}] if choices else []
    if isinstance(content, str):
        value, is_allowed = walker.convert(content, schemas)
        if is_allowed or content.strip():
            return value
        content = []  # Blank text where no string is allowed means an empty array or object.
    alternatives = list(walker.expand(schemas))
    arrays = [option for option in alternatives if _allows_value(option, [])]
    objects = [option for option in alternatives if _allows_value(option, {})]
    if arrays and all(key == item_key for key, _ in content):
        item_choices = [{"allOf": [schema.get("items") for schema in array]} for array in arrays]
        return [_coerce_element(walker, child, item_choices, item_key) for _, child in content]
    if content or objects:
        return _coerce_object(walker, content, objects, item_key)
    return None


def flatten_alternatives(schema: Any, root: Schema) -> Iterator[Schema]:
    """Yield the ways to satisfy a part of `root`, without references or unions at their top."""
    try:
        alternatives = list(_SchemaWalker(root, StepBudget()).expand([schema]))
    except _OutOfSteps:
        alternatives = [()]  # An empty one allows anything.
    for alternative in alternatives:
        merged: Schema = {}
        for subschema in alternative:
            combined = merged | subschema
            if "properties" in merged:
                combined["properties"] = merged["properties"] | subschema.get("properties", {})
            if "required" in merged:
                combined["required"] = merged["required"] + subschema.get("required", [])
            merged = combined
        for keyword in ("$ref", "allOf", "anyOf", "oneOf"):
            merged.pop(keyword, None)
        yield merged


def resolve_ref(root: Schema, reference: Any) -> Any:
    """Return the part of `root` that a `$ref` points to, or None if there is none."""
    if not isinstance(reference, str) or not reference.startswith("#"):
        return None
    subschema: Any = root
    for step in unquote(reference).split("/")[1:]:
        if isinstance(subschema, list) and step.isdecimal() and int(step) < len(subschema):
            subschema = subschema[int(step)]
        elif isinstance(subschema, dict):
            key = step.replace("~1", "/").replace("~0", "~")  # JSON Pointer's escapes
            subschema = subschema.get(key)
        else:
            return None
    return subschema if reference == "#" or reference.startswith("#/") else None


class _Union(NamedTuple):
    """The branches of an `anyOf` or `oneOf` that is still to be expanded."""

    branches: list[Any]


class _SchemaWalker:
    """Walks a schema on a budget of steps. All methods raise `_OutOfSteps`.

    The budget bounds the time that a hostile schema can take. So any loop or recursion whose length
    the schema controls must spend from it first.
    """

    def __init__(self, root: Schema, budget: StepBudget, *, prefers_text: bool = False) -> None:
        self._prefers_text = prefers_text
        self._root = root
        self.budget = budget
        # A long text may be tried with thousands of alternatives.
        self._parse_candidates = cache(_parse_candidates)

    def expand(self, schemas: Sequence[Any], collected: Alternative = ()) -> Iterator[Alternative]:
        """Yield the alternatives that satisfy all `schemas`.

        Args:
            schemas: The schemas and `_Union`s that are left to expand.
            collected: The subschemas expanded so far. Skipping repeats ends `$ref` cycles.
        """
        self.budget.spend(1 + len(schemas) + len(collected))
        if not schemas:
            self.budget.spend(sum(map(_step_cost, collected)))  # The caller scans them.
            yield collected
            return
        first, *rest = schemas
        if isinstance(first, _Union):
            for choice in first.branches:
                yield from self.expand([choice, *rest], collected)
        elif first is False:  # This schema allows nothing.
            return
        elif not isinstance(first, dict) or any(first is subschema for subschema in collected):
            # True, a malformed schema and a repeat add no constraint.
            yield from self.expand(rest, collected)
        else:
            self.budget.spend(_step_cost(first))
            unions = [_Union(_as_list(first[key])) for key in ("anyOf", "oneOf") if key in first]
            rest += [
                resolve_ref(self._root, first.get("$ref")),
                *_as_list(first.get("allOf")),
                *unions,
            ]
            yield from self.expand(
                [schema for schema in rest if schema is not None], (*collected, first)
            )

    def schemas_for_key(self, alternative: Sequence[Schema], key: str) -> list[Any]:
        """Return the schemas that apply to the value of `key` in an object of `alternative`."""
        self.budget.spend(1 + len(alternative))
        schemas = []
        for subschema in alternative:
            properties = _as_dict(subschema.get("properties"))
            if key in properties:
                schemas.append(properties[key])
            elif patterns := _as_dict(subschema.get("patternProperties")):
                # Even compiling a pattern can take gigabytes, so assume that any may match.
                self.budget.spend(len(patterns))
                additional = subschema.get("additionalProperties", False)
                schemas.append({"anyOf": [*patterns.values(), additional]})
            else:
                schemas.append(subschema.get("additionalProperties"))
        return schemas

    def convert(self, text: str, schemas: Sequence[Any]) -> tuple[Any, bool]:
        """Return the value of `text`, and whether `schemas` allow it.

        The first of these that applies wins:
        - the text itself, if it is allowed and either preferred or listed in an `enum` or `const`;
        - the value that it parses to, if that is allowed;
        - the text itself, allowed or not.
        """
        alternatives = list(self.expand(schemas))
        allowing_text = [
            alternative for alternative in alternatives if _allows_value(alternative, text)
        ]
        if not allowing_text:
            return self._parse_leniently(text, alternatives)
        text_schemas = [subschema for alternative in allowing_text for subschema in alternative]
        is_listed = any("enum" in subschema or "const" in subschema for subschema in text_schemas)
        if self._prefers_text or is_listed:
            return text, True
        is_declared_string = any(subschema.get("type") for subschema in text_schemas)
        return self._parse_strictly(text, alternatives, keeps_digits=is_declared_string), True

    def _parse_leniently(self, text: str, alternatives: Sequence[Alternative]) -> tuple[Any, bool]:
        """Parse a value that cannot be a string. Return (value, True), or else (text, False).

        Python literals count, and a number beyond its bounds is still a number.
        """
        for value, _ in self._parse_candidates(text, allows_python=True):
            if any(
                _allows_value(alternative, value, checks_bounds=False)
                for alternative in alternatives
            ):
                return value, True
        return text, False

    def _parse_strictly(
        self, text: str, alternatives: Sequence[Alternative], *, keeps_digits: bool
    ) -> Any:
        """Parse a value that may be a string. It stays one unless it is JSON for an allowed value.

        With `keeps_digits`, so does a number that would lose a digit, such as 3.10.
        """
        for value, is_lossy in self._parse_candidates(text, allows_python=False):
            if is_lossy and keeps_digits:
                continue
            if any(_allows_value(alternative, value) for alternative in alternatives):
                return value
        return text


def _step_cost(subschema: Schema) -> int:
    """Return the steps to charge for scanning a part's top-level lists and strings."""
    values = (
        subschema.get(key)
        for key in ("$ref", "allOf", "anyOf", "enum", "oneOf", "required", "type")
    )
    return sum(len(value) for value in values if isinstance(value, list | str)) // _ITEMS_PER_STEP


def _is_among(value: Any, values: list[Any]) -> bool:
    """Whether an `enum` has `value`. Where comparing could take long, the same type suffices."""
    is_long_text = isinstance(value, str) and len(value) > _MAX_COMPARED_CHARS
    if is_long_text or isinstance(value, list | dict):
        return type(value) in map(type, values)
    return value in values


def _allows_value(alternative: Sequence[Schema], value: Any, *, checks_bounds: bool = True) -> bool:
    """Check a value against `type`, `enum` and `const`, and optionally `minimum` and the like."""
    for subschema in alternative:
        # A missing `type` or `enum` defaults to one that the value satisfies.
        types = _as_list(subschema.get("type") or list(_TYPES[type(value)]))
        values = (
            [subschema["const"]]
            if "const" in subschema
            else _as_list(subschema.get("enum", [value]))
        )
        if value is None and subschema.get("nullable"):
            continue
        if not _is_among(value, values) or not any(kind in types for kind in _TYPES[type(value)]):
            return False
        for keyword, holds in _BOUNDS.items():
            bound: Any = subschema.get(keyword)
            are_numbers = {type(value), type(bound)} <= {int, float}
            if checks_bounds and are_numbers and not holds(value, bound):
                return False
    return True


class _Candidate(NamedTuple):
    value: Any
    is_lossy: bool
    """Whether it is a number that prints differently from its text."""


def _parse_candidates(text: str, *, allows_python: bool) -> list[_Candidate]:
    """Return the non-string values that `text` may stand for in JSON.

    With `allows_python`, Python literals count too, since some models write them.
    """
    word = text.strip()
    try:
        try:
            value = json.loads(_PYTHON_TO_JSON.get(word, word), strict=False)
        except ValueError:
            if not allows_python:
                return []
            reader = PythonReader(word)
            value = reader.read_value()
            if reader.position < len(word):
                return []  # More text follows the literal.
        # Raises for NaN.
        json.dumps(value, allow_nan=False)
    except (ValueError, RecursionError):
        return []
    if isinstance(value, str):
        return []
    candidates = [_Candidate(value, is_lossy=type(value) in (int, float) and str(value) != word)]
    if isinstance(value, float) and value.is_integer():
        candidates.append(_Candidate(int(value), is_lossy=True))  # 2.0 may stand for an integer.
    return candidates


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _as_dict(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
