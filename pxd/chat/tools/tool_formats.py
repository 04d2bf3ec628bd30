"""Describes how a model writes tool calls, and writes calls that way.

`learn_format` derives the description from the chat template. `call_reader` makes a parser of it,
and `call_grammar` a grammar.

A *marker* is fixed text around a call or its parts, such as `<tool_call>`. It may have placeholders
such as `{name}`, and is "" if the format has nothing in that place.
"""

import json
import re
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec

from pxd.chat.conversation import ToolCall

MAX_MARKER_LENGTH = 256

Marker = Annotated[str, msgspec.Meta(max_length=MAX_MARKER_LENGTH)]
"""Literal text, except for what `PLACEHOLDER` matches."""

PLACEHOLDER = re.compile(r"(\{(?:name|id|number|key|type|arguments)\})")
TAG = re.compile(r"<[^<>\s={}]+>|\[[A-Z_/][A-Z_/ ]+\]")
"""What special tokens look like."""
TAG_GROUP = re.compile(rf"(?:{TAG.pattern})(?:\w+(?:{TAG.pattern}))?")
"""A tag, or two that act as one, such as `<|close|>think<|sep|>`."""


class ArgumentTags(msgspec.Struct, frozen=True):
    """The markers around each argument, if its value is plain text."""

    begin: Marker = ""
    end: Marker = ""
    separator: Marker = ""
    type_names: tuple[tuple[str, Marker], ...] = ()
    """What `{type}` stands for, by JSON type."""
    item_key: Marker = ""
    """The key of an array's items, if arrays and objects are nested tags instead of JSON."""
    has_cdata: bool = False
    """Whether a value may be wrapped in XML's `<![CDATA[…]]>`."""

    def begin_for(self, json_type: str) -> str:
        return self.begin.replace("{type}", dict(self.type_names).get(json_type, json_type))


class ToolCallFormat(msgspec.Struct, frozen=True):
    """The markers in an assistant's message, apart from those of its reasoning.

    Two calls are written as a lead, and then:

        section_begin call_begin BODY call_end separator call_begin BODY call_end section_end

    The `notation` says what a BODY is:

        object   {"name": "f", "arguments": {"key": "value"}}, as `envelope` shows it
        json     {"key": "value"}
        quoted   {key:<q>value<q>}, where <q> is `quote`
        python   f(key="value")
        tags     <parameter=key>value</parameter>, as `tags` shows it
    """

    notation: Literal["object", "json", "quoted", "python", "tags"] = "object"
    section_begin: Marker = ""
    call_begin: Marker = ""
    call_end: Marker = ""
    separator: Marker = ""
    section_end: Marker = ""
    envelope: Marker = '{"name": "{name}", "arguments": {arguments}}'
    quote: Marker = ""
    tags: ArgumentTags = ArgumentTags()
    other_call_begins: Annotated[tuple[Marker, ...], msgspec.Meta(max_length=1)] = ()
    """What the template prints for `call_begin`, if the model prefers something else."""
    sorts_keys: bool = False
    """Whether the template prints arguments in alphabetical order."""
    is_parallel: bool = True
    """Whether a message can have several calls."""
    # The lead comes before `section_begin`, and depends on what precedes the calls.
    lead_at_start: Marker = ""
    lead_after_text: Marker = ""
    lead_after_reasoning: Marker = ""
    text_begins: Annotated[tuple[Marker, ...], msgspec.Meta(max_length=4)] = ()
    text_end: Marker = ""
    """Some models enclose their text in markers, too."""
    origin: Literal["template", "assumed", "generic"] = "template"
    """A format is assumed, or generic, if the chat template prints no calls."""
    refusal: str = ""
    """Why the model cannot be given tools; empty if it can."""

    @property
    def opening(self) -> str:
        """The text before the body of the first call."""
        return self.section_begin + self.call_begin

    @property
    def inner_opening(self) -> str:
        """The opening without its outer tag; empty unless a tag and the tool's name are left."""
        inner = self.opening.strip().removeprefix(first_marker(self.opening)).strip()
        if self.section_begin:
            inner = self.call_begin.strip()
        return inner if "<" in first_marker(inner) and "{name}" in inner else ""

    @property
    def trigger(self) -> str:
        """The marker that begins calls after a text; empty if calls can only begin the output."""
        marker = first_marker(self.lead_after_text + self.opening)
        return "" if marker == "[" else marker  # A bare bracket is common in ordinary text.

    @property
    def closing_tag(self) -> str:
        """The last tag of calls; empty unless they begin with a tag too."""
        tags = TAG_GROUP.findall(self.call_end + self.section_end)
        return tags[-1] if tags and "<" in first_marker(self.opening) else ""

    def describe(self) -> str:
        """Say in one line which syntax the model's calls have, and why."""
        if self.refusal:
            return f"not supported: {self.refusal}"
        example = self.write([ToolCall("ID", "NAME", '{"KEY": "VALUE"}')]).replace("\n", "")
        if self.origin == "template":
            return f"as in its chat template: {example}"
        return f"{self.origin} syntax, as its chat template prints no calls: {example}"

    def write(self, calls: Sequence[ToolCall]) -> str:
        """Write calls for a prompt, where the chat template does not."""
        texts = [self._write_call(call, number) for number, call in enumerate(calls)]
        return (self.section_begin + self.separator.join(texts) + self.section_end).strip()

    def _write_call(self, call: ToolCall, number: int) -> str:
        bodies = {"object": self.envelope, "python": "{name}({arguments})"}
        text = self.call_begin + bodies.get(self.notation, "{arguments}") + self.call_end
        values = {
            "{name}": call.name,
            "{id}": call.id,
            "{number}": str(number),
            "{arguments}": self._write_arguments(call.arguments),
        }
        return PLACEHOLDER.sub(lambda match: values.get(match[0], ""), text)

    def _write_arguments(self, text: str) -> str:
        try:
            arguments = json.loads(text)
        except ValueError:
            return text  # The model is to see what it wrote.
        if self.notation in ("object", "json") or not isinstance(arguments, dict):
            return text
        if self.notation == "quoted":
            return self.write_value(arguments)
        if self.notation == "python":
            return ", ".join(f"{key}={self.write_value(value)}" for key, value in arguments.items())
        return self.tags.separator.join(
            self.tags.begin_for(get_json_type(value)).replace("{key}", key)
            + self.write_value(value)
            + self.tags.end.replace("{key}", key)
            for key, value in arguments.items()
        )

    def write_value(self, value: Any) -> str:
        """Write the value of one argument."""
        if isinstance(value, str) and self.notation in ("quoted", "tags"):
            return self.quote + value + self.quote  # `quote` is empty for tags.
        if self.notation == "quoted" and isinstance(value, list):
            return "[" + ",".join(map(self.write_value, value)) + "]"
        if self.notation == "quoted" and isinstance(value, dict):
            members = (f"{key}:{self.write_value(member)}" for key, member in value.items())
            return "{" + ",".join(members) + "}"
        return json.dumps(value, ensure_ascii=False)


