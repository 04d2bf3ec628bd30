"""Parses tool calls and values in Python's notation.

`ast` cannot do it: tools and arguments have names such as `find-text` and `from`, and models mix in
JSON's `true` and raw line breaks. Values are those of `ast.literal_eval`, with lists for tuples and
sets.
"""

import codecs
from collections.abc import Callable
from typing import Any, TypeVar

import regex

T = TypeVar("T")


class Unfinished(ValueError):
    """The text ends within an argument, so an end marker there is part of that argument."""


_SPACE = r"(?:\s++|#[^\n]*+)*+"
_NEXT = regex.compile(rf"{_SPACE}(.?)")
_NAME = regex.compile(rf"{_SPACE}(\w[\w.:/-]*+)\s*+\(")
_KEY = regex.compile(rf"{_SPACE}([\w$@.\[\]-]++)\s*+=")
_WORD = regex.compile(rf"{_SPACE}([\w.+-]++)")
_QUOTE = regex.compile(rf"""{_SPACE}([rRuU]?)('''|\"\"\"|'|")""")
_STRINGS = {
    quote: regex.compile(rf"((?:[^\\{quote[0]}]++|\\.|(?!{quote}).)*+){quote}", regex.DOTALL)
    for quote in ("'''", '"""', "'", '"')
}
_ESCAPE = regex.compile(
    r"""\\(?:[\n\\'"abfnrtv]|[0-3]?[0-7]{1,2}|x\p{AHex}{2}|u\p{AHex}{4}|U\p{AHex}{8}"""
    r"|N\{[A-Za-z0-9 -]++\})"
)
_CONSTANTS = {"true": True, "false": False, "none": None, "null": None}


class PythonReader:
    """Reads `text` from `position` on. All methods raise `ValueError` or `RecursionError`."""

    def __init__(self, text: str, position: int = 0) -> None:
        self._text, self.position = text, position

    def calls(self) -> list[tuple[str, dict[str, Any]]]:
        """Read `name(key=value)`, or several of them in a list or one after the other."""
        if self._skip("["):
            return self._until("]", self._call)
        calls = [self._call()]
        while self._skip(",;") or _NAME.match(self._text, self.position):
            calls.append(self._call())
        return calls

    def value(self) -> Any:
        """Read a literal."""
        if self._skip("["):
            return self._until("]", self.value)
        if self._skip("("):
            return self._tuple()
        if self._skip("{"):
            entries = self._until("}", self._entry)
            if entries and all(len(entry) == 1 for entry in entries):
                return [value for [value] in entries]
            if any(isinstance(key, list | dict) for key, *_ in entries):
                raise ValueError("not a key")
            return dict(entries)
        if _QUOTE.match(self._text, self.position):
            return self._string()
        word = self._expect(_WORD).lower()
        if word in _CONSTANTS:
            return _CONSTANTS[word]
        try:
            return int(word, 0)
        except ValueError:
            return float(word)

    def _call(self) -> tuple[str, dict[str, Any]]:
        name = self._expect(_NAME)
        return name, dict(self._until(")", lambda: (self._expect(_KEY), self.value())))

    def _tuple(self) -> Any:
        if self._skip(")"):
            return []
        first = self.value()
        if self._skip(")"):
            return first
        if not self._skip(","):
            raise ValueError("a comma is missing")
        return [first, *self._until(")", self.value)]

    def _entry(self) -> list[Any]:
        key = self.value()
        return [key, self.value()] if self._skip(":") else [key]

    def _string(self) -> str:
        parts = []
        while opened := _QUOTE.match(self._text, self.position):
            found = _STRINGS[opened[2]].match(self._text, opened.end())
            if found is None:
                raise Unfinished
            self.position = found.end()
            raw = opened[1] in ("r", "R")
            parts.append(found[1] if raw else _ESCAPE.sub(_unescape, found[1]))
        # Templates that print values as JSON teach models to write surrogate pairs.
        return "".join(parts).encode("utf-16", "surrogatepass").decode("utf-16")

    def _until(self, end: str, read: Callable[[], T]) -> list[T]:
        items = []
        while not self._skip(end):
            items.append(read())
            if self._skip(end):
                break
            if not self._skip(","):
                raise ValueError("a comma is missing")
        return items

    def _skip(self, characters: str) -> bool:
        """Pass the next character if it is one of these."""
        found = _NEXT.match(self._text, self.position)
        if not found or not found[1] or found[1] not in characters:
            return False
        self.position = found.end()
        return True

    def _expect(self, pattern: regex.Pattern[str]) -> str:
        found = pattern.match(self._text, self.position)
        if found is None:
            raise ValueError("not Python")
        self.position = found.end()
        return str(found[1])


def _unescape(found: regex.Match[str]) -> str:
    return codecs.decode(found[0], "unicode_escape")
