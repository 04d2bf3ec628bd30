"""Parses tool calls and values in Python's notation.

`ast` cannot do it: tools and arguments have names such as `find-text` and `from`, and models mix in
JSON's `true` and raw line breaks. Values are those of `ast.literal_eval`, with lists for tuples and
sets.
"""

import codecs
from collections.abc import Callable
from typing import Any

import regex


class UnterminatedArgument(ValueError):
    """The text ends within an argument, so an end marker there is part of that argument."""


# White space and comments. `++` and `*+` never backtrack, which keeps the time linear.
_SPACE = r"(?:\s++|#[^\n]*+)*+"
_NEXT = regex.compile(rf"{_SPACE}(.?)")
_NAME = regex.compile(rf"{_SPACE}(\w[\w.:/-]*+)\s*+\(")
_KEY = regex.compile(rf"{_SPACE}([\w$@.\[\]-]++)\s*+=")
_WORD = regex.compile(rf"{_SPACE}([\w.+-]++)")
_QUOTE = regex.compile(rf"""{_SPACE}([rRuU]?)('''|\"\"\"|'|")""")
# For each kind of quote: a string's content, and then its closing quote.
_STRINGS = {
    quote: regex.compile(rf"((?:[^\\{quote[0]}]++|\\.|(?!{quote}).)*+){quote}", regex.DOTALL)
    for quote in ("'''", '"""', "'", '"')
}
# The escapes that Python knows. Any other backslash stays as it is.
_ESCAPE = regex.compile(
    r"""\\(?:[\n\\'"abfnrtv]|[0-3]?[0-7]{1,2}|x\p{AHex}{2}|u\p{AHex}{4}|U\p{AHex}{8}"""
    r"|N\{[A-Za-z0-9 -]++\})"
)
_CONSTANTS = {"true": True, "false": False, "none": None, "null": None}


class PythonReader:
    """Reads `text` from `position` on. All methods raise `ValueError` or `RecursionError`."""

    def __init__(self, text: str, position: int = 0) -> None:
        self._text = text
        self.position = position

    def read_calls(self) -> list[tuple[str, dict[str, Any]]]:
        """Read `name(key=value)`, or several of them in a list or one after the other."""
        if self._accept("["):
            return self._read_items("]", self._read_call)
        calls = [self._read_call()]
        while self._accept(",;") or _NAME.match(self._text, self.position):
            calls.append(self._read_call())
        return calls

    def read_value(self) -> Any:
        """Read a literal."""
        if self._accept("["):
            return self._read_items("]", self.read_value)
        if self._accept("("):
            return self._read_tuple()
        if self._accept("{"):
            return self._read_dict_or_set()
        if _QUOTE.match(self._text, self.position):
            return self._read_string()
        word = self._expect(_WORD).lower()
        if word in _CONSTANTS:
            return _CONSTANTS[word]
        try:
            return int(word, 0)  # Base 0 also takes 0x, 0o and 0b.
        except ValueError:
            return float(word)

    def _read_call(self) -> tuple[str, dict[str, Any]]:
        name = self._expect(_NAME)
        return name, dict(self._read_items(")", self._read_keyword_argument))

    def _read_keyword_argument(self) -> tuple[str, Any]:
        key = self._expect(_KEY)
        return key, self.read_value()

    def _read_tuple(self) -> Any:
        if self._accept(")"):
            return []
        first = self.read_value()
        if self._accept(")"):
            return first  # only parentheses, and not a tuple
        if not self._accept(","):
            raise ValueError("a comma is missing")
        return [first, *self._read_items(")", self.read_value)]

    def _read_dict_or_set(self) -> Any:
        entries = self._read_items("}", self._read_entry)
        if entries and all(len(entry) == 1 for entry in entries):
            return [value for [value] in entries]  # a set
        if any(isinstance(key, list | dict) for key, *_ in entries):
            raise ValueError("not a key")
        return dict(entries)

    def _read_entry(self) -> list[Any]:
        """Read `[key, value]` of a dict, or `[item]` of a set."""
        key = self.read_value()
        return [key, self.read_value()] if self._accept(":") else [key]

    def _read_string(self) -> str:
        """Read a string. Adjacent literals are joined, as in Python."""
        parts = []
        while opened := _QUOTE.match(self._text, self.position):
            prefix, quote = opened.groups()
            match = _STRINGS[quote].match(self._text, opened.end())
            if match is None:
                raise UnterminatedArgument
            self.position = match.end()
            is_raw = prefix in ("r", "R")
            parts.append(match[1] if is_raw else _ESCAPE.sub(_unescape, match[1]))
        # Templates that print values as JSON teach models to write surrogate pairs.
        # The round trip through UTF-16 joins each pair into one character.
        return "".join(parts).encode("utf-16", "surrogatepass").decode("utf-16")

    def _read_items[T](self, end: str, read: Callable[[], T]) -> list[T]:
        """Read comma-separated items, through the closing bracket `end`."""
        items = []
        while not self._accept(end):
            items.append(read())
            if self._accept(end):
                break
            if not self._accept(","):
                raise ValueError("a comma is missing")
        return items

    def _accept(self, characters: str) -> bool:
        """Consume the next character if it is among `characters`, and return whether it was."""
        match = _NEXT.match(self._text, self.position)
        if not match or not match[1] or match[1] not in characters:
            return False
        self.position = match.end()
        return True

    def _expect(self, pattern: regex.Pattern[str]) -> str:
        match = pattern.match(self._text, self.position)
        if match is None:
            raise ValueError("not Python")
        self.position = match.end()
        return str(match[1])


def _unescape(match: regex.Match[str]) -> str:
    return codecs.decode(match[0], "unicode_escape")
