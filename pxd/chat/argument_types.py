"""Gives arguments that a model wrote as plain text the types of their tool's JSON schema.

This runs in the daemon, on schemas from clients. So it checks only the outermost level of each
value, and takes a bounded number of steps.
"""

import json
import operator
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import unquote

import regex

from pxd.chat.python_calls import PythonReader

Schema = dict[str, Any]
Elements = list[tuple[str, "str | Elements"]]
"""The keys and the contents of nested tags."""

_MAX_STEPS = 20_000
"""For one call. What a schema says beyond them is ignored."""
_PATTERN_STEPS = 200
_PATTERN_TIMEOUT_S = 0.005
_TIMEOUT_STEPS = 4000
_MAX_PATTERN = 256
_COSTLY = regex.compile(r"[)}]\{|\{\d{3}|\(\?[^:]")
"""Compiling has no timeout, and unrolls repeats. Flags could hide them."""

_WORDS = {"True": "true", "False": "false", "None": "null"}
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
    walk = _Walk(schema, prefers_text=prefers_text)
    best: dict[str, Any] = dict(texts)
    fewest = None
    # In a union of objects, one argument may decide the types of the others.
    for parts in walk.alternatives([schema]):
        read = {key: walk.convert(text, walk.of_key(parts, key)) for key, text in texts.items()}
        required = (key for part in parts for key in _listed(part.get("required", [])))
        faults = sum(not fits for _, fits in read.values())
        faults += sum(isinstance(key, str) and key not in texts for key in required)
        if fewest is None or faults < fewest:
            best, fewest = {key: value for key, (value, _) in read.items()}, faults
        if not faults or walk.steps <= 0:
            break
    return best


def typed_elements(elements: Elements, schema: Schema, item_key: str) -> dict[str, Any]:
    """Like `typed_arguments`, for nested tags. The items of an array have the key `item_key`."""
    walk = _Walk(schema)

    def convert_object(children: Elements, ways: Sequence[Sequence[Schema]]) -> dict[str, Any]:
        return {
            key: convert(child, [{"allOf": walk.of_key(parts, key)} for parts in ways])
            for key, child in children
        }

    def convert(content: str | Elements, choices: list[Schema]) -> Any:
        schemas = [{"anyOf": choices}] if choices else []
        if isinstance(content, str):
            value, fits = walk.convert(content, schemas)
            if fits or content.strip():
                return value
            content = []
        ways = list(walk.alternatives(schemas))
        arrays = [parts for parts in ways if _allow(parts, [])]
        objects = [parts for parts in ways if _allow(parts, {})]
        if arrays and all(key == item_key for key, _ in content):
            items = [{"allOf": [part.get("items") for part in parts]} for parts in arrays]
            return [convert(child, items) for _, child in content]
        return convert_object(content, objects) if content or objects else None

    return convert_object(elements, list(walk.alternatives([schema])))


def flat_alternatives(schema: Any, root: Schema) -> Iterator[Schema]:
    """Yield the ways to satisfy a part of `root`, without references or unions at their top."""
    for parts in _Walk(root).alternatives([schema]):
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
    """The part of `root` that a `$ref` points to; None if there is none."""
    if not isinstance(reference, str) or not reference.startswith("#"):
        return None
    part: Any = root
    for step in unquote(reference).split("/")[1:]:
        if isinstance(part, list) and step.isdecimal() and int(step) < len(part):
            part = part[int(step)]
        elif isinstance(part, dict):
            part = part.get(step.replace("~1", "/").replace("~0", "~"))
        else:
            return None
    return part if reference == "#" or reference.startswith("#/") else None


