"""Translates the tools of the Responses API to functions, and calls of these back to its items.

Models know only a flat list of functions. This API also has namespaces, custom tools that take free
text, and predefined ones such as `shell`. Each becomes a function, named NAMESPACE__NAME if it is
in a namespace. Its `ToolOrigin` is kept, to return a call in the form that the client expects.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.parsing.client_tools import (
    ApplyPatch,
    CustomFormat,
    LocalShell,
    Shell,
    build_predefined_tool,
    decode_custom_input,
    skip_server_tools,
    wrap_custom_tool,
)
from pxd.api.parsing.tool_choice import MAX_TOOL_NAME, MAX_TOOLS
from pxd.api.parsing.tool_history import ToolHistory
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.serving.requests.generation import InvalidRequest, Tool

_PREDEFINED: dict[str, type[msgspec.Struct]] = {
    "local_shell": LocalShell,
    "shell": Shell,
    "apply_patch": ApplyPatch,
}


class Environment(msgspec.Struct):
    type: str
    skills: list[Any] | None = None


class ResponsesTool(msgspec.Struct, omit_defaults=True):
    """A tool of any type. Unlike in Chat Completions, its fields are not nested in `function`."""

    type: str
    name: Annotated[str, Meta(max_length=MAX_TOOL_NAME)] | None = None
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool | None = None
    defer_loading: bool | None = None
    format: CustomFormat | None = None
    execution: str | None = None
    environment: Environment | None = None
    tools: "list[ResponsesTool] | None" = None
    """The members, if this is a namespace."""


class ResponsesToolChoice(msgspec.Struct, omit_defaults=True):
    """A `tool_choice` that names one tool, or lists the allowed `tools`."""

    type: str
    name: str | None = None
    namespace: str | None = None
    mode: Literal["auto", "required"] | None = None
    tools: "Annotated[list[ResponsesToolChoice], Meta(max_length=MAX_TOOLS)] | None" = None


def qualify_name(namespace: str | None, name: str) -> str:
    """Return the name by which the model knows a tool. `functions` is the default namespace."""
    if not namespace or namespace == "functions":
        return name
    return f"{namespace.removesuffix('__')}__{name}"


class ToolOrigin(msgspec.Struct, frozen=True):
    """How the client knows a tool."""

    type: str
    name: str
    namespace: str | None = None


class ClientTools:
    """The tools of one request."""

    def __init__(self, tools: Sequence[ResponsesTool]) -> None:
        """Take the tools that the conversation begins with. Raises `InvalidRequest`."""
        self._origins: dict[str, ToolOrigin] = {}
        self._by_name: defaultdict[str, list[str]] = defaultdict(list)
        self._by_namespace: defaultdict[str | None, list[str]] = defaultdict(list)
        self._server_tool_types: list[str] = []
        # pxd runs no search itself, so only the client's can load a deferred tool.
        can_defer = any(map(_is_client_search, tools))
        self._history = ToolHistory(self._translate(tools, can_defer=can_defer))

    def add(self, tools: Iterable[ResponsesTool]) -> tuple[Tool, ...]:
        """Take the tools that an item brings in, and return those that are new to the model."""
        return self._history.add(self._translate(tools, can_defer=False))

    def _translate(self, tools: Iterable[ResponsesTool], *, can_defer: bool) -> Iterable[Tool]:
        """Translate tools to functions. Raises `InvalidRequest`, e.g. if two names collide."""
        functions = {}
        for namespace, tool in _flatten(tools):
            origin = ToolOrigin(tool.type, tool.name or tool.type, namespace)
            name = qualify_name(namespace, origin.name)
            function = _to_function(name, tool)
            if function is None:
                self._server_tool_types.append(tool.type)
                continue
            if name not in self._origins:
                self._by_name[origin.name].append(name)
                self._by_namespace[namespace].append(name)
            if self._origins.setdefault(name, origin) != origin:
                raise unsupported_parameter_error(
                    "tools", f"two of them would both be named {name!r}; rename one"
                )
            if len(self._origins) > MAX_TOOLS:
                raise InvalidRequest(f"tools: send {MAX_TOOLS} at most, in all namespaces", "tools")
            # The same tool may be listed again, and then its last definition wins.
            is_deferred = can_defer and bool(tool.defer_loading)
            functions[name] = msgspec.structs.replace(function, is_deferred=is_deferred)
        return functions.values()

    def apply_choice(self, choice: Any) -> tuple[tuple[Tool, ...], bool]:
        """Apply `tool_choice`. Return all functions, and whether the model must call one."""
        skip_server_tools(self._server_tool_types, are_only_tools=not self._origins)
        if not isinstance(choice, ResponsesToolChoice):
            return self._history.apply_choice(choice)
        listed = [choice] if choice.tools is None else choice.tools
        distinct = {(entry.type, entry.namespace, entry.name): entry for entry in listed}
        names = (name for entry in distinct.values() for name in self._resolve_names(entry))
        return self._history.apply_choice(choice.mode or "required", names)

    def _resolve_names(self, choice: ResponsesToolChoice) -> list[str]:
        """Return the functions that a choice means. Models and clients may omit the namespace."""
        name = qualify_name(choice.namespace, choice.name or choice.type)
        if name in self._origins and choice.type != "namespace":
            return [name]
        index = self._by_namespace if choice.type == "namespace" else self._by_name
        # An unknown name is passed on, for the caller to handle.
        return index.get(name, [name])

    def build_call_item(self, function: str, arguments: str) -> dict[str, Any]:
        """Return the output item for a call, without ids and status."""
        name, *ambiguous = self._resolve_names(ResponsesToolChoice("function", function))
        unknown = ToolOrigin("function", function)
        origin = unknown if ambiguous else self._origins.get(name, unknown)
        name_fields = {"name": origin.name}
        if origin.namespace:
            name_fields["namespace"] = origin.namespace
        if origin.type == "custom":
            return {
                "type": "custom_tool_call",
                **name_fields,
                "input": decode_custom_input(arguments),
            }
        if origin.type == "tool_search":
            query = msgspec.json.decode(arguments)
            return {"type": "tool_search_call", "execution": "client", "arguments": query}
        if origin.type in _PREDEFINED:
            # Wrong arguments make a function call, which agents report to the model as an error.
            with suppress(msgspec.ValidationError):
                action = msgspec.json.decode(arguments, type=_PREDEFINED[origin.type])
                return {"type": f"{origin.type}_call", **_action_fields(action)}
        return {"type": "function_call", **name_fields, "arguments": arguments}


def _action_fields(action: msgspec.Struct) -> dict[str, Any]:
    fields = msgspec.to_builtins(action)
    if isinstance(action, LocalShell):
        return {"action": {"type": "exec", "env": {}, **fields}}
    if isinstance(action, Shell):
        return {"action": fields, "environment": {"type": "local"}}
    if fields["type"] == "delete_file":
        del fields["diff"]
    return {"operation": fields}


def _flatten(tools: Iterable[ResponsesTool]) -> Iterator[tuple[str | None, ResponsesTool]]:
    """Yield each tool with its namespace, whose description is added to its first tool's."""
    for tool in tools:
        if tool.type in ("function", "custom", "namespace") and not tool.name:
            raise InvalidRequest(f"tools: one of type {tool.type!r} has no `name`", param="tools")
        if tool.type != "namespace":
            yield None, tool
            continue
        namespace_note = None
        if tool.description:
            namespace_note = f"All {qualify_name(tool.name, '*')}: {tool.description}"
        for member in tool.tools or ():
            description = "\n\n".join(filter(None, (member.description, namespace_note)))
            yield tool.name, msgspec.structs.replace(member, description=description)
            namespace_note = None


def _to_function(name: str, tool: ResponsesTool) -> Tool | None:
    """Describe a tool as a function, or return None if it does not run at the client."""
    description = tool.description or ""
    environment = tool.environment or Environment("local")
    if tool.type == "custom":
        return wrap_custom_tool(name, description, tool.format)
    if tool.type in _PREDEFINED and environment.type == "local":
        function = build_predefined_tool(name, _PREDEFINED[tool.type])
        skills = ""
        if environment.skills:
            skills = f" Skills: {msgspec.json.encode(environment.skills).decode()}"
        return msgspec.structs.replace(function, description=function.description + skills)
    if tool.type == "function" or _is_client_search(tool):
        return Tool(name, description, tool.parameters or {}, bool(tool.strict))
    return None


def _is_client_search(tool: ResponsesTool) -> bool:
    return tool.type == "tool_search" and tool.execution == "client"


def list_function_names(tools: Iterable[ResponsesTool]) -> list[str]:
    """Return the names by which the model knows these tools."""
    return [qualify_name(namespace, tool.name or tool.type) for namespace, tool in _flatten(tools)]
