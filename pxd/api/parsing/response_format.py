"""Parses requests for structured output: JSON schemas, regular expressions and grammars."""

import re
from typing import Any, Literal

import msgspec

from pxd.serving.requests.generation import Constraint, InvalidRequest

MAX_CONSTRAINT = 1 << 19
"""The maximum characters of a schema, a regular expression, a grammar, or all choices."""


class StructuredOutputs(msgspec.Struct, kw_only=True):
    """vLLM's `structured_outputs` field."""

    json: str | dict[str, Any] | None = None
    regex: str | None = None
    choice: list[str] | None = None
    grammar: str | None = None
    json_object: bool | None = None
    structural_tag: Any = None
    whitespace_pattern: Any = None
    disable_any_whitespace: Any = None
    disable_additional_properties: Any = None


def build_constraint(kind: Literal["json_schema", "regex", "gbnf"], text: str) -> Constraint:
    if len(text) > MAX_CONSTRAINT:
        raise InvalidRequest(
            f"response_format: it has {len(text)} characters, and {MAX_CONSTRAINT} are allowed",
            param="response_format",
        )
    return Constraint(kind, text)


_ENVELOPE = {"description", "name", "schema", "strict"}
"""The keys of OpenAI's `json_schema`."""


def build_json_constraint(schema: str | dict[str, Any]) -> Constraint:
    """Build a constraint from a schema, or from OpenAI's envelope of one: clients mix them up."""
    if isinstance(schema, dict) and isinstance(schema.get("schema"), dict):
        schema = schema["schema"]
    elif isinstance(schema, dict) and schema.get("schema") is not None:
        raise InvalidRequest("json_schema.schema: it must be an object", param="json_schema.schema")
    text = schema if isinstance(schema, str) else msgspec.json.encode(schema).decode()
    return build_constraint("json_schema", text)


ANY_OBJECT = build_json_constraint({"type": "object"})


class ResponseFormat(msgspec.Struct):
    """Chat Completions has the schema in `json_schema`; Responses and llama.cpp in `schema`."""

    type: Literal["text", "json_object", "json_schema"]
    json_schema: dict[str, Any] | None = None
    schema: dict[str, Any] | None = None
    name: str = "answer"

    def to_constraint(self, param: str) -> Constraint | None:
        """Return the constraint, or None for plain text. An `InvalidRequest` names `param`."""
        if self.type == "text":
            return None
        envelope = self.json_schema or {}
        # Keys that OpenAI's envelope lacks mean that the client has put the bare schema here.
        if envelope.get("schema") is not None or envelope.keys() - _ENVELOPE:
            return build_json_constraint(envelope)
        if self.schema is not None:
            return build_json_constraint(self.schema)
        if self.type == "json_schema" and self.json_schema is None:
            raise InvalidRequest(f"{param}: the type is json_schema, but no schema is given", param)
        return ANY_OBJECT


def build_choice_constraint(texts: list[str]) -> Constraint:
    """Build a constraint that allows exactly one of the `texts`."""
    # Check the length before escaping, which is slow.
    build_constraint("regex", "|".join(texts))
    return Constraint("regex", "|".join(re.escape(text) for text in texts))