class _Walk:
    def __init__(self, root: Schema, *, prefers_text: bool = False) -> None:
        self._prefers_text = prefers_text
        self._root = root
        self.steps = _MAX_STEPS

    def alternatives(
        self, schemas: Sequence[Any], taken: tuple[Schema, ...] = ()
    ) -> Iterator[tuple[Schema, ...]]:
        """The ways to satisfy all `schemas`, each as the parts whose own keywords must hold."""
        self.steps -= 1 + len(schemas)
        if not schemas or self.steps <= 0:
            self.steps -= sum(map(_steps, taken))
            yield taken if self.steps > 0 else ()
            return
        first, *rest = schemas
        if isinstance(first, tuple):
            for choice in first:
                if self.steps > 0:
                    yield from self.alternatives([choice, *rest], taken)
        elif first is False:
            return
        elif not isinstance(first, dict) or any(first is part for part in taken):
            yield from self.alternatives(rest, taken)
        else:
            self.steps -= _steps(first)
            unions = [tuple(_listed(first[key])) for key in ("anyOf", "oneOf") if key in first]
            rest += [resolve(self._root, first.get("$ref")), *_listed(first.get("allOf")), *unions]
            yield from self.alternatives(
                [each for each in rest if each is not None], (*taken, first)
            )

    def of_key(self, parts: Sequence[Schema], key: str) -> list[Any]:
        """The schemas that an object's `parts` have for one key."""
        found = []
        self.steps -= len(parts)
        for part in parts if self.steps > 0 else ():
            own = [_mapping(part.get("properties")).get(key)]
            for pattern, each in _mapping(part.get("patternProperties")).items():
                self.steps -= _PATTERN_STEPS
                if self.steps <= 0:
                    break
                try:
                    own += [each] if _matches(pattern, key) else []
                except TimeoutError:
                    self.steps -= _TIMEOUT_STEPS
            own = [each for each in own if each is not None]
            found += own or [part.get("additionalProperties")]
        return found

    def convert(self, text: str, schemas: Sequence[Any]) -> tuple[Any, bool]:
        """Return the value of `text`, and whether `schemas` allow it."""
        ways = list(self.alternatives(schemas))
        as_text = [parts for parts in ways if _allow(parts, text)]
        if as_text and self._prefers_text:
            return text, True
        if any("enum" in part or "const" in part for parts in as_text for part in parts):
            return text, True
        for value in _readings(text.strip(), python=not as_text):
            # A number such as 3.10 would lose a digit.
            changed = type(value) in (int, float) and str(value) != text.strip()
            # A number beyond its bounds is still a number, unless it may be a string.
            typed = [parts for parts in ways if _allow(parts, value, bounded=bool(as_text))]
            if typed and not (changed and any(part.get("type") for way in as_text for part in way)):
                return value, True
        return text, bool(as_text)


def _steps(part: Schema) -> int:
    """What it costs to go through a part's own lists and texts."""
    sizes = (
        part.get(key) for key in ("$ref", "allOf", "anyOf", "enum", "oneOf", "required", "type")
    )
    return sum(len(each) for each in sizes if isinstance(each, list | str)) // 50


def _matches(pattern: str, key: str) -> bool:
    if len(pattern) > _MAX_PATTERN or _COSTLY.search(pattern):
        return False
    try:
        return regex.search(pattern, key, timeout=_PATTERN_TIMEOUT_S) is not None
    except regex.error:
        return False


def _allow(parts: Sequence[Schema], value: Any, *, bounded: bool = True) -> bool:
    for part in parts:
        types = _listed(part.get("type") or list(_TYPES[type(value)]))
        values = [part["const"]] if "const" in part else _listed(part.get("enum", [value]))
        if value is None and part.get("nullable"):
            continue
        if value not in values or not any(kind in types for kind in _TYPES[type(value)]):
            return False
        for keyword, holds in _BOUNDS.items():
            bound: Any = part.get(keyword)
            if bounded and {type(value), type(bound)} <= {int, float} and not holds(value, bound):
                return False
    return True


def _readings(word: str, *, python: bool) -> list[Any]:
    """The values other than strings that a text may stand for, in JSON or else in `python`: some
    templates print values that way, and so do their models."""
    try:
        try:
            value = json.loads(_WORDS.get(word, word), strict=False)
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
        return [value, int(value)]
    return [] if isinstance(value, str) else [value]


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _mapping(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
