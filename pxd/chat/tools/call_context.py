"""Describes what a reader of arguments knows besides their text."""

from typing import Literal, NamedTuple

from pxd.chat.tools.argument_types import Schema, StepBudget

Boundary = Literal["marker", "end of turn", "cut"]
"""What ends the text that a reader is given. A marker may turn out to be inside a value."""

_NOT_TEXT = ("integer", "number", "boolean", "array", "object")


class Signature:
    """The arguments that a tool's schema lists at its top. The schema may be malformed."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema
        properties = schema.get("properties")
        parts = properties.items() if isinstance(properties, dict) else ()
        self.types = {
            key: part.get("type") if isinstance(part, dict) else None for key, part in parts
        }
        self.text_keys = {key for key, kind in self.types.items() if kind not in _NOT_TEXT}
        """The arguments that may be strings."""
        required = schema.get("required")
        keys = required if isinstance(required, list) else ()
        self.required = {key for key in keys if isinstance(key, str)}


UNKNOWN_TOOL = Signature({})


class CallContext(NamedTuple):
    tool: Signature
    boundary: Boundary
    budget: StepBudget
