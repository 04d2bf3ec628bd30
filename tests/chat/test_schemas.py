"""What pydantic and Zod write: enforced by the grammar, or else found by validation."""

import json
from typing import Any, Literal

import jsonschema
import pytest
from pydantic import TypeAdapter, conint

from pxd.chat.conversation import Constraint
from pxd.chat.grammars import write_grammar
from pxd.chat.schemas import find_schema_violation, needs_validation
from pxd.request_options import MAX_GRAMMAR
from tests.chat.grammar_matching import fits, vocabulary


def record(keys: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "propertyNames": keys, "additionalProperties": {"type": "number"}}


def allows(schema: dict[str, Any], value: Any) -> bool:
    constraint = Constraint("json_schema", json.dumps(schema))
    return fits(
        write_grammar(vocabulary(), constraint, None, starts_in_reasoning=False), json.dumps(value)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schema", "right", "wrong"),
    [
        (record({"type": "string"}), {"x": 1}, {"x": "y"}),
        (
            record({"$ref": "#/$defs/K"}) | {"$defs": {"K": {"enum": ["a", "b"]}}},
            {"b": 1},
            {"c": 1},
        ),
        (record({"pattern": r"^k\d$"}), {"k1": 1}, {"k": 1}),
        (record({"minLength": 2}), {"ab": 1}, {"a": 1}),
        (TypeAdapter(set[Literal["a", "b", "c"]]).json_schema(), ["c", "a"], ["a", "a"]),
        (TypeAdapter(set[conint(ge=1, le=4)]).json_schema() | {"minItems": 2}, [4, 1], [1]),
        ({"anyOf": [{"not": {}}, {"type": "string"}]}, "a", 1),
        (
            {"description": "x" * MAX_GRAMMAR, "properties": {"title": {"type": "string"}}},
            {"title": "a"},
            {"title": 1},
        ),
    ],
)
def test_grammar_enforces_property_names_and_small_unique_sets(
    schema: dict[str, Any], right: Any, wrong: Any
) -> None:
    for value in (right, wrong):
        assert allows(schema, value) == jsonschema.Draft202012Validator(schema).is_valid(value)
    assert allows(schema, right) > allows(schema, wrong)


@pytest.mark.parametrize(
    ("schema", "right", "wrong"),
    [
        (TypeAdapter(set[int]).json_schema(), [1, 2], [1, 1]),
        ({"items": {"multipleOf": 0.1}, "uniqueItems": True}, [0.3], [0.3, 0.3]),
        ({"items": [{"type": "integer"}, {}], "uniqueItems": True}, [1, 2], [1, 1]),
        ({"type": "string", "pattern": r"^(?!\.)(?!.*(\.\.))[(?=\p{L}.]+$"}, "a.(b", "a..b"),
        ({"oneOf": [{"required": ["a"]}, {"required": ["b"]}]}, {"a": 1}, {"a": 1, "b": 2}),
    ],
)
def test_validation_catches_violations_the_grammar_cannot_enforce(
    schema: dict[str, Any], right: Any, wrong: Any
) -> None:
    text = json.dumps(schema)
    assert allows(schema, right)
    assert needs_validation(text)
    assert not find_schema_violation(text, json.dumps(right))
    assert find_schema_violation(text, json.dumps(wrong))
