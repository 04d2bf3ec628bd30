"""Parses one tool call from a model's output, in the model's own `ToolCallFormat`.

    <tool_call><function=search>  <parameter=query>cats</parameter>  </function></tool_call>
    '--------- opening --------'  '------------- body ------------'  '------ call end -----'

`CallReader` builds regular expressions for the openings. `OutputParser` searches the stream for
them, and passes a match to `CallReader.read`. A match may have the groups `name`, `id`, and `body`
(the body's first characters).

A *section* is all calls of one message, and may have markers of its own. A *lead* is what some
models write before it, depending on whether text, reasoning or nothing came first.

This runs in the daemon on untrusted text, so it must take linear time: use the possessive
quantifiers `*+`, `++` and `?+`, which never backtrack, and bound every repeat in a marker.
"""

import json
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import regex

from pxd.chat.conversation import ToolCall
from pxd.chat.tools.argument_types import (
    coerce_arguments,
)
from pxd.chat.tools.call_context import CallContext
from pxd.chat.tools.element_reader import ElementReader
from pxd.chat.tools.marker_patterns import (
    OUTPUT_END,
    PLACEHOLDER_PATTERNS,
    SPACE,
    any_of,
    closing_marker_to_regex,
    closing_tags_to_regex,
    marker_to_regex,
    trailing_space_to_regex,
)
from pxd.chat.tools.python_calls import PythonReader, UnterminatedArgument
from pxd.chat.tools.tag_reader import TagReader
from pxd.chat.tools.tool_formats import (
    PLACEHOLDER,
    TAG,
    ToolCallFormat,
    first_marker,
)

# gpt-oss puts a header's parts in any order. A message without a function as recipient is text.
_RECIPIENT = r"\s?to=functions\.(?P<name>[^\s<]{1,256}+)"
_ROLE = rf"(?:<\|start\|>\w{{1,32}}+{SPACE})?"
_CHANNEL = r"<\|channel\|>\w{1,32}+"
_HEADER_END = r"[^<{]{0,128}+(?:<\|(?:constrain|channel)\|>[^<{]{0,64}+){0,2}<\|message\|>"
_HARMONY_CALL = rf"{_ROLE}(?:{_RECIPIENT}{_CHANNEL}|{_CHANNEL}{_RECIPIENT}){_HEADER_END}"
_HARMONY_TEXT = rf"{_ROLE}<\|channel\|>{_HEADER_END}"
_HARMONY_END = r"<\|(?:call|end|return)\|>"

_LLAMA_CALL = rf"<\|python_(?:tag|start)\|>{SPACE}(?P<body>[\w{{\[])"
_NAME = PLACEHOLDER_PATTERNS["{name}"]
_ID = PLACEHOLDER_PATTERNS["{id}"]
_MISTRAL_NAME = rf"{_NAME}(?:\[CALL_ID\]{_ID})?(?:\[ARGS\])?"
_MISTRAL_CALL = rf"\[TOOL_CALLS\]{SPACE}(?:{_MISTRAL_NAME})?+{SPACE}(?P<body>[{{\[])"

# How a body begins in each notation. For `tags`, that depends on the format.
_BODY_STARTS = {
    "object": r"[{\[]",
    "json": r"\{",
    "quoted": r"\{",
    "python": r"\[|\w[\w.:/-]{0,256}+\(",
}


