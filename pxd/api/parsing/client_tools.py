"""Describes tools that run at the client as functions, the only kind that open models know.

OpenAI and Anthropic define some tools by a type alone, because their models have learned them.
Each has a struct here: its fields are the arguments, and its docstring is what the model reads.
"""

import logging
from collections.abc import Sequence
from functools import cache
from typing import Any, Literal

import msgspec

from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.serving.requests.generation import Tool

log = logging.getLogger(__name__)


class Grammar(msgspec.Struct):
    syntax: Literal["lark", "regex"] = "lark"
    definition: str = ""


class CustomFormat(Grammar):
    """Responses has the grammar's fields right here, and Chat Completions in `grammar`."""

    type: Literal["text", "grammar"] = "text"
    grammar: Grammar | None = None


def wrap_custom_tool(name: str, description: str, input_format: CustomFormat | None) -> Tool:
    """Return a function that stands in for a tool with free text as its input.

    A regular expression is enforced. A Lark grammar is only shown to the model, as it cannot be
    applied within a JSON string.
    """
    grammar = None
    if input_format and input_format.type == "grammar":
        grammar = input_format.grammar or input_format
    input_schema: dict[str, Any] = {"type": "string", "description": "The tool's whole input."}
    if grammar and grammar.syntax == "regex":
        input_schema["pattern"] = f"^(?:{grammar.definition})$"
    elif grammar:
        description += f"\n\n`input` must follow this Lark grammar:\n{grammar.definition}"
    schema = {
        "type": "object",
        "properties": {"input": input_schema},
        "required": ["input"],
        "additionalProperties": False,
    }
    return Tool(name, description.strip(), schema, strict="pattern" in input_schema)


def encode_custom_input(text: str) -> str:
    """Return the JSON arguments that call a `wrap_custom_tool` with `text` as its input."""
    return msgspec.json.encode({"input": text}).decode()


def decode_custom_input(arguments: str) -> str:
    """Extract the input from the JSON arguments of a `wrap_custom_tool`, whatever its key.

    Anything but a single string is returned unchanged, so that the client can tell the model what
    is wrong.
    """
    match list(msgspec.json.decode(arguments).values()):
        case [str(text)]:
            return text
    return arguments


def build_predefined_tool(name: str, arguments: type[msgspec.Struct]) -> Tool:
    """Build a tool from the fields and the docstring of one of this module's structs."""
    schema = dict(_schema(arguments))
    del schema["title"]
    return Tool(name, " ".join(schema.pop("description").split()), schema)


@cache
def _schema(arguments: type[msgspec.Struct]) -> dict[str, Any]:
    _, schemas = msgspec.json.schema_components([arguments])
    return dict(schemas[arguments.__name__])


_OPTIONAL_SERVER_TOOLS = ("advisor", "image_generation", "tool_search", "web_fetch", "web_search")
"""Server tools that agents offer unasked. Their models work without them."""


def skip_server_tools(types: Sequence[str], *, are_only_tools: bool) -> None:
    """Check that server tools of these types, which pxd cannot run, may be left out.

    Raises `InvalidRequest` if one is not optional, or if the request has no other tools: then it
    depends on them, and the model would make up their results.
    """
    for kind in types:
        if are_only_tools or not kind.startswith(_OPTIONAL_SERVER_TOOLS):
            raise unsupported_parameter_error(
                "tools",
                f"pxd cannot offer tools of type {kind[:64]!r}: it does not run tools itself; "
                "offer a function instead",
            )
    if types:
        # Only known names: the rest of a type is the client's text.
        known = (
            name for name in _OPTIONAL_SERVER_TOOLS if any(kind.startswith(name) for kind in types)
        )
        log.info("leaving out server tools: %s", ", ".join(known))


class LocalShell(msgspec.Struct, omit_defaults=True):
    """Runs a program on the user's machine. `command` is the program and its arguments, such as
    ["bash", "-lc", "ls"]."""

    command: list[str]
    working_directory: str | None = None
    env: dict[str, str] = {}
    timeout_ms: int | None = None


class Shell(msgspec.Struct):
    """Runs shell commands on the user's machine, one after the other."""

    commands: list[str]
    timeout_ms: int | None = None
    max_output_length: int | None = None


class ApplyPatch(msgspec.Struct):
    """Creates, updates or deletes one file. To create it, `diff` has all its lines, each after a
    "+". To update it, `diff` has hunks: a line "@@", then lines after " " (context), "-" (remove)
    or "+" (add)."""

    type: Literal["create_file", "update_file", "delete_file"]
    path: str
    diff: str = ""


Unset = msgspec.UnsetType


class Bash(msgspec.Struct):
    """Runs `command` in a bash session that keeps its state. `restart` starts a new session."""

    command: str | Unset = msgspec.UNSET
    restart: bool | Unset = msgspec.UNSET


class _Editor(msgspec.Struct, kw_only=True):
    view_range: list[int] | Unset = msgspec.UNSET
    file_text: str | Unset = msgspec.UNSET
    old_str: str | Unset = msgspec.UNSET
    new_str: str | Unset = msgspec.UNSET
    insert_line: int | Unset = msgspec.UNSET


class OldTextEditor(_Editor):
    """Views and edits files. `view` shows a directory or a file, or its lines [first, last] in
    `view_range`. `create` writes `file_text`. `str_replace` replaces the only occurrence of
    `old_str` with `new_str`. `insert` puts `new_str` after line `insert_line`."""

    command: Literal["view", "create", "str_replace", "insert"]
    path: str


class TextEditor(OldTextEditor):
    """Views and edits files. `view` shows a directory or a file, or its lines [first, last] in
    `view_range`. `create` writes `file_text`. `str_replace` replaces the only occurrence of
    `old_str` with `new_str`. `insert` puts `insert_text` after line `insert_line`."""

    insert_text: str | Unset = msgspec.UNSET


class MemoryFiles(_Editor):
    """Keeps notes between conversations, in files below /memories; view that directory before a
    task. `view` shows `path`. `create` writes `file_text` to it. `str_replace` replaces `old_str`
    in it with `new_str`. `insert` puts `insert_text` after its line `insert_line`. `delete` removes
    it. `rename` moves `old_path` to `new_path`."""

    command: Literal["view", "create", "str_replace", "insert", "delete", "rename"]
    path: str | Unset = msgspec.UNSET
    insert_text: str | Unset = msgspec.UNSET
    old_path: str | Unset = msgspec.UNSET
    new_path: str | Unset = msgspec.UNSET


ANTHROPIC_TOOLS: dict[str, type[msgspec.Struct]] = {
    "bash_": Bash,
    **dict.fromkeys(
        ("text_editor_20241022", "text_editor_20250124", "text_editor_20250429"), OldTextEditor
    ),
    "text_editor_": TextEditor,
    "memory_": MemoryFiles,
}
"""The struct for each prefix of a tool's type. The first match wins."""
