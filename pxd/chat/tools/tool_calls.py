"""Finds a model's tool calls in its output while the text streams in.

The parser alternates between two states. Outside of a call, it passes text on, and holds back only
what could still become a marker such as `<tool_call>`. Once it has found a call's *opening*, it
holds back everything until the call's end marker, and has a `CallReader` parse that. *Markup* is a
marker that belongs to neither text nor a call, and is dropped.
"""

import secrets
from collections.abc import Sequence
from functools import lru_cache
from typing import Literal

import msgspec
import regex

from pxd.chat.conversation import Tool, ToolCall
from pxd.chat.tools.call_reader import any_of, reader_for
from pxd.chat.tools.python_calls import Unfinished
from pxd.chat.tools.tool_formats import GENERIC, TAG, ToolCallFormat

MAX_CALL_LENGTH = 1 << 20
"""A call with more characters is treated as text."""
MAX_FALSE_ENDS = 64
"""A call with this many end markers inside its arguments is treated as text."""

_LOOKBACK = 1024
"""How many characters a marker may have, with the names and the white space in it."""
_ID_CHARACTERS = 9
"""Mistral's templates refuse ids of any other length."""


class CallDelta(msgspec.Struct, frozen=True):
    """A piece of the tool call number `index`. The first piece has `id` and `name`."""

    index: int
    arguments: str
    id: str = ""
    name: str = ""


# What precedes the pending text. Some markers count only at the start, or right after a call.
_Position = Literal["start", "text", "after call"]


@lru_cache(maxsize=256)
def _markers(form: ToolCallFormat, position: _Position, *, has_tools: bool) -> regex.Pattern[str]:
    """Compile a pattern for all markers that can come next. Its groups say which kind matched."""
    reader = reader_for(form)
    openings = list(reader.openings)
    markup = list(reader.markup)
    if position == "start":
        openings += [rf"\A\s*+{pattern}" for pattern in reader.first_openings]
    if position == "after call":
        openings.append(rf"\A\s*+{reader.next_opening}")
        markup += [rf"\A\s*+{pattern}" for pattern in reader.markup_after_call]
    if position != "text":
        markup += [rf"\A\s*+{pattern}" for pattern in reader.first_markup]
    if not has_tools:
        return regex.compile(f"(?P<markup>{any_of(markup)})")
    # The generic format has no leads, so all its openings are the same.
    generic = reader_for(GENERIC).openings[0]
    markup.append(reader.empty_section)
    return regex.compile(f"{any_of(openings)}|(?P<generic>{generic})|(?P<markup>{any_of(markup)})")


