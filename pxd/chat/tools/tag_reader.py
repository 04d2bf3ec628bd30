"""Parses tool call arguments in XML-like tags, such as `<parameter=query>cats</parameter>`.

Values are not escaped, so a tag may be the model's markup, a slip, or part of a file that it
writes. The reader finds the call's last end, and splits what precedes it wherever a closing and an
opening tag meet as in the template. A slip is repaired if it has one reading, and otherwise there
is no call:

- At the end of a value or call, a tag may be missing, doubled or misspelt.
- Any other tag in a value is text, unless it could hide an argument that the call lacks. It then
  begins that argument if the tool requires it, and is ambiguous if not.
"""

from collections import Counter
from collections.abc import Iterator
from difflib import SequenceMatcher
from itertools import pairwise
from typing import Any

import regex

from pxd.chat.tools.argument_types import Schema, coerce_arguments
from pxd.chat.tools.call_context import Boundary, CallContext, Signature
from pxd.chat.tools.marker_patterns import (
    SPACE,
    any_of,
    closing_tags_to_regex,
    marker_to_regex,
    trailing_space_to_regex,
)
from pxd.chat.tools.python_calls import UnterminatedArgument
from pxd.chat.tools.tool_formats import TAG, ToolCallFormat, first_marker

_MIN_SIMILARITY = 0.8
"""How much of a closing tag a misspelt one must have, by `SequenceMatcher.ratio`."""
_MAX_TAG = 128  # characters
_CDATA = regex.compile(r"<!\[CDATA\[(.*)\]\]>", regex.DOTALL)
_WORD = regex.compile(r"[^\W_]{3,}")


