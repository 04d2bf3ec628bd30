"""Splits a model's output into reasoning, content and tool calls while it streams in.

The parser passes text on, and holds back only what could still become a marker. From a call's
*opening* on, it holds back everything until the call may have ended, and has a `CallReader` parse
that. *Markup* is a marker that belongs to neither text nor a call, and is dropped.

The result must not depend on how the text is cut into pieces, and the work must be linear in its
length. So each step looks at a bounded window, and reading calls has a budget.
"""

import io
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Literal, NamedTuple

import msgspec
import regex

from pxd.chat.conversation import Tool, ToolCall
from pxd.chat.quotations import QuotationTracker
from pxd.chat.reasoning import ReasoningMarkers
from pxd.chat.tools.argument_types import StepBudget
from pxd.chat.tools.call_context import UNKNOWN_TOOL, Boundary, CallContext, Signature
from pxd.chat.tools.call_reader import CallReader, get_call_reader
from pxd.chat.tools.marker_patterns import MAX_SPACE, OUTPUT_END, SPACE, any_of
from pxd.chat.tools.python_calls import UnterminatedArgument
from pxd.chat.tools.tool_formats import GENERIC_FORMAT, TAG, ToolCallFormat

MAX_READS = 32
"""How often each character may be read as part of a call, on average. A call is read again after
each marker in its arguments that could have ended it. Beyond this, the rest is text."""

_MAX_MARKER = 1024
"""How many characters a marker may have, with the names and the white space in it."""
_WINDOW = 4 * _MAX_MARKER
_ID_CHARACTERS = 9
"""Mistral's templates refuse ids of any other length."""


class CallDelta(msgspec.Struct, frozen=True):
    """The tool call number `index` of an output. It always comes whole."""

    index: int
    arguments: str
    id: str
    name: str


class OutputPart(NamedTuple):
    """Some reasoning, some content, or one call. It ends at the output's character `end`."""

    end: int
    reasoning: str = ""
    content: str = ""
    call: CallDelta | None = None


@dataclass(frozen=True)
class ParsedOutput:
    parts: Sequence[OutputPart]
    """In the order in which the model has written them. None is empty."""

    @property
    def reasoning(self) -> str:
        return "".join(part.reasoning for part in self.parts)

    @property
    def content(self) -> str:
        return "".join(part.content for part in self.parts)

    @property
    def calls(self) -> tuple[CallDelta, ...]:
        return tuple(part.call for part in self.parts if part.call)


# In the order in which they come. Some markers count only at a start, or right after a call.
_State = Literal["start", "reasoning", "after reasoning", "content start", "content", "after call"]
_MARKER_KINDS = ("opening", "generic_opening", "markup", "reasoning_begin", "reasoning_end")


class _MarkerSearch:
    """Searches a text that may go on."""

    def __init__(self, pattern: str) -> None:
        self._complete = regex.compile(pattern)
        # This never matches in full, so it finds where a match depends on further text.
        self._partial = regex.compile(f"(?:{pattern})(*FAIL)")

    def find(self, text: str, *, is_last: bool) -> tuple[regex.Match[str] | None, int]:
        """Return the first marker that is certain, and the length of the plain text before it."""
        # An empty match, which a template's markers can cause, would make no progress.
        match = next((match for match in self._complete.finditer(text) if match[0]), None)
        length = match.start() if match else len(text)
        tail_start = max(0, len(text) - _MAX_MARKER)
        if not is_last and length >= tail_start:
            begun = self._partial.search(text, tail_start, partial=True)
            if begun and begun.start() <= length:
                return None, begun.start()
        return match, length


_get_search = lru_cache(maxsize=256)(_MarkerSearch)