JSON_TYPES: dict[str, type] = {
    "string": str,
    "integer": int,
    "number": float,
    "boolean": bool,
    "array": list,
    "object": dict,
    "null": type(None),
}


def get_json_type(value: Any) -> str:
    return next(name for name, python_type in JSON_TYPES.items() if type(value) is python_type)


def first_marker(text: str) -> str:
    """Return the start of `text`, up to its first placeholder or the end of its first tag."""
    literal = PLACEHOLDER.split(text.strip())[0]
    tag = TAG_GROUP.search(literal)
    return literal[: tag.end()] if tag else literal


GENERIC_FORMAT = ToolCallFormat(
    call_begin="<tool_call>\n", call_end="\n</tool_call>", separator="\n", origin="generic"
)
"""The format for models whose templates do not know tools."""

HARMONY_FORMAT = ToolCallFormat(
    "json",
    call_begin="<|channel|>commentary to=functions.{name} <|constrain|>json<|message|>",
    separator="<|end|><|start|>assistant",
    lead_after_text="<|end|><|start|>assistant",
    lead_after_reasoning="<|start|>assistant",
)
"""gpt-oss writes this header, though its template prints the recipient before the channel."""

FALLBACK_FORMATS = {
    # Granite 3 and Phi-4-mini.
    "<|tool_call|>": ToolCallFormat(
        section_begin="<|tool_call|>[", separator=", ", section_end="]", origin="assumed"
    ),
    # LFM2.
    "<|tool_call_start|>": ToolCallFormat(
        "python",
        section_begin="<|tool_call_start|>[",
        separator=", ",
        section_end="]<|tool_call_end|>",
        origin="assumed",
    ),
    # OLMo 3.
    "<function_calls>": ToolCallFormat(
        "python",
        section_begin="<function_calls>",
        separator="\n",
        section_end="</function_calls>",
        origin="assumed",
    ),
}
"""The formats of models whose templates print no calls, by a marker in template or vocabulary."""
