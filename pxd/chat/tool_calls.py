"""Finds a model's tool calls in its output while the text streams in."""

import secrets
from collections.abc import Sequence
from typing import Any

import msgspec
import regex

from pxd.chat.conversation import Tool
from pxd.chat.python_calls import Unfinished
from pxd.chat.tool_formats import FORMATS, NEVER, PLAIN

MAX_CALL_LENGTH = 1 << 20
MAX_EOS_TOKENS = 64
"""A longer call is text, and so is one with more end markers in its arguments."""

_MAX_MARKER_LENGTH = 256
_MARKER = regex.compile(r"[<\[]| (?=t|$)|(?<=\n)t")
"""How every marker begins."""
_ID_CHARACTERS = 9
"""Mistral's templates refuse ids of any other length."""


class CallDelta(msgspec.Struct, frozen=True):
    """A piece of the tool call number `index`. The first piece has `id` and `name`."""

    index: int
    arguments: str
    id: str = ""
    name: str = ""


def format_of(tokenizer: Any) -> str:
    """The key in `FORMATS` of the format that a transformers tokenizer's model writes."""
    template, vocabulary = str(tokenizer.chat_template or ""), tokenizer.get_vocab()
    keys = [key for key in FORMATS if key in template]
    return next(iter(keys or [key for key in FORMATS if key in vocabulary]), PLAIN)


class ToolCallParser:
    """Splits a model's content into (text, calls); returned text is final.

    Each call comes whole. One that is broken or cut stays text. Calls of tools that were not
    offered count, as in vLLM: an agent then tells its model, while text would end its work.
    """

    def __init__(self, format: str, tools: Sequence[Tool]) -> None:
        """`format` is a key of `FORMATS`; the plain one is always understood, too. Without `tools`,
        calls stay text."""
        self._own = self._format = FORMATS.get(format, FORMATS[PLAIN])
        self._schemas = {tool.name: tool.parameters for tool in tools}
        self._calls_begin(self._own.begin, FORMATS[PLAIN].begin) if tools else self._calls_begin()
        self._bare = bool(tools) and self._own.bare
        self._held = ""
        self._calling = self._cut = False
        self._searched = self._ends = self._calls = 0

    def _calls_begin(self, own: str = NEVER, plain: str = NEVER) -> None:
        self._begin = regex.compile(f"(?P<own>{own})|(?P<plain>{plain})|{self._own.drop}")

    def add(self, text: str) -> tuple[str, tuple[CallDelta, ...]]:
        self._held += text
        return self._divide(final=False)

    def finish(self, *, cut: bool = False) -> tuple[str, tuple[CallDelta, ...]]:
        """Return what was held back; the text has ended, or was `cut`.

        Clients would take what was cut off behind complete calls for content.
        """
        self._cut = cut
        content, calls = self._divide(final=True)
        return content if content.strip() or not self._calls else "", calls

    def _divide(self, *, final: bool) -> tuple[str, tuple[CallDelta, ...]]:
        content, calls = "", list[CallDelta]()
        while True:
            if not self._calling:
                content += self._take_text(final=final)
            if not self._calling:
                return content, tuple(calls)
            found = regex.compile(self._format.end).search(self._held, self._searched)
            too_long = len(self._held) > MAX_CALL_LENGTH or self._ends == MAX_EOS_TOKENS
            if found is None and not final and not too_long:
                self._searched = max(self._searched, len(self._held) - _MAX_MARKER_LENGTH)
                return content, tuple(calls)
            end = found.end() if found else len(self._held)
            read, rest, unfinished = self._read(self._held[:end])
            if found and unfinished and not too_long:
                self._searched, self._ends = end, self._ends + 1
                continue
            if too_long:
                # What follows may still belong to an argument.
                self._calls_begin()
            calls += read
            self._calls += len(read)
            content += "" if found is None and self._cut and self._calls else rest
            self._held = self._held[end:]
            self._calling, self._searched, self._ends = False, 0, 0

    def _take_text(self, *, final: bool) -> str:
        """Take what comes before a call, without what may belong to one."""
        if self._bare and not final and not self._held.strip():
            return ""
        if self._bare and (begun := self._held.lstrip()):
            self._bare = False
            self._calling = begun[0] in "[{"
            if self._calling:
                self._format = self._own
                return ""
        content = ""
        while found := self._begin.search(self._held):
            before = self._held[: found.start()].rstrip("\n")
            content += before
            if found.lastgroup is not None:
                self._format = FORMATS[PLAIN] if found["plain"] else self._own
                self._calling, self._held = True, self._held[len(before) :]
                return content
            self._held = self._held[found.end() :]
        everything = final and not (self._cut and self._calls)
        certain = self._held if everything else self._held[: self._first_open()].rstrip("\n")
        self._held = self._held[len(certain) :]
        return content + certain

    def _first_open(self) -> int:
        """Where the first possible beginning of an unfinished marker is."""
        # A search for partial matches everywhere would take a hundred times as long.
        for found in _MARKER.finditer(self._held, max(0, len(self._held) - _MAX_MARKER_LENGTH)):
            if self._begin.match(self._held, found.start(), partial=True):
                return int(found.start())
        return len(self._held)

    def _read(self, text: str) -> tuple[list[CallDelta], str, bool]:
        """Return the calls, the text after them, and whether that ends within an argument."""
        calls, end, unfinished = list[CallDelta](), 0, False
        try:
            for call, offset in self._format.read(text, self._schemas):
                end = offset
                id = call.id or secrets.token_hex(_ID_CHARACTERS)[:_ID_CHARACTERS]
                index = self._calls + len(calls)
                calls.append(CallDelta(index, call.arguments, id, call.name))
        except (RecursionError, ValueError) as error:
            unfinished = isinstance(error, Unfinished)
        rest = text[end:]
        markers = rf"(?:{self._format.begin})?\s*+(?:{self._format.end})?"
        return calls, "" if regex.fullmatch(markers, rest.strip()) else rest, unfinished