class CallReader:
    """Holds the regular expressions of one format, and reads calls with them.

    Attributes:
        openings: Patterns that begin a call anywhere.
        openings_at_start: Patterns that begin a call only before any text.
        opening_after_call: The pattern that begins a call right after another.
        markup: Patterns to drop anywhere, because they are neither text nor calls.
        leading_markup: Markup at the start of the output, or right after a call.
        markup_after_call: Markup only right after a call.
        empty_section: Matches a section that announces calls, but has none.
        boundary: What to wait for before reading a call: its end, as the group `call_end`, or else
            the next call's opening.
    """

    def __init__(self, tool_format: ToolCallFormat) -> None:
        self._tool_format = tool_format
        opening = tool_format.opening.strip()
        section_end = tool_format.section_end.strip()
        call_end = tool_format.call_end.strip()
        if tool_format.notation in ("object", "python") and opening.endswith("["):
            # A list of calls is read as one body.
            opening = opening.removesuffix("[")
            call_end = (call_end + section_end).removeprefix("]")
            section_end = ""
        self._init_openings(opening)
        self._init_markup(section_end)

        self._call_end = regex.compile(SPACE + closing_marker_to_regex(call_end))
        # Only a tag is distinctive enough to wait for; a bracket could be part of the body.
        self._end_tag = marker_to_regex(next(filter(TAG.search, (call_end, section_end)), ""))
        self.empty_section = ""
        self._add_model_quirks(opening)
        self._trailing_markup = regex.compile(f"(?:{SPACE}{any_of(self.markup_after_call)}){{0,8}}")

        self.boundary = any_of(self.openings)
        self._first_argument = regex.compile(self._body_start)
        self._tags: TagReader | ElementReader | None = None
        tags = tool_format.tags
        if tool_format.notation == "tags":
            has_one_closer = tags.end.strip() and "{key}" not in tags.end and not tags.item_key
            self._tags = (
                TagReader(tool_format)
                if has_one_closer
                else ElementReader(tags, call_end or section_end)
            )
        elif self._end_tag and not tool_format.quote:
            # Where strings are escaped, an end marker within one can be told from the real one.
            self.boundary = f"(?P<call_end>{self._end_tag})"

    def _init_openings(self, opening: str) -> None:
        """Build the patterns that begin a call. `opening` is the text before the first body."""
        tool_format = self._tool_format
        body_start = _BODY_STARTS.get(tool_format.notation)
        if body_start is None:
            argument = regex.split(r"[ =]", first_marker(tool_format.tags.begin))[0]
            end = first_marker(tool_format.call_end + tool_format.section_end)
            body_start = f"{regex.escape(argument)}|{marker_to_regex(end)}"
        self._body_start = f"{SPACE}(?P<body>{body_start})"
        self.openings: list[str] = []
        self.openings_at_start: list[str] = []
        for lead in (
            tool_format.lead_at_start,
            tool_format.lead_after_text,
            tool_format.lead_after_reasoning,
            "",
        ):
            # An opening without a marker, such as bare JSON, counts only before any text.
            patterns = self.openings if first_marker(lead + opening) else self.openings_at_start
            patterns.append(marker_to_regex(lead + opening) + self._body_start)
        # The outer tag says nothing about the call, so it may be missing or doubled.
        if tool_format.inner_opening:
            self.openings.append(marker_to_regex(tool_format.inner_opening) + self._body_start)
        if TAG.search(outer_tag := first_marker(opening)):
            self.openings.append(marker_to_regex(outer_tag + opening) + self._body_start)
        self.opening_after_call = (
            marker_to_regex(tool_format.separator + tool_format.call_begin) + self._body_start
        )

    def _init_markup(self, section_end: str) -> None:
        """Build the patterns for markers that are dropped from the output."""
        tool_format = self._tool_format
        # Some models also enclose their ordinary text in markers, which clients must not see.
        text_begin = any_of(map(marker_to_regex, tool_format.text_begins))
        self.markup = (
            [closing_marker_to_regex(tool_format.text_end) + SPACE + OUTPUT_END]
            if tool_format.text_end
            else []
        )
        self.leading_markup = [
            marker_to_regex(marker) + trailing_space_to_regex(marker)
            for marker in tool_format.text_begins
        ]
        self.markup_after_call = [
            closing_marker_to_regex(section_end),
            closing_tags_to_regex(tool_format),
        ]
        if tool_format.text_begins and TAG.search(
            tool_format.lead_after_text + tool_format.separator
        ):
            # A further text may begin in the middle of the output.
            borders = map(
                marker_to_regex,
                (tool_format.lead_after_text, tool_format.separator, tool_format.text_end),
            )
            self.markup.append(any_of(borders) + SPACE + text_begin)

    def _add_model_quirks(self, opening: str) -> None:
        """Add patterns for what real models write, though no template shows it."""
        tool_format = self._tool_format
        if "<|channel|>" in opening and "to=functions." in opening:
            self.openings = [_HARMONY_CALL]
            self.markup = [_HARMONY_TEXT, _HARMONY_END]
            self._end_tag = _HARMONY_END
        if not opening or "<|python_" in opening:
            # Llama writes JSON or Python, with or without tags.
            self.openings.append(_LLAMA_CALL)
            self.openings_at_start.append(r"(?P<body>[{\[])")
            self.opening_after_call = any_of([self.opening_after_call, ";" + self._body_start])
            self.markup_after_call.append(r"<\|python_end\|>")
        if opening.startswith("[TOOL_CALLS]"):
            # Mistral's models are often published with the template of another generation.
            self.openings.append(_MISTRAL_CALL)
        if tool_format.origin == "generic":
            # Such models fall back on their training, whatever the prompt asks for.
            self.openings += [_LLAMA_CALL, _MISTRAL_CALL]
        if opening == "<|tool_call|>":
            # Phi-4-mini closes its calls, and Granite 3 does not.
            self.markup_after_call.append(r"<\|/tool_call\|>")
        if tool_format.notation == "tags" and opening.endswith('">'):
            # DeepSeek closes the tag of a call without arguments as XML does.
            for begin in filter(None, (opening, tool_format.inner_opening)):
                self.openings.append(marker_to_regex(begin[:-1]) + "(?P<self_closing>/>)")
        marker = first_marker(opening)
        if TAG.search(marker):
            # A model may announce calls, and then write none.
            ends = any_of([marker_to_regex(tool_format.section_end), OUTPUT_END])
            self.empty_section = marker_to_regex(marker) + SPACE + ends

    def continues_sentence(self, following: str) -> bool:
        """Whether the text `following` a call goes on in the same line."""
        rest = self._trailing_markup.sub("", following, count=1)
        return rest.partition("\n")[0].strip() not in ("", self._tool_format.separator.strip())

    def read(
        self, text: str, opening: regex.Match[str], get_context: Callable[[str], CallContext]
    ) -> tuple[list[ToolCall], int]:
        """Read the call, or the list of calls, in a `text` that begins with `opening`.

        `get_context` takes the name of a tool.

        Returns:
            The calls, whose ids are empty if the model writes none, and where they end.

        Raises:
            UnterminatedArgument: The text ends within an argument.
            ValueError, RecursionError: The text is not a call.
        """
        groups = opening.groupdict()
        name = groups.get("name")
        start = opening.start("body") if groups.get("body") else opening.end()
        start -= opening.start()
        if name and groups.get("self_closing"):
            if self._first_argument.match(text, start):
                raise ValueError("arguments follow the end of the call")
            return [_make_call(name, {})], start
        if self._tags:
            arguments, end = self._tags.read(text, start, get_context(name or ""))
            return [_make_call(name, arguments, groups.get("id"))], end
        repeats_name = (
            self._tool_format.notation == "object" and "{name}" in self._tool_format.opening
        )
        if name and not repeats_name:
            # The opening has named the tool, so the body is only the arguments.
            arguments, end = self._read_arguments(text, start, get_context(name))
            calls = [_make_call(name, arguments, groups.get("id"))]
        elif _JSON_START.match(text, start):
            # The body is a JSON object with name and arguments (an envelope), or a list of them.
            value, end = _decode_json(text, start)
            envelopes = value if isinstance(value, list) else [value]
            while self._tool_format.call_end and _JSON_START.match(text, end):
                # Some models put several calls between one pair of markers.
                value, end = _decode_json(text, end)
                envelopes.append(value)
            calls = [self._parse_json_call(envelope, groups.get("id")) for envelope in envelopes]
        else:
            # The body is Python: search(query="cats").
            reader = PythonReader(text, start)
            calls = [
                _make_call(function, _convert_quoted_values(keywords, get_context(function)))
                for function, keywords in reader.read_calls()
            ]
            end = reader.position
        if not calls:
            raise ValueError("not a call")
        closing = self._call_end.match(text, end)
        if closing is None and _MORE_ARGUMENTS.match(text, end):
            raise ValueError("a stray bracket or quote has ended the arguments early")
        return calls, closing.end() if closing else end

    def _read_arguments(self, text: str, start: int, context: CallContext) -> tuple[Any, int]:
        if self._tool_format.notation == "quoted":
            return _read_quoted(text, start, self._tool_format, context)
        return _decode_json(text, start)

    def _parse_json_call(self, envelope: Any, call_id: str | None) -> ToolCall:
        """Return the call in `envelope`, a JSON object with the tool's name and arguments."""
        if not isinstance(envelope, dict):
            raise ValueError("not a call")
        # The key under which the format has each placeholder.
        keys = {value: key for key, value in _MEMBER.findall(self._tool_format.envelope)}
        if keys.get("{arguments}") == "{name}":  # as in {"search": {"query": "x"}}
            [(name, arguments)] = envelope.items()
            return _make_call(name, arguments)
        argument_keys = (keys.get("{arguments}"), "arguments", "parameters", "args")
        candidates = [envelope[key] for key in argument_keys if envelope.get(key) is not None]
        other_keys = envelope.keys() - {*argument_keys, *keys.values(), "name", "id", "type"}
        if other_keys and not candidates:
            # They may be arguments, and the tool must not run without them.
            raise ValueError("not a call")
        name = envelope.get(keys.get("{name}"), envelope.get("name"))
        return _make_call(name, candidates[0] if candidates else {}, envelope.get("id", call_id))


