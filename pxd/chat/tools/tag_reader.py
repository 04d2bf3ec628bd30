"""Parses tool call arguments in XML-like tags, such as `<parameter=query>cats</parameter>`."""

from typing import Any

import regex

from pxd.chat.tools.argument_types import (
    Elements,
    Schema,
    coerce_arguments,
    coerce_nested_arguments,
)
from pxd.chat.tools.marker_patterns import (
    SPACE,
    any_of,
    closing_marker_to_regex,
    marker_to_regex,
    trailing_space_to_regex,
)
from pxd.chat.tools.python_calls import UnterminatedArgument
from pxd.chat.tools.tool_formats import (
    ArgumentTags,
)


class TagReader:
    """Reads arguments whose values are plain text between tags.

    In the example above, `tags.begin` is "<parameter={key}>" and `tags.end` is "</parameter>".
    `call_end`, such as "</function>", follows the last argument. Some formats also nest tags, as
    in `<ids><item>1</item></ids>`; their `tags.item_key` ("item") is the tag of an array's items.
    """

    def __init__(self, tags: ArgumentTags, call_end: str) -> None:
        self._tags = tags
        self._has_nested_tags = bool(tags.item_key)
        begin = marker_to_regex(tags.begin)
        next_begin = rf"{SPACE}(?:{marker_to_regex(tags.separator)})?+{SPACE}{begin}"
        last = SPACE + (closing_marker_to_regex(call_end) if call_end else r"\Z")
        self._opening_tag = regex.compile(
            rf"{next_begin}(?:{trailing_space_to_regex(tags.begin)})?"
        )
        self._end_of_arguments = regex.compile(last)
        gap = regex.escape(tags.end.removesuffix(tags.end.lstrip()))  # white space before the tag
        # The closing tag's key gets a group of its own, to be compared with the opening tag's.
        # If only white space ends a value, that serves as the closing tag.
        end = marker_to_regex(tags.end).replace("?P<key>", "?P<closed>") or gap
        self._parent_closing_tag = regex.compile(SPACE + end)
        # A value may contain its own closing tag, so what follows decides: the next argument, the
        # end of the call, or the closing tag of a parent.
        parent_end = marker_to_regex(tags.end) if self._has_nested_tags else ""
        followers = any_of([next_begin, last, parent_end])
        ends = [rf"(?:{gap})?{end}(?={followers})"]
        if tags.begin.endswith("\n") and call_end:
            # Qwen3-Coder sometimes forgets to close a value.
            ends += [rf"\n(?={begin}\n)", rf"\n?(?={marker_to_regex(call_end)})"]
        self._value_closing_tag = regex.compile(any_of(ends))

    def read(self, text: str, start: int, schema: Schema) -> tuple[dict[str, Any], int]:
        """Return the arguments from `start` on, and where they end."""
        declared_types: Schema = {}
        elements, end = self._read_elements(text, start, declared_types)
        if not self._end_of_arguments.match(text, end):
            raise ValueError("not a call")
        if self._has_nested_tags:
            return coerce_nested_arguments(elements, schema, self._tags.item_key), end
        texts = {key: value for key, value in elements if isinstance(value, str)}
        if declared_types:
            schema = {"properties": declared_types}  # The types in the tags override the tool's.
        return coerce_arguments(texts, schema), end

    def _read_elements(
        self, text: str, position: int, declared_types: Schema
    ) -> tuple[Elements, int]:
        """Read a run of elements. The types that their tags state are added to `declared_types`."""
        elements: Elements = []
        while begin := self._opening_tag.match(text, position):
            key = begin["key"].strip().replace("&quot;", '"').replace("&amp;", "&")
            if type_name := begin.groupdict().get("type"):
                is_string = ("string", type_name) in self._tags.type_names
                declared_types[key] = {"type": "string"} if is_string else {}
            value, position = self._read_value(text, begin)
            elements.append((key, value))
        return elements, position

    def _read_value(self, text: str, begin: regex.Match[str]) -> tuple[str | Elements, int]:
        """Return the text or the children after the tag `begin`, and where the element ends."""
        start = begin.end()
        if self._has_nested_tags and self._opening_tag.match(text, start):
            children, position = self._read_elements(text, start, {})
            if end := self._parent_closing_tag.match(text, position):
                return children, end.end()
            raise ValueError("an element is not closed")
        is_cdata = self._tags.has_cdata and text.startswith("<![CDATA[", start)
        for end in self._value_closing_tag.finditer(text, start):
            if end.groupdict().get("closed") not in (None, begin["key"]):  # another key's tag
                continue
            if not is_cdata:
                return text[start : end.start()], end.end()
            if text.endswith("]]>", start, end.start()):
                return text[start + len("<![CDATA[") : end.start() - len("]]>")], end.end()
        raise UnterminatedArgument
