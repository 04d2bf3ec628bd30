"""Parses arguments whose closing tags repeat their keys, such as `<query>cats</query>`."""

from typing import Any

import regex

from pxd.chat.tools.argument_types import (
    Elements,
    coerce_arguments,
    coerce_nested_arguments,
)
from pxd.chat.tools.call_context import CallContext
from pxd.chat.tools.marker_patterns import SPACE, any_of, marker_to_regex, trailing_space_to_regex
from pxd.chat.tools.python_calls import UnterminatedArgument
from pxd.chat.tools.tool_formats import ArgumentTags


class ElementReader:
    """Reads well-formed elements, and repairs nothing.

    Some formats nest them, as in `<ids><item>1</item></ids>`, where "item" is `tags.item_key`.
    """

    def __init__(self, tags: ArgumentTags, call_end: str) -> None:
        self._tags = tags
        begin = (
            f"{SPACE}(?:{marker_to_regex(tags.separator)})?+{SPACE}{marker_to_regex(tags.begin)}"
        )
        last = SPACE + (marker_to_regex(call_end) or r"\Z")
        self._opening_tag = regex.compile(f"{begin}(?:{trailing_space_to_regex(tags.begin)})?")
        self._call_end = regex.compile(last)
        gap = regex.escape(tags.end.removesuffix(tags.end.lstrip()))  # white space before the tag
        # If only white space ends a value, that serves as the closing tag.
        end = marker_to_regex(tags.end).replace("?P<key>", "?P<closed>") or gap
        self._further_end = regex.compile(end + last)
        self._parent_closing_tag = regex.compile(SPACE + end)
        # A value may contain its own closing tag, so what follows decides: the next argument, the
        # end of the call, or the closing tag of a parent.
        followers = any_of([begin, last, marker_to_regex(tags.end) if tags.item_key else ""])
        self._value_closing_tag = regex.compile(f"(?:{gap})?{end}(?={followers})")
        # What sets the format's tags apart from those of XML, if anything.
        self._namespace = tags.begin.partition("{key}")[0].strip().removesuffix("<")

    def read(self, text: str, start: int, context: CallContext) -> tuple[Any, int]:
        """Return the arguments from `start` on, and where the call ends. Raises `ValueError`."""
        elements, position = self._read_elements(text, start)
        end = self._call_end.match(text, position)
        if end is None:
            raise ValueError("not a call")
        if self._further_end.search(text, end.end()):
            raise ValueError("arguments follow the end of the call")
        schema = context.tool.schema
        if item_key := self._tags.item_key:
            return coerce_nested_arguments(elements, schema, item_key, context.budget), end.end()
        texts = {key: value for key, value in elements if isinstance(value, str)}
        return coerce_arguments(texts, schema, context.budget), end.end()

    def _read_elements(self, text: str, position: int) -> tuple[Elements, int]:
        elements: Elements = []
        while begin := self._opening_tag.match(text, position):
            value, position = self._read_value(text, begin.end(), begin["key"])
            elements.append((begin["key"].strip(), value))
        keys = [key for key, _ in elements if key != self._tags.item_key]
        if len(set(keys)) < len(keys):
            raise ValueError("an argument is repeated")
        return elements, position

    def _read_value(self, text: str, start: int, key: str) -> tuple[str | Elements, int]:
        """Return the text or the children of the element `key`, and where it ends."""
        if self._tags.item_key and self._opening_tag.match(text, start):
            children, position = self._read_elements(text, start)
            end = self._parent_closing_tag.match(text, position)
            if end is None or end.groupdict().get("closed", key) != key:
                raise ValueError("an element is not closed")
            return children, end.end()
        for end in self._value_closing_tag.finditer(text, start):
            if end.groupdict().get("closed", key) == key:
                value = text[start : end.start()]
                self._check_value(value, key)
                return value, end.end()
        raise UnterminatedArgument

    def _check_value(self, value: str, key: str) -> None:
        """Raise `ValueError` if a value may have swallowed a damaged or doubled tag."""
        begin = self._tags.begin.replace("{key}", key).strip()
        end = self._tags.end.replace("{key}", key).strip()
        is_opened_again = begin in value or value.lstrip().startswith(
            begin.removeprefix(self._namespace)
        )
        if is_opened_again or (end and value.rstrip().endswith(end)):
            raise ValueError("a tag is doubled")
        rest = value if key == self._tags.item_key else value.replace(end, "")
        if self._namespace and self._namespace in rest:
            raise ValueError("a tag is damaged")