def _build_marker_pattern(
    tool_format: ToolCallFormat, markers: ReasoningMarkers | None, state: _State, *, has_tools: bool
) -> str:
    """Return a pattern for all markers that can come next, with a group for each kind."""
    reader = get_call_reader(tool_format)
    openings = list(reader.openings)
    markup = list(reader.markup)
    if state == "content start":
        openings += [rf"\A{SPACE}{pattern}" for pattern in reader.openings_at_start]
    if state == "after call":
        openings.append(rf"\A{SPACE}{reader.opening_after_call}")
        markup += [rf"\A{SPACE}{pattern}" for pattern in (*reader.markup_after_call, OUTPUT_END)]
    if state != "content":
        markup += [rf"\A{SPACE}{pattern}" for pattern in reader.leading_markup]
    groups = {}
    if has_tools:
        groups["opening"] = any_of(openings)
        if tool_format.origin == "assumed":
            groups["generic_opening"] = any_of(get_call_reader(GENERIC_FORMAT).openings)
        markup.append(reader.empty_section)
    if markers and state == "reasoning":
        groups = {"reasoning_end": regex.escape(markers.end), **groups}
    else:
        groups["markup"] = any_of(markup)
        if markers:
            begin = regex.escape(markers.begin)
            groups["reasoning_end"] = f"(?:{begin}{SPACE})?{regex.escape(markers.end)}"
            groups["reasoning_begin"] = begin
    return "|".join(f"(?P<{kind}>{pattern})" for kind, pattern in groups.items())


@dataclass
class _OpenCall:
    """A tool call that begins at the parser's offset, and whose end has not been found yet."""

    opening: regex.Match[str]
    reader: CallReader
    space: str
    """The white space before it, which is text if the call turns out to be."""
    boundaries: _MarkerSearch
    search_from: int