class ToolCallParser:
    """Splits a model's content into (text, calls); returned text is final.

    Each call comes whole. One that is broken or cut stays text. Calls of tools that were not
    offered count, as in vLLM: an agent then tells its model, while text would end its work.
    """

    def __init__(self, form: ToolCallFormat, tools: Sequence[Tool]) -> None:
        """The generic format is understood beside `form`. Without `tools`, calls stay text."""
        self._tool_format = form
        self._schemas = {tool.name: tool.parameters for tool in tools}
        self._position: _Position = "start"
        self._pending = ""  # text that has arrived, but was not returned yet
        self._is_output_cut = False
        self._num_calls = 0
        # The call in progress: its opening in the held text, and the search for its end.
        self._opening: regex.Match[str] | None = None
        self._search_from = 0
        self._num_false_ends = 0

    def add(self, text: str) -> tuple[str, tuple[CallDelta, ...]]:
        """Take more content, and return the text and the calls that are now complete."""
        self._pending += text
        return self._parse_held(final=False)

    def finish(self, *, cut: bool = False) -> tuple[str, tuple[CallDelta, ...]]:
        """Return what was held back, now that the output has ended.

        If the output was `cut` short, a partial call after complete ones is dropped. Clients would
        take it for content.
        """
        self._is_output_cut = cut
        content, calls = self._parse_held(final=True)
        if self._num_calls and not content.strip():
            content = ""
        return content, calls

    def _parse_held(self, *, final: bool) -> tuple[str, tuple[CallDelta, ...]]:
        """Consume all text and calls that are complete. `final` means that no more will come."""
        content = ""
        calls: list[CallDelta] = []
        while True:
            if self._opening is None:
                content += self._take_text(final=final)
            taken = self._take_call(self._opening, final=final) if self._opening else None
            if taken is None:
                return content, tuple(calls)
            self._opening = None
            text, deltas = taken
            content += text
            calls += deltas

    def _take_text(self, *, final: bool) -> str:
        """Take the text before the next call, and drop markup. Set `_opening` if a call begins."""
        content = ""
        is_cut_off = self._is_output_cut and self._num_calls > 0
        if is_cut_off:
            # The output may have been cut within a character of the next call's marker.
            self._pending = self._pending.removesuffix("\N{REPLACEMENT CHARACTER}")
        takes_all = final and not is_cut_off
        while True:
            markers = _markers(self._tool_format, self._position, has_tools=bool(self._schemas))
            undecided = self._first_undecided(markers)
            match = markers.search(self._pending)
            if match is None or (match.start() >= undecided and not takes_all):
                break
            before = self._pending[: match.start()].rstrip("\n")
            content += before
            if match["markup"] is None:
                self._take(len(before))
                # Match again, because `_take` has shifted all offsets.
                self._opening = markers.match(self._pending, match.start() - len(before))
                self._search_from = match.end() - len(before)
                self._num_false_ends = 0
                return content
            self._take(match.end())
        if takes_all:
            return content + self._take(len(self._pending))
        return content + self._take(len(self._pending[:undecided].rstrip("\n")))

    def _take(self, length: int) -> str:
        """Remove the first `length` pending characters and return them. Updates `_position`."""
        taken = self._pending[:length]
        self._pending = self._pending[length:]
        if taken:
            self._position = "text"
        return taken

    def _first_undecided(self, markers: regex.Pattern[str]) -> int:
        """Return where the first marker begins that further text could complete or extend."""
        for start in range(max(0, len(self._pending) - _LOOKBACK), len(self._pending)):
            if markers.fullmatch(self._pending, start, partial=True):
                return start
        return len(self._pending)

    def _take_call(
        self, opening: regex.Match[str], *, final: bool
    ) -> tuple[str, list[CallDelta]] | None:
        """Take the call in progress, as text if it is broken. None means that it goes on."""
        if opening.groupdict().get("self_closing"):
            return self._accept([ToolCall("", opening["name"], "{}")], opening, opening.end())
        reader = reader_for(GENERIC if opening["generic"] else self._tool_format)
        while True:
            closing = reader.end.search(self._pending, self._search_from) if reader.end else None
            too_long = (
                len(self._pending) > MAX_CALL_LENGTH or self._num_false_ends == MAX_FALSE_ENDS
            )
            if too_long:
                # What follows may still belong to an argument.
                # So give up on calls: without tools, the rest of the output stays text.
                self._schemas = {}
                return self._take(len(self._pending)), []
            if closing is None and not final:
                self._search_from = max(self._search_from, len(self._pending) - _LOOKBACK)
                return None
            end = closing.end() if closing else len(self._pending)
            try:
                calls, end = reader.read(self._pending[:end], opening, self._schemas)
            except (RecursionError, ValueError) as error:
                if closing and isinstance(error, Unfinished):
                    # That end marker was inside an argument. Look for the next one.
                    self._search_from = end
                    self._num_false_ends += 1
                    continue
                text = self._take(end)
                is_cut_off = closing is None and self._is_output_cut and self._num_calls > 0
                if is_cut_off:
                    return "", []
                return text, []
            return self._accept(calls, opening, end)

    def _accept(
        self, calls: Sequence[ToolCall], opening: regex.Match[str], end: int
    ) -> tuple[str, list[CallDelta]]:
        """Consume the held text up to `end`, and return its calls with ids and indices."""
        is_marked = self._position == "after call" or "<" in opening[0] or TAG.search(opening[0])
        text = self._take(end)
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