class TagReader:
    """Reads the arguments of one format. All methods raise `ValueError` if there is no call."""

    def __init__(self, tool_format: ToolCallFormat) -> None:
        tags = tool_format.tags
        self._tags = tags
        self._closer = tags.end.strip()
        self._gap = tags.end.removesuffix(tags.end.lstrip())
        """The white space between a value and its closing tag."""
        before_key, _, after_key = tags.begin.strip().partition("{key}")
        # These are empty unless the marker consists of several tags.
        self._last_tag_of_opener = tuple(TAG.findall(after_key)[-1:])
        self._first_tag_of_closer = tuple(TAG.findall(self._closer)[:-1])
        self._words = set(_WORD.findall(self._closer.lower()))

        # "<parameter", with which the tags of an XML file may begin too.
        stem = marker_to_regex(regex.sub(r'(\s\w+)?="?$', "", before_key))
        key_end = regex.search(f"{TAG.pattern}|.$", after_key)
        misspelt = (
            rf"""{stem}(?: \w{{1,16}}=|[ =:])?["']?(?P<key>[\w.-]{{1,256}}+)["']?"""
            f"(?P<misspelt>{regex.escape(key_end[0]) if key_end else '(?!)'})"
        )
        exact = marker_to_regex(tags.begin)
        space = trailing_space_to_regex(tags.begin)
        if tags.begin.endswith("\n"):
            space = rf"[ \r]?{space}"
        opener = f"(?:{exact}|{misspelt})(?P<space>{space})?"
        closer = marker_to_regex(tags.end)
        self._first_opener = regex.compile(SPACE + opener)
        self._any_tag = regex.compile(f"(?P<closer>{closer})|{opener}")
        self._separator = regex.compile(f"{SPACE}(?:{marker_to_regex(tags.separator)})?{SPACE}")
        self._closers = regex.compile(closer)

        call_end = tool_format.call_end.strip() or tool_format.section_end.strip()
        end = marker_to_regex(call_end) or r"\Z"
        self._call_end = regex.compile(f"{end}(?:{SPACE}{end})?")
        self._empty_body = regex.compile(SPACE + (marker_to_regex(first_marker(call_end)) or end))
        self._exact_end = regex.compile(closer + SPACE + end)
        self._closing_tags = regex.compile(
            rf"(?:{SPACE}{closing_tags_to_regex(tool_format)}){{0,8}}+\s*+"
        )
        call_begin = marker_to_regex(tool_format.inner_opening or tool_format.opening)
        self._further_call = regex.compile(any_of([call_begin, exact]))
        quoted = [rf"{call_begin}{SPACE}{exact}.*?(?:{marker_to_regex(first_marker(call_end))}|\Z)"]
        if tags.has_cdata:
            quoted.append(rf"<!\[CDATA\[.*?(?:\]\]>(?={closer})|\Z)")
        self._quoted = regex.compile(any_of(quoted), regex.DOTALL)

    def read(self, text: str, start: int, context: CallContext) -> tuple[Any, int]:
        """Return the arguments from `start` on, and where the call ends."""
        if empty := self._empty_body.match(text, start):
            if self._closers.search(text, start):
                raise ValueError("arguments follow the end of the call")
            return {}, empty.end()
        text = text[start:]
        first = self._first_opener.match(text)
        if first is None:
            raise ValueError("not a call")
        # Blank out whole calls and CDATA within values, so that their tags count for nothing.
        masked = self._quoted.sub(lambda match: "\0" * len(match[0]), text)
        body_end, end = self._find_end(masked, context.boundary)
        openers = self._split(masked[:body_end], first, context.tool)
        ends = [opener.start() for opener in openers[1:]] + [body_end]
        texts = {}
        for opener, value_end in zip(openers, ends, strict=True):
            texts[_get_key(opener)] = self._read_value(text[opener.end() : value_end], opener)
        if len(texts) < len(openers):
            raise ValueError("an argument is repeated")
        # If no tag says that the call is complete, an optional argument may be lacking too.
        has_end = bool(masked[body_end:].strip())
        expected = context.tool.required if has_end else context.tool.types.keys()
        if not self._exact_end.search(masked) and not expected <= texts.keys():
            raise ValueError("the call is unfinished")
        self._check_nothing_is_swallowed(texts, context.tool)
        return self._convert(texts, openers, context), start + end

    def _find_end(self, text: str, boundary: Boundary) -> tuple[int, int]:
        """Return where the last argument ends, with its closing tag, and where the call ends."""
        last_closer = max((closer.end() for closer in self._closers.finditer(text)), default=0)
        call_ends = list(self._call_end.finditer(text, last_closer))
        first_end = self._exact_end.search(text)
        is_past_first_end = first_end and first_end.end() < last_closer
        if is_past_first_end and self._further_call.search(text, first_end.end(), last_closer):
            raise ValueError("either a value goes on, or a damaged call follows")
        if last_closer and self._closing_tags.fullmatch(text, last_closer):
            has_closing_tags = boundary == "marker" and text[last_closer:].strip()
            if call_ends or has_closing_tags or boundary == "end of turn":
                return last_closer, len(text)
        elif call_ends:
            end = call_ends[-1]
            if last_closer and not text[last_closer : end.start()].strip():
                return last_closer, end.end()  # Text follows the call.
            if boundary != "cut" and self._closing_tags.fullmatch(text, end.end()):
                return end.start(), len(text)  # The last value is not closed as it should be.
        raise UnterminatedArgument

    def _split(self, body: str, first: regex.Match[str], tool: Signature) -> list[regex.Match[str]]:
        """Return the opening tag of each argument."""
        tags = [first, *self._any_tag.finditer(body, first.end())]
        openers = [first]
        key_counts = Counter(_get_key(tag) for tag in tags if tag["key"])
        depth = 0  # of the elements that are open within the value
        has_closed_value = False
        for previous, tag in pairwise(tags):
            if tag["closer"]:
                is_in_place = body.endswith(self._gap, 0, tag.start()) or not openers[-1]["space"]
                has_closed_value = is_in_place and depth == 0
                depth = max(0, depth - 1)
                continue
            is_next = has_closed_value and self._separator.fullmatch(
                body, previous.end(), tag.start()
            )
            has_closed_value = False
            key = _get_key(tag)
            is_well_formed = not tag["misspelt"] and (tag["space"] or not self._gap or is_next)
            is_needed = key in tool.required and key_counts[key] == 1
            if (is_next and is_well_formed) or (is_needed and (is_next or is_well_formed)):
                openers.append(tag)
                depth = 0
            elif is_well_formed:
                depth += 1
        keys_in_values = key_counts.keys() - map(_get_key, openers)
        if any(key in tool.types or not tool.types for key in keys_in_values):
            raise ValueError("a tag may be an argument or text")
        return openers

    def _read_value(self, text: str, opener: regex.Match[str]) -> str:
        """Return the value in `text`, which is all between its `opener` and what comes next."""
        closed = text.rstrip().removesuffix(self._tags.separator.strip()).rstrip()
        if closed.endswith(self._closer):
            value = self._drop_doubled_closer(closed.removesuffix(self._closer))
        else:
            value = self._close_value(text)
        is_doubled = value.lstrip().startswith((opener[0].strip(), *self._last_tag_of_opener))
        if is_doubled or (opener["space"] is None and value.startswith(">")):
            raise ValueError("an opening tag is doubled")
        lacks_clear_start = opener["misspelt"] and not opener["space"]
        if lacks_clear_start and (value[:1].isspace() or self._has_markup(value[:_MAX_TAG])):
            raise ValueError("a part of the opening tag may be in the value")
        if self._tags.has_cdata and (cdata := _CDATA.fullmatch(value)):
            return str(cdata[1])
        if self._tags.has_cdata and any(part in value for part in ("CDATA[", "]]>", self._closer)):
            raise ValueError("CDATA is damaged or missing")
        return value

    def _drop_doubled_closer(self, text: str) -> str:
        """Return the value in `text`, which a closing tag has followed."""
        value = text.removesuffix(self._gap)
        if value.rstrip().endswith(self._first_tag_of_closer):
            raise ValueError("a part of a closing tag may be doubled")
        for closer in self._find_stray_closers(value):
            follows_space = value.endswith(" ", 0, closer.start())
            if follows_space or not self._closing_tags.fullmatch(value, closer.end()):
                continue
            # Only a line of its own tells such a tag from the end of a value.
            if not self._gap or value[closer.end() :].strip():
                raise ValueError("a closing tag may be doubled")
            if closer.start() > 0 and closer.end() == len(value):
                return value[: closer.start()].removesuffix(self._gap)
        return value

    def _close_value(self, text: str) -> str:
        """Return the value in `text`, whose closing tag is misspelt or missing."""
        value, begin, rest = text.rstrip().rpartition(self._gap + self._closer[0])
        tag = self._closer[0] + rest
        is_tag = begin and len(tag) < _MAX_TAG and not regex.search(r">.|\n", tag)
        if is_tag and SequenceMatcher(None, tag, self._closer).ratio() >= _MIN_SIMILARITY:
            last_line = value.rpartition("\n")[2]
            is_unclear = self._closer in last_line if self._gap else self._has_markup(last_line)
            closes_element = tag.replace("/", "").removesuffix(">") in value
            if not is_unclear and not closes_element:
                return value
        value = text.removesuffix("\n") if self._tags.begin.startswith("\n") else text
        # Without a tag, nothing says where a longer text ends, or with which white space.
        if not value or "\n" in value or value != value.strip() or self._has_markup(value):
            raise UnterminatedArgument
        return value

    def _has_markup(self, text: str) -> bool:
        """Whether `text` has anything that may be left of a tag."""
        return any(
            part in text.lower() for part in (self._closer[0], self._closer[-1], *self._words)
        )

    def _find_stray_closers(self, value: str) -> Iterator[regex.Match[str]]:
        """Yield the closing tags that stand as the template's do, and close nothing in `value`."""
        depth = 0
        for tag in self._any_tag.finditer(value):
            if not tag["closer"]:
                depth += 1
            elif depth:
                depth -= 1
            elif tag.start() == 0 or value.endswith(self._gap, 0, tag.start()):
                yield tag

    def _check_nothing_is_swallowed(self, texts: dict[str, str], tool: Signature) -> None:
        """Raise if an argument whose opening tag is lost may follow a closing tag in a value."""
        closers = [closer for text in texts.values() for closer in self._find_stray_closers(text)]
        if not closers:
            return
        lacks_text = not tool.types or not tool.text_keys <= texts.keys()
        lacks_any = not tool.types.keys() <= texts.keys()
        if not tool.required <= texts.keys():
            raise ValueError("a value may have swallowed a required argument")
        for closer in closers:
            rest = closer.string[closer.end() : closer.end() + _MAX_TAG]
            if not rest.strip() or regex.match(r""" \w|[,.;:)`'"]""", rest):
                continue  # The tag is a word in a sentence.
            is_literal = regex.match(r"(?i)\s*+(?:[-\d\[{]|true|false)", rest)
            if lacks_text or (lacks_any and (is_literal or self._has_markup(rest))):
                raise ValueError("a value may have swallowed an argument")

    def _convert(
        self, texts: dict[str, str], openers: list[regex.Match[str]], context: CallContext
    ) -> dict[str, Any]:
        """Give the values their types. Those that tags state override the tool's."""
        stated: Schema = {}
        for opener in openers:
            type_name = opener.groupdict().get("type")
            if ("string", type_name) in self._tags.type_names:
                stated[_get_key(opener)] = {"type": "string"}
            elif any(name == type_name for _, name in self._tags.type_names):
                stated[_get_key(opener)] = {}
        typed = coerce_arguments(
            {key: texts[key] for key in stated}, {"properties": stated}, context.budget
        )
        return coerce_arguments(texts, context.tool.schema, context.budget) | typed


def _get_key(opener: regex.Match[str]) -> str:
    key: str = opener["key"].strip(" \t='/")
    return key.replace("&quot;", '"').replace("&amp;", "&")
