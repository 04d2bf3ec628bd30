"""Parses function tools, and applies `tool_choice` to them."""

from collections.abc import Iterable
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from pxd.serving.requests.generation import InvalidRequest, Tool

MAX_TOOLS = 1024
MAX_TOOL_NAME = 256
MAX_TOOLS_BYTES = 2 << 20


def index_tools(tools: Iterable[Tool]) -> dict[str, Tool]:
    """Return the tools by name. Raises `InvalidRequest` if two different ones share a name."""
    tools_by_name: dict[str, Tool] = {}
    for tool in tools:
        if tools_by_name.setdefault(tool.name, tool) != tool:
            raise InvalidRequest(f"tools: two are named {tool.name[:64]!r}; rename one", "tools")
    return tools_by_name


def apply_tool_choice(
    tools: Iterable[Tool],
    choice: Literal["auto", "none", "required"] | None,
    only: Iterable[str] | None = None,
) -> tuple[tuple[Tool, ...], bool]:
    """Return all tools with `is_allowed` set, and whether the model must call one.

    `only` names the allowed tools; None allows all that are not removed. Raises
    `InvalidRequest`.
    """
    if choice == "none":
        only = ()
    tools_by_name = index_tools(tools)
    available = (name for name, tool in tools_by_name.items() if tool.is_allowed)
    allowed_names = dict.fromkeys(available if only is None else only)
    for name in allowed_names:
        if name not in tools_by_name:
            raise InvalidRequest(f"tool_choice: no tool is named {name[:256]!r}", "tool_choice")
        if not tools_by_name[name].is_allowed:
            raise InvalidRequest(f"tool_choice: {name[:256]!r} has been removed", "tool_choice")
    if choice == "required" and not allowed_names:
        raise InvalidRequest("tool_choice: there is no tool to call", param="tool_choice")
    chosen = tuple(
        replace(tool, is_allowed=name in allowed_names) for name, tool in tools_by_name.items()
    )
    if len(msgspec.json.encode(chosen)) > MAX_TOOLS_BYTES:
        raise InvalidRequest(
            f"tools: they take more than {MAX_TOOLS_BYTES >> 20} MiB; offer fewer", param="tools"
        )
    return chosen, choice == "required"


class Function(msgspec.Struct):
    name: Annotated[str, Meta(min_length=1, max_length=MAX_TOOL_NAME)]
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool | None = None


class FunctionTool(msgspec.Struct):
    function: Function
    type: Literal["function"] = "function"

    def to_tool(self) -> Tool:
        function = self.function
        return Tool(
            function.name,
            function.description or "",
            function.parameters or {},
            bool(function.strict),
        )


Arguments = str | dict[str, Any] | None
"""The arguments of a tool call in the history."""


def serialize_arguments(arguments: Arguments) -> str:
    """Return a tool call's arguments as JSON text."""
    if isinstance(arguments, str):
        return arguments
    return msgspec.json.encode(arguments or {}).decode()
