"""Follows the tools that a conversation loads, adds and removes.

Templates list tools at the top of the prompt, so any change to that list would cost the whole
prompt cache. The list therefore has only the tools that were there from the start. Any other tool
is shown in the message that brings it in, and a removed one stays where it was shown.
"""

from collections.abc import Iterable
from typing import Literal

from msgspec.structs import replace

from pxd.api.parsing.tool_choice import MAX_TOOLS, apply_tool_choice, index_tools
from pxd.serving.requests.generation import InvalidRequest, Tool


class ToolHistory:
    """The tools of one request, while its messages are read in order. Raises `InvalidRequest`."""

    def __init__(self, declared: Iterable[Tool]) -> None:
        """A tool that `is_deferred` does not exist for the model until it is added."""
        self._declared = index_tools(declared)
        self._listed = {name: tool for name, tool in self._declared.items() if not tool.is_deferred}
        self.forget_changes()

    def forget_changes(self) -> None:
        """Return to the start, because a summary has replaced the messages so far."""
        self._shown = dict(self._listed)
        self._removed: set[str] = set()
        self._num_definitions = len(self._shown)

    @property
    def is_empty(self) -> bool:
        return not (self._declared or self._shown)

    def find(self, name: str) -> Tool | None:
        """Return the latest definition of a tool, even if it is deferred or removed."""
        return self._shown.get(name) or self._declared.get(name)

    def is_removed(self, name: str) -> bool:
        return name in self._removed

    def add(self, tools: Iterable[Tool]) -> tuple[Tool, ...]:
        """Make `tools` available, and return those whose definitions the model has not seen."""
        unseen = []
        for given in tools:
            tool = replace(given, is_deferred=False)
            if self._shown.get(tool.name) != tool:
                unseen.append(tool)
            self._shown[tool.name] = tool
            self._removed.discard(tool.name)
        self._num_definitions += len(unseen)
        if self._num_definitions > MAX_TOOLS:
            raise InvalidRequest(f"tools: define {MAX_TOOLS} at most, in all messages", "tools")
        return tuple(unseen)

    def remove(self, name: str) -> None:
        self._removed.add(name)

    def apply_choice(
        self, choice: Literal["auto", "none", "required"] | None, only: Iterable[str] | None = None
    ) -> tuple[tuple[Tool, ...], bool]:
        """Return the tools at the end of the conversation, as `apply_tool_choice` does."""
        names = None if only is None else list(only)
        tools = {}
        for name, tool in self._shown.items():
            listed = self._listed.get(name)
            tools[name] = replace(
                tool,
                is_allowed=name not in self._removed,
                is_deferred=listed is None,
                listed_as=None if listed == tool else listed,
            )
        for name in names or ():
            if name not in tools and name in self._declared and name not in self._removed:
                # No message has loaded it, so only the list can show it.
                tools[name] = replace(self._declared[name], is_deferred=False)
        return apply_tool_choice(tools.values(), choice, names)