class OutputParser:
    """Splits one output; returned text is final.

    A call ends the reasoning that it stands in. Each call comes whole. One that is ambiguous, cut
    or quoted stays text. Calls of tools that were not offered count, as in vLLM: an agent then
    tells its model, while text would end its work.
    """

    def __init__(
        self,
        tool_format: ToolCallFormat,
        tools: Sequence[Tool],
        markers: ReasoningMarkers | None = None,
        *,
        starts_in_reasoning: bool = False,
        continues_reasoning: bool = False,
    ) -> None:
        """Without `tools`, calls stay text. `starts_in_reasoning`: the prompt has opened it.
        `continues_reasoning`: the prompt has some of its text too, so a first space counts."""
        self._tool_format = tool_format
        self._tools = {tool.name: Signature(tool.parameters) for tool in tools if tool.is_allowed}
        self._markers = markers
        self._searches: dict[_State, _MarkerSearch] = {}

        self._output = io.StringIO(newline="")
        self._length = 0
        self._offset = 0  # All before it is parsed.
        self._ending: Boundary | None = None
        self._num_call_chars_read = 0
        self._schema_budget = StepBudget()

        self._state: _State = "start" if markers else "content start"
        self._quotations = QuotationTracker()
        self._open_call: _OpenCall | None = None
        self._num_calls = 0
        self._has_reasoning = continues_reasoning
        self._content_start = None if markers else 0
        self._awaits_reasoning_end = starts_in_reasoning
        self._content_has_reasoning_begin = False
        self._calls_in_reasoning: set[tuple[str, str]] = set()

        self.content_spans: list[range] = []
        """Where in the output the content so far stands. No span touches the next."""

        self._parts: list[OutputPart] = []
        """What is parsed, but not returned yet."""

    @property
    def is_reasoning(self) -> bool:
        """Whether the output so far ends in reasoning, and not within a call there."""
        return self._awaits_reasoning_end and not self.is_in_content and not self._open_call

    @property
    def is_in_content(self) -> bool:
        return self._state in ("content start", "content", "after call")

    @property
    def num_chars_before_content(self) -> int:
        """How much of the output is known to be reasoning, or the markers and space around it."""
        return self._offset if self._content_start is None else self._content_start

    @property
    def has_reached_content(self) -> bool:
        return self._content_start is not None

    @property
    def num_decided_chars(self) -> int:
        """How much of the output is known either to be content or not to be."""
        return self._offset - (len(self._open_call.space) if self._open_call else 0)

    def add(self, text: str) -> ParsedOutput:
        """Take more output, and return what is now certain."""
        self._output.seek(self._length)
        self._length += self._output.write(text)
        return self._parse()

    def finish(self, text: str = "", *, cut: bool = False) -> ParsedOutput:
        """Take the last of the output, and return all that is left.

        If the output was `cut` short, a partial call after complete ones is dropped. Clients would
        take it for content.
        """
        self._ending = "cut" if cut else "end of turn"
        if cut and self._tools:
            # The output may have been cut within a character of a marker.
            text = text.removesuffix("\N{REPLACEMENT CHARACTER}")
        return self.add(text)

    @property
    def _drops_partial_call(self) -> bool:
        return self._ending == "cut" and self._num_calls > 0

    def _parse(self) -> ParsedOutput:
        has_advanced = True
        while has_advanced and self._offset < self._length:
            if self._open_call:
                has_advanced = self._advance_in_call(self._open_call)
            elif self._markers and self._state in ("start", "after reasoning"):
                has_advanced = self._advance_in_header(self._markers)
            else:
                has_advanced = self._advance_in_text()
            if self._content_start is None and self.is_in_content:
                self._content_start = self._offset
        parsed = ParsedOutput(self._parts)
        self._parts = []
        return parsed

    def _read(self, start: int, length: int = _WINDOW) -> tuple[str, bool]:
        """Return a part of the output, and whether nothing will ever follow it."""
        self._output.seek(start)
        return self._output.read(length), bool(self._ending) and start + length >= self._length

    def _advance_in_header(self, markers: ReasoningMarkers) -> bool:
        """Find out whether reasoning or content comes next. Return False to wait for output."""
        window, is_last = self._read(self._offset)
        num_spaces = len(window[:MAX_SPACE]) - len(window[:MAX_SPACE].lstrip())
        if num_spaces and self._state == "after reasoning":
            self._offset += num_spaces
            return True
        text = window[num_spaces:]
        transitions: list[tuple[str, _State]] = [
            (markers.begin, "reasoning"),
            (markers.content_begin_after_reasoning, "content start"),
            (markers.content_begin, "content start"),
            (markers.end, "after reasoning"),  # Some models skip their reasoning this way.
            (markers.begin_tag, "reasoning"),
        ]
        for marker, state in transitions:
            if marker and text.startswith(marker):
                self._offset += num_spaces + len(marker)
                self._state = state
                self._awaits_reasoning_end = state == "reasoning"
                return True
            if marker.startswith(text) and not is_last:
                return False
        self._state = "reasoning" if self._awaits_reasoning_end else "content start"
        return True

    def _advance_in_text(self) -> bool:
        """Consume text, and the marker after it. Return False to wait for output."""
        if self._state not in self._searches:
            pattern = _build_marker_pattern(
                self._tool_format, self._markers, self._state, has_tools=bool(self._tools)
            )
            self._searches[self._state] = _get_search(pattern)
        window, is_last = self._read(self._offset)
        search = self._searches[self._state]
        match, length = search.find(window, is_last=is_last and not self._drops_partial_call)
        # Line breaks before a marker belong to it, and so does any white space after reasoning.
        stripped = window[:length].rstrip(None if self._state == "reasoning" else "\n")
        text_length = max(len(stripped), length - MAX_SPACE)
        if is_last and not match and self.is_in_content and not self._num_calls:
            text_length = length
        self._offset += text_length
        self._emit_text(window[:text_length])
        if match is None:
            return text_length > 0
        self._offset += length - text_length
        self._handle_marker(match, space=window[text_length:length])
        return True

    def _handle_marker(self, match: regex.Match[str], space: str) -> None:
        """Act on the marker at the offset. The `space` before it has not been emitted."""
        groups = match.groupdict()
        kind = next(kind for kind in _MARKER_KINDS if groups.get(kind))
        self._quotations.add(space)
        if kind in ("opening", "generic_opening") and not self._quotations.is_in_code:
            reader = get_call_reader(self._tool_format if kind == "opening" else GENERIC_FORMAT)
            boundary = reader.boundary
            if self._markers and self._state == "reasoning":
                # What follows the call tells whether it is only mentioned.
                boundary = any_of([*reader.openings, regex.escape(self._markers.end)])
            search_from = self._offset + len(match[0])
            self._open_call = _OpenCall(match, reader, space, _get_search(boundary), search_from)
            return
        self._offset += len(match[0])
        if self._markers and self._markers.end in match[0] and self._awaits_reasoning_end:
            self._awaits_reasoning_end = False
            self._quotations = QuotationTracker()
            if match[0].strip() == self._markers.end.strip() and self._state != "content":
                self._state = "after reasoning"
        elif kind == "reasoning_end":
            # A stray one is dropped.
            if self._quotations.is_in_sentence_or_code or self._content_has_reasoning_begin:
                self._emit_text(space + match[0])
        elif kind == "reasoning_begin" and self._reopens_reasoning(match[0]):
            self._awaits_reasoning_end = True
            self._state = "reasoning"
        elif kind != "markup":
            self._content_has_reasoning_begin |= kind == "reasoning_begin"
            self._emit_text(space + match[0])
        elif self._state == "content start":
            self._state = "content"

    def _reopens_reasoning(self, marker: str) -> bool:
        # `<think>` may be XML in the answer, but a tag with a bar is a special token.
        return "|" in marker and not self._quotations.is_in_sentence_or_code

    def _advance_in_call(self, call: _OpenCall) -> bool:
        """Try to read the call up to where it may end next. Return False to wait for output."""
        window, is_last = self._read(call.search_from)
        match, length = call.boundaries.find(window, is_last=is_last)
        call.search_from += length
        if match is None and not is_last:
            return length > 0
        end = call.search_from
        if match:
            call.search_from += len(match[0])
            if match.groupdict().get("call_end"):
                end = call.search_from
        text, _ = self._read(self._offset, end - self._offset)
        self._num_call_chars_read += len(text)
        if self._num_call_chars_read > MAX_READS * end:
            # What follows may still belong to an argument, so no further call can be trusted.
            self._tools = {}
            self._searches.clear()
            self._reject_call(call, text)
            return True
        boundary = self._ending if self._ending and not match else "marker"
        try:
            calls, length = call.reader.read(
                text, call.opening, partial(self._get_context, boundary)
            )
        except (RecursionError, ValueError) as error:
            if not match and self._drops_partial_call:
                self._offset = end
            elif not (match and isinstance(error, UnterminatedArgument)):
                self._reject_call(call, text)
            return True
        if self._is_meant(call, calls, following=text[length:]):
            self._accept_calls(calls, length)
        else:
            self._reject_call(call, text[:length])
        return True

    def _get_context(self, boundary: Boundary, name: str) -> CallContext:
        return CallContext(self._tools.get(name, UNKNOWN_TOOL), boundary, self._schema_budget)

    def _is_meant(self, call: _OpenCall, calls: Sequence[ToolCall], following: str) -> bool:
        """Whether the model wants well-formed `calls` to be run."""
        if self._state == "reasoning" and call.reader.continues_sentence(following):
            return False
        opening = call.opening[0]
        is_marked = self._state == "after call" or "<" in opening or TAG.search(opening)
        lacks_id = "{id}" in self._tool_format.opening and not calls[0].id
        if is_marked and not lacks_id:
            return True
        # Only the name tells a call from an answer in JSON, or shows that the id has run into it.
        return all(parsed.name in self._tools for parsed in calls)

    def _reject_call(self, call: _OpenCall, text: str) -> None:
        """Consume `text`, which began like a call, as text."""
        if self._markers and self._state == "reasoning":
            text, _, _ = text.partition(self._markers.end)
        text = text.rstrip() or call.opening[0]
        self._open_call = None
        self._offset += len(text)
        self._emit_text(call.space + text)

    def _accept_calls(self, calls: Sequence[ToolCall], length: int) -> None:
        self._open_call = None
        self._offset += length
        self._state = "after call"
        self._quotations = QuotationTracker()
        for call in calls:
            if self._awaits_reasoning_end:
                self._calls_in_reasoning.add((call.name, call.arguments))
            elif (call.name, call.arguments) in self._calls_in_reasoning:
                continue  # The model has drafted this call in its reasoning, and means it once.
            call_id = call.id or secrets.token_hex(_ID_CHARACTERS)[:_ID_CHARACTERS]
            numbered = CallDelta(self._num_calls, call.arguments, call_id, call.name)
            self._parts.append(OutputPart(self._offset, call=numbered))
            self._num_calls += 1

    def _emit_text(self, text: str) -> None:
        """Pass on `text`, which ends at the offset."""
        self._quotations.add(text)
        if self._state == "reasoning":
            text = text if self._has_reasoning else text.lstrip()
            if text:
                self._has_reasoning = True
                self._parts.append(OutputPart(self._offset, reasoning=text))
        elif text:
            self._state = "content"
            self._parts.append(OutputPart(self._offset, content=text))
            start = self._offset - len(text)
            if self.content_spans and self.content_spans[-1].stop == start:
                start = self.content_spans.pop().start
            self.content_spans.append(range(start, self._offset))
