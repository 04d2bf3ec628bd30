"""Finds a model's tool calls in its output while the text streams in.

The parser alternates between two states. Outside of a call, it passes text on, and holds back only
what could still become a marker such as `<tool_call>`. Once it has found a call's *opening*, it
holds back everything until the call's end marker, and has a `CallReader` parse that. *Markup* is a
marker that belongs to neither text nor a call, and is dropped.

The result must not depend on how the text is cut into pieces
(`tests/chat/tools/test_tool_calls.py`). `_OpenCall` holds offsets into `_buffer`, so nothing may be
consumed until that call is settled.
"""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

import msgspec
import regex

from pxd.chat.conversation import Tool, ToolCall
from pxd.chat.tools.call_reader import get_call_reader
from pxd.chat.tools.marker_patterns import any_of
from pxd.chat.tools.python_calls import UnterminatedArgument
from pxd.chat.tools.tool_formats import GENERIC_FORMAT, TAG, ToolCallFormat

MAX_CALL_LENGTH = 1 << 20
"""A call with more characters is treated as text."""
MAX_FALSE_ENDS = 64
"""A call with this many end markers inside its arguments is treated as text."""

_LOOKBACK = 1024
"""How many characters a marker may have, with the names and the white space in it."""
_ID_CHARACTERS = 9
"""Mistral's templates refuse ids of any other length."""


class CallDelta(msgspec.Struct, frozen=True):
    """A piece of the tool call number `index`. The first piece has `id` and `name`.

    `ToolCallParser` emits each call as a single piece.
    """

    index: int
    arguments: str
    id: str = ""
    name: str = ""


# What precedes the pending text. Some markers count only at the start, or right after a call.
_Position = Literal["start", "text", "after call"]


@lru_cache(maxsize=256)
def _compile_marker_pattern(
    tool_format: ToolCallFormat, position: _Position, *, has_tools: bool
) -> regex.Pattern[str]:
    """Compile a pattern for all markers that can come next.

    The group `markup` matches text to drop. Any other match opens a call: in the generic format
    (`<tool_call>` and JSON) if the group `generic` has matched, else in the model's own.
    """
    reader = get_call_reader(tool_format)
    openings = list(reader.openings)
    markup = list(reader.markup)
    if position == "start":
        openings += [rf"\A\s*+{pattern}" for pattern in reader.openings_at_start]
    if position == "after call":
        openings.append(rf"\A\s*+{reader.opening_after_call}")
        markup += [rf"\A\s*+{pattern}" for pattern in reader.markup_after_call]
    if position != "text":
        markup += [rf"\A\s*+{pattern}" for pattern in reader.leading_markup]
    if not has_tools:
        return regex.compile(f"(?P<markup>{any_of(markup)})")
    # There is one opening for each thing that may precede a call. In this format, all are equal.
    generic = get_call_reader(GENERIC_FORMAT).openings[0]
    markup.append(reader.empty_section)
    return regex.compile(f"{any_of(openings)}|(?P<generic>{generic})|(?P<markup>{any_of(markup)})")


@dataclass
class _OpenCall:
    """A tool call whose opening is in the buffer, but whose end has not been found yet."""

    opening: regex.Match[str]
    search_from: int
    """The buffer offset at which the search for the end marker resumes."""
    num_false_ends: int = 0
    """How many end markers have turned out to be inside an argument."""