@lru_cache(maxsize=64)
def get_call_reader(tool_format: ToolCallFormat) -> CallReader:
    return CallReader(tool_format)


def _read_quoted(
    text: str, start: int, tool_format: ToolCallFormat, context: CallContext
) -> tuple[Any, int]:
    """Read JSON whose keys are bare, and whose strings stand unescaped between two `quote`s."""
    quote = tool_format.quote
    mark = regex.escape(quote)
    # The last string of a call may lack its quotes, if nothing in it could be syntax.
    plain = r"""(?P<text>(?![\s'"])[^\n<>{}|,:\\]+(?<![\s'"]))"""
    last_string = regex.compile(
        rf":(?!null\}}|None\}})(?:'{plain}'|(?:{mark})?{plain})"
        rf"(?=\}}{marker_to_regex(tool_format.call_end)})"
    )
    # Translate to real JSON, token by token. A token is a quoted string (`text`), something that is
    # JSON already (`json`), or a bare key or constant (`word`).
    token = regex.compile(
        rf'\s*+(?:{mark}(?P<text>.*?){mark}|(?P<json>"(?:[^"\\]|\\.)*+"|[{{}}\[\],:])'
        rf"|(?!{mark})(?P<word>[^{{}}\[\],:<]++))",
        regex.DOTALL,
    )
    parts = []
    depth = 0
    position = start
    while match := token.match(text, position):
        position = match.end()
        if match["text"] is not None:
            parts.append(json.dumps(match["text"]))
        elif match["word"] and text.startswith(":", position):
            key = match["word"].strip()
            parts.append(json.dumps(key))
            is_string = depth == 1 and context.tool.types.get(key) == "string"
            # After a further quote, the call's end would be within a string that is well-formed.
            value = last_string.match(text, position) if is_string else None
            if value and quote not in text[value.end() :] and context.boundary == "end of turn":
                parts.append(":" + json.dumps(value["text"]))
                position = value.end()
        else:
            # Gemma's template prints null as Python does.
            parts.append("null" if match["word"] == "None" else match[0])
        if match["json"] == "{":
            depth += 1
        elif match["json"] == "}":
            depth -= 1
        if depth == 0:
            if text.count(quote, position) % 2:
                raise ValueError("a string goes on after the call's end")
            return _JSON.decode("".join(parts)), position
    if text[position:].lstrip().startswith(quote):
        raise UnterminatedArgument
    raise ValueError("not a call")


