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
from pxd.chat.tools.tool_formats import TAG, TAG_GROUP, ToolCallFormat, first_marker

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
        border = tags.end + tags.separator + tags.begin
        self._between = border.removeprefix(tags.end.rstrip()).removesuffix(tags.begin.lstrip())
        """The text between a closing tag and the next opening tag."""
        before_key, _, after_key = tags.begin.strip().partition("{key}")
        # This is empty unless the marker consists of several tags.
        self._last_tag_of_opener = tuple(TAG.findall(after_key)[-1:])
        unfinished = self._gap + self._closer[:-1]
        self._broken_closers = (*TAG.findall(self._closer)[:-1], unfinished, f"{unfinished}/>")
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
        # What the closing tag would close in a file, such as `<parameter id="1">`.
        element = regex.escape(self._closer.replace("/", "").removesuffix(">"))
        self._tag_in_value = regex.compile(
            rf"{self._any_tag.pattern}|{element}(?:\s[^<>]{{0,{_MAX_TAG}}}+)?(?<!/)>"
        )
        self._separator = regex.compile(f"{SPACE}(?:{marker_to_regex(tags.separator)})?{SPACE}")
        self._closers = regex.compile(closer)

        call_end = tool_format.call_end.strip() or tool_format.section_end.strip()
        end = marker_to_regex(call_end) or r"\Z"
        self._call_end = regex.compile(f"{end}(?:{SPACE}{end})?")
        self._empty_body = regex.compile(SPACE + (marker_to_regex(first_marker(call_end)) or end))
        self._exact_end = regex.compile(closer + SPACE + end)
        end_tags = TAG_GROUP.findall(tool_format.call_end + tool_format.section_end)
        self._end_tag = regex.compile(any_of(map(marker_to_regex, end_tags)))
        self._own_closing_tags = regex.compile(
            rf"(?:{SPACE}(?:{closer}|{self._end_tag.pattern})){{0,8}}+\s*+"
        )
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
            value = text[opener.end() : value_end]
            texts[_get_key(opener)] = self._read_value(value, opener, context.boundary)
        if len(texts) < len(openers):
            raise ValueError("an argument is repeated")
        if any("=" in key for key in texts.keys() - context.tool.types.keys()):
            raise ValueError("an attribute has run into a key")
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
        if not call_ends and self._end_tag.search(text, 0, last_closer):
            raise UnterminatedArgument  # Or the closing tags are out of order.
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
        return openers

    def _read_value(self, text: str, opener: regex.Match[str], boundary: Boundary) -> str:
        """Return the value in `text`, which is all between its `opener` and what comes next."""
        closed = text.rstrip().removesuffix(self._tags.separator.strip()).rstrip()
        if closed.endswith(self._closer):
            value = self._drop_doubled_closer(closed.removesuffix(self._closer))
        else:
            value = self._close_value(text, boundary)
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
        if value.rstrip().endswith(self._broken_closers):
            raise ValueError("a part of a closing tag may be doubled")
        _, closers = self._find_unmatched_tags(value)
        for closer in closers:
            follows_space = value.endswith(" ", 0, closer.start())
            if follows_space or not self._own_closing_tags.fullmatch(value, closer.end()):
                continue
            # Only a line of its own tells such a tag from the end of a value.
            if not self._gap or value[closer.end() :] not in ("", self._gap):
                raise ValueError("a closing tag may be doubled")
            if closer.start() > 0 and closer.end() == len(value):
                return value[: closer.start()].removesuffix(self._gap)
        return value

    def _close_value(self, text: str, boundary: Boundary) -> str:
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
        head, _, last_line = value.rpartition("\n")
        # Without a tag, nothing says whose white space it is, or that a longer text has ended.
        if not value or value != value.strip() or self._has_markup(last_line):
            raise UnterminatedArgument
        if head and (boundary != "end of turn" or self._closer[:-1] in head):
            raise UnterminatedArgument
        return value

    def _has_markup(self, text: str) -> bool:
        """Whether `text` has anything that may be left of a tag."""
        return any(
            part in text.lower() for part in (self._closer[0], self._closer[-1], *self._words)
        )

    def _find_unmatched_tags(
        self, value: str
    ) -> tuple[list[regex.Match[str]], list[regex.Match[str]]]:
        """Return the unmatched opening tags, and closing tags that stand as the template's do."""
        openers = []
        closers = []
        for tag in self._tag_in_value.finditer(value):
            if not tag["closer"]:
                openers.append(tag)
            elif openers:
                openers.pop()
            elif tag.start() == 0 or value.endswith(self._gap, 0, tag.start()):
                closers.append(tag)
        return openers, closers

    def _check_nothing_is_swallowed(self, texts: dict[str, str], tool: Signature) -> None:
        """Raise if an unmatched tag in a value may be the border to an argument that is missing."""
        missing = (tool.types.keys() | tool.required) - texts.keys()
        if tool.types and not missing:
            return
        lacks_required = bool(missing & tool.required)
        lacks_text = not tool.types or bool(missing & tool.text_keys)
        tag_words = missing | self._words
        for value in texts.values():
            openers, closers = self._find_unmatched_tags(value)
            keys = {_get_key(opener) for opener in openers if opener["key"]}
            if any(key in missing or not tool.types for key in keys if key not in texts):
                raise ValueError("a tag may be an argument or text")
            for closer in closers:
                rest = value[closer.end() : closer.end() + _MAX_TAG]
                if lacks_required or self._may_be_argument(rest, tag_words, may_be_text=lacks_text):
                    raise ValueError("a value may have swallowed an argument")

    def _may_be_argument(self, rest: str, tag_words: set[str], *, may_be_text: bool) -> bool:
        """Whether the `rest` after a closing tag may be an argument with a damaged or lost tag."""
        if not rest.strip() or regex.match(r""" \w|[,.;:)`'"]""", rest):
            return False  # The closing tag is a word in a sentence.
        line = rest.lstrip().partition("\n")[0]
        if tag_words.intersection(regex.findall(r"[\w-]+", line) + _WORD.findall(line)):
            return True
        # One slip does not lose several tags, or the line break before them.
        if "</" in self._tags.begin or not rest.startswith(self._between):
            return False
        is_literal = bool(regex.match(r"(?i)[-\d\[{]|true|false", line))
        return is_literal or (may_be_text and not line.startswith("</"))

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