class ToolCallParser:
    """Splits a model's content into (text, calls); returned text is final.

    Each call comes whole. One that is broken or cut stays text. Calls of tools that were not
    offered count, as in vLLM: an agent then tells its model, while text would end its work.
    """

    def __init__(self, tool_format: ToolCallFormat, tools: Sequence[Tool]) -> None:
        """The generic format is always understood too. Without `tools`, calls stay text."""
        self._tool_format = tool_format
        self._schemas = {tool.name: tool.parameters for tool in tools}
        self._position: _Position = "start"
        self._buffer = ""  # text that has arrived, but was not returned yet
        self._is_truncated = False
        self._num_calls = 0
        self._open_call: _OpenCall | None = None

    def add(self, text: str) -> tuple[str, tuple[CallDelta, ...]]:
        """Take more content, and return the text and the calls that are now complete."""
        self._buffer += text
        return self._parse_buffer(is_final=False)

    def finish(self, *, cut: bool = False) -> tuple[str, tuple[CallDelta, ...]]:
        """Return what was held back, now that the output has ended.

        If the output was `cut` short, a partial call after complete ones is dropped. Clients would
        take it for content.
        """
        self._is_truncated = cut
        content, calls = self._parse_buffer(is_final=True)
        if self._num_calls and not content.strip():
            content = ""
        return content, calls

    @property
    def _drops_partial_call(self) -> bool:
        """Whether the output was cut short after a complete call; see `finish`."""
        return self._is_truncated and self._num_calls > 0

    def _parse_buffer(self, *, is_final: bool) -> tuple[str, tuple[CallDelta, ...]]:
        """Consume all text and calls that are complete. `is_final` ends the output."""
        content = ""
        calls: list[CallDelta] = []
        while True:
            if self._open_call is None:
                content += self._consume_text(is_final=is_final)
            if self._open_call is None:
                break  # No call has begun.
            parsed = self._consume_call(self._open_call, is_final=is_final)
            if parsed is None:
                break  # The call is not complete yet.
            self._open_call = None
            text, deltas = parsed
            content += text
            calls += deltas
        return content, tuple(calls)

    def _consume_text(self, *, is_final: bool) -> str:
        """Consume the text before the next call, without markup. Set `_open_call` if one begins."""
        content = ""
        if self._drops_partial_call:
            # The output may have been cut within a character of the next call's marker.
            self._buffer = self._buffer.removesuffix("\N{REPLACEMENT CHARACTER}")
        should_flush = is_final and not self._drops_partial_call
        while True:
            markers = _compile_marker_pattern(
                self._tool_format, self._position, has_tools=bool(self._schemas)
            )
            partial_marker_start = self._find_partial_marker(markers)
            match = markers.search(self._buffer)
            if match is None or (match.start() >= partial_marker_start and not should_flush):
                break  # There is no marker, or more text could still change it.
            # Line breaks before a marker belong to it.
            before = self._buffer[: match.start()].rstrip("\n")
            content += before
            opens_call = match["markup"] is None
            if opens_call:
                self._consume(len(before))
                # Match again, because `_consume` has shifted all offsets.
                opening = markers.match(self._buffer, match.start() - len(before))
                if opening is not None:
                    self._open_call = _OpenCall(opening, search_from=match.end() - len(before))
                return content
            self._consume(match.end())
        if should_flush:
            return content + self._consume(len(self._buffer))
        # Hold back a partial marker, and the line breaks before it.
        return content + self._consume(len(self._buffer[:partial_marker_start].rstrip("\n")))

    def _consume(self, length: int) -> str:
        """Remove the first `length` pending characters and return them. Updates `_position`."""
        taken = self._buffer[:length]
        self._buffer = self._buffer[length:]
        if taken:
            self._position = "text"
        return taken

    def _find_partial_marker(self, markers: regex.Pattern[str]) -> int:
        """Return where the first marker begins that further text could complete or extend."""
        for start in range(max(0, len(self._buffer) - _LOOKBACK), len(self._buffer)):
            if markers.fullmatch(self._buffer, start, partial=True):
                return start
        return len(self._buffer)

    def _consume_call(
        self, call: _OpenCall, *, is_final: bool
    ) -> tuple[str, list[CallDelta]] | None:
        """Return (text, calls), or None if more output is needed. A malformed call is text."""
        opening = call.opening
        if opening.groupdict().get("self_closing"):
            return self._emit_calls([ToolCall("", opening["name"], "{}")], opening, opening.end())
        reader = get_call_reader(GENERIC_FORMAT if opening["generic"] else self._tool_format)
        while True:
            closing = (
                reader.end_pattern.search(self._buffer, call.search_from)
                if reader.end_pattern
                else None
            )
            too_long = len(self._buffer) > MAX_CALL_LENGTH or call.num_false_ends == MAX_FALSE_ENDS
            if too_long:
                # What follows may still belong to an argument.
                # So give up on calls: without tools, the rest of the output stays text.
                self._schemas = {}
                return self._consume(len(self._buffer)), []
            if closing is None and not is_final:
                call.search_from = max(call.search_from, len(self._buffer) - _LOOKBACK)
                return None
            end = closing.end() if closing else len(self._buffer)
            try:
                calls, end = reader.read(self._buffer[:end], opening, self._schemas)
            except (RecursionError, ValueError) as error:
                if closing and isinstance(error, UnterminatedArgument):
                    # That end marker was inside an argument. Look for the next one.
                    call.search_from = end
                    call.num_false_ends += 1
                    continue
                text = self._consume(end)
                if closing is None and self._drops_partial_call:
                    return "", []
                return text, []
            return self._emit_calls(calls, opening, end)

    def _emit_calls(
        self, calls: Sequence[ToolCall], opening: regex.Match[str], end: int
    ) -> tuple[str, list[CallDelta]]:
        """Consume the held text up to `end`, and return its calls with ids and indices."""
        is_marked = self._position == "after call" or "<" in opening[0] or TAG.search(opening[0])
        text = self._consume(end)
        if not is_marked and any(call.name not in self._schemas for call in calls):
            # Only the name tells such a call from an answer in JSON.
            return text, []
        self._position = "after call"
        deltas = []
        for call in calls:
            call_id = call.id or secrets.token_hex(_ID_CHARACTERS)[:_ID_CHARACTERS]
            deltas.append(CallDelta(self._num_calls, call.arguments, call_id, call.name))
            self._num_calls += 1
        return "", deltas