def _convert_quoted_values(arguments: dict[str, Any], context: CallContext) -> dict[str, Any]:
    """Convert strings where the schema allows none. Some templates quote every Python value."""
    texts = {key: value for key, value in arguments.items() if isinstance(value, str)}
    return arguments | coerce_arguments(
        texts, context.tool.schema, context.budget, prefers_text=True
    )


def _reject_constant(constant: str) -> Any:
    raise ValueError(f"{constant} is not JSON")


def _reject_conflicts(members: list[tuple[str, Any]]) -> dict[str, Any]:
    values = dict(members)
    if len(values) < len(members) and any(values[key] != value for key, value in members):
        raise ValueError("a key has two values")
    return values


_JSON = json.JSONDecoder(
    strict=False, parse_constant=_reject_constant, object_pairs_hook=_reject_conflicts
)
_MORE_ARGUMENTS = regex.compile(r'[\s}\]]*+,\s*+["\w]|[^\s<\[{"]*+"')
_JSON_START = regex.compile(r"\[?\s*+\{")
# Finds (key, placeholder) in a format's envelope, such as ("name", "{name}").
_MEMBER = regex.compile(rf'"([^"]+)"\s*:\s*"?{PLACEHOLDER.pattern}')


def _decode_json(text: str, start: int = 0) -> tuple[Any, int]:
    """Return the JSON value at `start`, and where it ends. Raises like `CallReader.read`."""
    try:
        return _JSON.raw_decode(text, regex.match(SPACE, text, pos=start).end())
    except json.JSONDecodeError as error:
        if error.msg.startswith("Unterminated string"):
            raise UnterminatedArgument from error
        raise


def _make_call(name: Any, arguments: Any, id: Any = None) -> ToolCall:
    """Validate what the model wrote, and make a call of it. Raises `ValueError`."""
    if isinstance(arguments, str):
        arguments, _ = _decode_json(arguments)
    if not isinstance(name, str) or not name.isprintable() or not isinstance(arguments, dict):
        raise ValueError("not a call")
    text = json.dumps(arguments, ensure_ascii=False, allow_nan=False)
    # Raises for a lone surrogate, which cannot be sent as UTF-8.
    text.encode()
    call_id = id if isinstance(id, str) and id.isprintable() else ""
    return ToolCall(call_id, name, text)
