"""Arguments between tags get their types from the whole schema."""

import json
from typing import Any, Literal

import jsonschema
import pydantic
import pytest

from pxd.chat.tools.argument_types import coerce_arguments
from pxd.serving.requests.generation import Tool
from tests.chat.tools.parsed_output import divide

TEXT, NUMBER = {"type": "string"}, {"type": "integer"}


class Zip(pydantic.RootModel[str]):
    pass


class Parcel(pydantic.BaseModel):
    zip: Zip
    version: Literal["3.10", 4]
    weight: float | None
    inner: "Parcel | None" = None


@pytest.mark.parametrize(
    ("key", "call", "argument"),
    [
        (
            "qwen3-xml",
            "<tool_call><function=f>{}</function></tool_call>",
            "<parameter={}>{}</parameter>",
        ),
        (
            "glm",
            "<tool_call>f{}</tool_call>",
            "<arg_key>{}</arg_key><arg_value>{}</arg_value>",
        ),
        (
            "minimax",
            '<minimax:tool_call><invoke name="f">{}</invoke></minimax:tool_call>',
            '<parameter name="{}">{}</parameter>',
        ),
    ],
)
def test_tagged_arguments_get_types_from_a_recursive_pydantic_schema(
    key: str, call: str, argument: str
) -> None:
    inner = {"zip": "1", "version": 4, "weight": None}
    texts = {"zip": "10115", "version": "3.10", "weight": "2.50", "inner": json.dumps(inner)}
    text = call.format("".join(argument.format(*each) for each in texts.items()))
    _, [(_, arguments)] = divide(key, [text], [Tool("f", "", Parcel.model_json_schema())])
    assert arguments == {"zip": "10115", "version": "3.10", "weight": 2.5, "inner": inner}


def of(schema: Any) -> dict[str, Any]:
    return {"properties": {"a": schema, "b/c": TEXT}}


@pytest.mark.parametrize(
    ("schema", "text", "value"),
    [
        (of({"allOf": [{"type": ["string", "integer"]}, TEXT]}), "1", "1"),
        (of({"$ref": "#/properties/b~1c"}), "1", "1"),
        (of({"const": "true"}), "true", "true"),
        (of({"enum": ["None", None]}), "None", "None"),
        (of({"enum": [1, 2]}), "2", 2),
        (of({"type": ["string", "number"]}), "3.10", "3.10"),
        (of({"type": ["string", "null"]}), "7", "7"),
        (of({"type": "array"}), "['x', True]", ["x", True]),
        (of(NUMBER), "3.0", 3),
        (of({"type": ["string", "null"]}), "none", "none"),
        (of({"anyOf": [NUMBER | {"maximum": 9}, TEXT]}), "10", "10"),
        (of({}), "2.50", 2.5),
        ({"additionalProperties": TEXT}, "1", "1"),
        ({"patternProperties": {"^a": TEXT}}, "1", "1"),
        ({"patternProperties": {"^a": NUMBER}, "additionalProperties": False}, "1", 1),
        ({"allOf": [{"$ref": "#/definitions/A"}], "definitions": {"A": of(TEXT)}}, "1", "1"),
        ({"oneOf": [of(NUMBER) | {"required": ["z"]}, of(TEXT)]}, "1", "1"),
    ],
)
def test_coerce_arguments_honors_each_json_schema_keyword(
    schema: dict[str, Any], text: str, value: Any
) -> None:
    arguments = coerce_arguments({"a": text}, schema)
    assert json.dumps(arguments) == json.dumps({"a": value})
    jsonschema.validate(arguments, schema)


def test_coerce_arguments_picks_the_any_of_branch_by_a_sibling_argument() -> None:
    kinds = [
        {"properties": {"by": {"const": by}, "a": a}} for by, a in (("id", NUMBER), ("zip", TEXT))
    ]
    assert coerce_arguments({"a": "1", "by": "zip"}, {"anyOf": kinds})["a"] == "1"
    assert coerce_arguments({"a": "1", "by": "id"}, {"anyOf": kinds})["a"] == 1


def test_coerce_arguments_terminates_on_pathological_schemas() -> None:
    many = {"allOf": [{"anyOf": [dict(NUMBER), dict(NUMBER)]} for _ in range(60)]}
    slow = {"patternProperties": {"((a{999}){999}){999}": TEXT, "(": TEXT, "(a|aa)+$": TEXT}}
    key = "a" * 99 + "b"
    for schema in (many, {"$ref": "#"}, slow, {"anyOf": 3, "properties": [], "$ref": "#/anyOf/x"}):
        assert coerce_arguments({key: "x"}, schema | {"required": ["z"]}) == {key: "x"}
