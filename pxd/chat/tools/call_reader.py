"""Compiles a `ToolCallFormat` into patterns, and reads one tool call with them.

This runs in the daemon, so its time must grow only with the length of the text. Markers come from
an untrusted template: they are escaped, and what may vary in them never backtracks.

A *marker* is fixed text of the format, such as `<tool_call>`, perhaps with placeholders such as
`{name}`. A call is an *opening* (all markers before its arguments), a *body*, and closing markers.
A *section* is all calls of a message, and a *lead* is what a model writes before it.
`ToolCallParser` searches the output for the openings, and then calls `CallReader.read`.

An opening may have the groups `name`, `id`, and `body` (the start of the body). The quantifiers
`*+`, `++` and `?+` are possessive, which is what prevents backtracking.
"""

import json
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any

import regex

from pxd.chat.conversation import ToolCall
from pxd.chat.tools.argument_types import Elements, Schema, typed_arguments, typed_elements
from pxd.chat.tools.python_calls import PythonReader, Unfinished
from pxd.chat.tools.tool_formats import (
    PLACEHOLDER,
    TAG,
    TAG_GROUP,
    ArgumentTags,
    ToolCallFormat,
    first_marker,
)

_SPACE = r"\s*+"
# The pattern for each placeholder of a marker.
_VARIABLES = {
    "{name}": r'(?P<name>[^\s<>"\[\]{}()]{1,256}+)',
    "{id}": r'(?P<id>[^\s<>"\[\]{}]{1,64}+)',
    "{number}": r"\d{1,9}+",
    "{key}": r'(?P<key>(?!/)[^\n<>"]{1,256}+)',
    "{type}": r"(?P<type>\w++)",
    # Kimi's ids, which it sometimes shortens.
    "functions.{name}:{number}": r"(?P<id>(?:functions\.)?+(?P<name>[^\s:<]{1,256}+)(?::\d++)?+)",
}
# Splits a marker into placeholders, tags, words and single characters.
_PIECE = regex.compile("|".join([*map(regex.escape, _VARIABLES), TAG.pattern, r"\w+|\S"]))

# gpt-oss puts a header's parts in any order. A message without a function as recipient is text.
_RECIPIENT = r"\s?to=functions\.(?P<name>[^\s<]++)"
_ROLE = r"(?:<\|start\|>\w++\s*+)?"
_HEADER_END = r"[^<{]*+(?:<\|constrain\|>[^<{]*+)?<\|message\|>"
_HARMONY_CALL = (
    rf"{_ROLE}(?:{_RECIPIENT}<\|channel\|>\w++|<\|channel\|>\w++{_RECIPIENT}){_HEADER_END}"
)
_HARMONY_TEXT = rf"{_ROLE}<\|channel\|>{_HEADER_END}"
_HARMONY_END = r"<\|(?:call|end|return)\|>"

_LLAMA_CALL = r"<\|python_(?:tag|start)\|>\s*+(?P<body>[\w{\[])"
_MISTRAL_NAME = rf"{_VARIABLES['{name}']}(?:\[CALL_ID\]{_VARIABLES['{id}']})?(?:\[ARGS\])?"
_MISTRAL_CALL = rf"\[TOOL_CALLS\]\s*+(?:{_MISTRAL_NAME})?+\s*+(?P<body>[{{\[])"

# How a body begins in each notation. The `tags` notation has no fixed start.
_BODY_STARTS = {"object": r"[{\[]", "json": r"\{", "quoted": r"\{", "python": r"\[|\w[\w.:/-]*+\("}


def _pattern(marker: str) -> str:
    """Return a pattern for a marker with any white space inside it, and none around it."""
    pieces = _PIECE.findall(marker)
    patterns = []
    for piece, following in zip(pieces, [*pieces[1:], ""], strict=False):
        pattern = _VARIABLES.get(piece) or regex.escape(piece)
        if piece in _VARIABLES and regex.match(r"[^\w.-]", following):
            # A name ends where the rest of the marker begins.
            # So add that character to those that the placeholder's class excludes.
            pattern = pattern.replace("[^", "[^" + regex.escape(following[0]))
        patterns.append(pattern)
    return _SPACE.join(patterns)


def _closing_pattern(marker: str) -> str:
    """Return a pattern for a marker that may stop after any of its tags."""
    lengths = {len(marker), *(tag.end() for tag in TAG_GROUP.finditer(marker))}
    return any_of(_pattern(marker[:length]) for length in sorted(lengths, reverse=True))


def any_of(patterns: Iterable[str]) -> str:
    """Join the patterns that are not empty. Without any, the result matches nothing."""
    return "(?:" + ("|".join(dict.fromkeys(filter(None, patterns))) or "(?!)") + ")"


class CallReader:
    """Holds the regular expressions of one format, and reads calls with them.

    Attributes:
        openings: Patterns that begin a call anywhere.
        first_openings: Patterns that begin a call only before any text.
        next_opening: The pattern that begins a call right after another.
        markup: Patterns to drop anywhere, because they are neither text nor calls.
        first_markup: Markup at the start of the output, or right after a call.
        markup_after_call: Markup only right after a call.
        empty_section: Matches a section that announces calls, but has none.
        end: The marker to wait for before reading a call. If None, wait for the output's end.
    """

    def __init__(self, form: ToolCallFormat) -> None:
        self._tool_format = form
        opening = form.opening.strip()
        section_end = form.section_end.strip()
        call_end = form.call_end.strip()
        if form.notation in ("object", "python") and opening.endswith("["):
            # A list of calls is read as one body.
            opening = opening.removesuffix("[")
            call_end = (call_end + section_end).removeprefix("]")
            section_end = ""
        self._body_start = ""
        if form.notation in _BODY_STARTS:
            self._body_start = rf"{_SPACE}(?P<body>{_BODY_STARTS[form.notation]})"
        self.openings: list[str] = []
        self.first_openings: list[str] = []
        for lead in (form.lead_at_start, form.lead_after_text, form.lead_after_reasoning, ""):
            # An opening without a marker, such as bare JSON, counts only before any text.
            patterns = self.openings if first_marker(lead + opening) else self.first_openings
            patterns.append(_pattern(lead + opening) + self._body_start)
        self.next_opening = _pattern(form.separator + form.call_begin) + self._body_start

        # Some models also enclose their ordinary text in markers, which clients must not see.
        text_begin = any_of(map(_pattern, form.text_begins))
        self.markup = [_closing_pattern(form.text_end) + rf"{_SPACE}\Z"] if form.text_end else []
        self.first_markup = [_pattern(marker) + _gap_after(marker) for marker in form.text_begins]
        self.markup_after_call = [_closing_pattern(section_end)]
        if form.text_begins and TAG.search(form.lead_after_text + form.separator):
            # A further text may begin in the middle of the output.
            borders = map(_pattern, (form.lead_after_text, form.separator, form.text_end))
            self.markup.append(any_of(borders) + _SPACE + text_begin)

        # Only a tag is distinctive enough to wait for; a bracket could be part of the body.
        end_marker = next(filter(TAG.search, (call_end, section_end)), "")
        self.end = regex.compile(_pattern(end_marker)) if end_marker else None
        self._call_end = regex.compile(_SPACE + _closing_pattern(call_end))
        self._tags = _TagReader(form.tags, call_end or section_end)
        self.empty_section = ""
        self._allow_model_quirks(opening)

    def _allow_model_quirks(self, opening: str) -> None:
        """Add patterns for what real models write, though no template shows it."""
        form = self._tool_format
        if "<|channel|>" in opening and "to=functions." in opening:
            self.openings = [_HARMONY_CALL]
            self.markup = [_HARMONY_TEXT, _HARMONY_END]
            self.end = regex.compile(_HARMONY_END)
        if not opening or "<|python_" in opening:
            # Llama writes JSON or Python, with or without tags.
            self.openings.append(_LLAMA_CALL)
            self.first_openings.append(r"(?P<body>[{\[])")
            self.next_opening = any_of([self.next_opening, ";" + self._body_start])
            self.markup_after_call.append(r"<\|python_end\|>")
        if "<function=" in opening:
            # Qwen3-Coder forgets the tag before this one.
            self.openings.append(_pattern(opening[opening.index("<function=") :]))
        if opening.startswith("[TOOL_CALLS]"):
            # Mistral's models are often published with the template of another generation.
            self.openings.append(_MISTRAL_CALL)
        if form.origin == "generic":
            # Such models fall back on their training, whatever the prompt asks for.
            self.openings += [_LLAMA_CALL, _MISTRAL_CALL]
        if opening == "<|tool_call|>":
            # Phi-4-mini closes its calls, and Granite 3 does not.
            self.markup_after_call.append(r"<\|/tool_call\|>")
        if form.notation == "tags" and opening.endswith('">'):
            # DeepSeek closes the tag of a call without arguments as XML does.
            self_closing = "(?P<self_closing>/)?>"
            self.openings = [pattern.removesuffix(">") + self_closing for pattern in self.openings]
            self.next_opening = self.next_opening.removesuffix(">") + self_closing
        marker = first_marker(opening)
        if TAG.search(marker):
            # A model may announce calls, and then write none.
            ends = any_of([_pattern(form.section_end), r"\Z"])
            self.empty_section = _pattern(marker) + _SPACE + ends

    def read(
        self, text: str, opening: regex.Match[str], schemas: Mapping[str, Schema]
    ) -> tuple[list[ToolCall], int]:
        """Read the call, or the list of calls, after an `opening` that was matched in `text`.

        Returns:
            The calls, whose ids are empty if the model writes none, and where they end.

        Raises:
            Unfinished: The text ends within an argument.
            ValueError, RecursionError: The text is not a call.
        """
        groups = opening.groupdict()
        name = groups.get("name")
        start = opening.start("body") if groups.get("body") else opening.end()
        repeats_name = (
            self._tool_format.notation == "object" and "{name}" in self._tool_format.opening
        )
        if name and not repeats_name:
            # The opening has named the tool, so the body is only the arguments.
            arguments, end = self._read_arguments(text, start, schemas.get(name, {}))
            calls = [_make_call(name, arguments, groups.get("id"))]
        elif _JSON_START.match(text, start):
            # The body is a JSON object with name and arguments (an envelope), or a list of them.
            value, end = _decode_json(text, start)
            envelopes = value if isinstance(value, list) else [value]
            while self._tool_format.call_end and _JSON_START.match(text, end):
                # Some models put several calls between one pair of markers.
                value, end = _decode_json(text, end)
                envelopes.append(value)
            calls = [self._unwrap(envelope, groups.get("id")) for envelope in envelopes]
        else:
            reader = PythonReader(text, start)
            calls = [
                _make_call(function, _convert_quoted_values(keywords, schemas.get(function, {})))
                for function, keywords in reader.calls()
            ]
            end = reader.position
        if not calls:
            raise ValueError("not a call")
        closing = self._call_end.match(text, end)
        return calls, closing.end() if closing else end

    def _read_arguments(self, text: str, start: int, schema: Schema) -> tuple[Any, int]:
        if self._tool_format.notation == "tags":
            return self._tags.read(text, start, schema)
        if self._tool_format.notation == "quoted":
            return _read_quoted(text, start, self._tool_format.quote)
        return _decode_json(text, start)

    def _unwrap(self, envelope: Any, call_id: str | None) -> ToolCall:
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
def reader_for(form: ToolCallFormat) -> CallReader:
    return CallReader(form)


def _gap_after(marker: str) -> str:
    """Return a pattern for exactly the white space at the end of a marker."""
    return str(regex.escape(marker[len(marker.rstrip()) :]))


class _TagReader:
    """Reads arguments whose values are plain text between tags."""

    def __init__(self, tags: ArgumentTags, call_end: str) -> None:
        self._tags = tags
        begin = _pattern(tags.begin)
        next_begin = rf"{_SPACE}(?:{_pattern(tags.separator)})?+{_SPACE}{begin}"
        last = _SPACE + (_closing_pattern(call_end) if call_end else r"\Z")
        # `_begin` opens the next argument, `_last` follows the last one, `_parent_end` closes an
        # element with children, and `_end` closes a plain value.
        self._begin = regex.compile(rf"{next_begin}(?:{_gap_after(tags.begin)})?")
        self._last = regex.compile(last)
        gap = regex.escape(tags.end.removesuffix(tags.end.lstrip()))  # white space before the tag
        # The closing tag's key gets a group of its own, to be compared with the opening tag's.
        end = _pattern(tags.end).replace("?P<key>", "?P<closed>") or gap
        self._parent_end = regex.compile(_SPACE + end)
        # A value may contain its own closing tag, so what follows decides.
        followers = any_of([next_begin, last, _pattern(tags.end) if tags.item_key else ""])
        ends = [rf"(?:{gap})?{end}(?={followers})"]
        if tags.begin.endswith("\n") and call_end:
            # Qwen3-Coder sometimes forgets to close a value.
            ends += [rf"\n(?={begin}\n)", rf"\n?(?={_pattern(call_end)})"]
        self._end = regex.compile(any_of(ends))

    def read(self, text: str, start: int, schema: Schema) -> tuple[dict[str, Any], int]:
        """Return the arguments from `start` on, and where they end."""
        declared: Schema = {}
        elements, end = self._read_elements(text, start, declared)
        if not self._last.match(text, end):
            raise ValueError("not a call")
        if self._tags.item_key:
            return typed_elements(elements, schema, self._tags.item_key), end
        texts = {key: value for key, value in elements if isinstance(value, str)}
        return typed_arguments(texts, {"properties": declared} if declared else schema), end

    def _read_elements(self, text: str, position: int, declared: Schema) -> tuple[Elements, int]:
        """Read a run of elements. The types that their tags state are added to `declared`."""
        elements: Elements = []
        while begin := self._begin.match(text, position):
            key = begin["key"].strip().replace("&quot;", '"').replace("&amp;", "&")
            if type_name := begin.groupdict().get("type"):
                is_string = ("string", type_name) in self._tags.type_names
                declared[key] = {"type": "string"} if is_string else {}
            value, position = self._read_value(text, begin)
            elements.append((key, value))
        return elements, position

    def _read_value(self, text: str, begin: regex.Match[str]) -> tuple[str | Elements, int]:
        """Return the text or the children after the tag `begin`, and where the element ends."""
        start = begin.end()
        if self._tags.item_key and self._begin.match(text, start):
            children, position = self._read_elements(text, start, {})
            if end := self._parent_end.match(text, position):
                return children, end.end()
            raise ValueError("an element is not closed")
        is_cdata = self._tags.has_cdata and text.startswith("<![CDATA[", start)
        for end in self._end.finditer(text, start):
            if end.groupdict().get("closed") not in (None, begin["key"]):  # another key's tag
                continue
            if not is_cdata:
                return text[start : end.start()], end.end()
            if text.endswith("]]>", start, end.start()):
                return text[start + len("<![CDATA[") : end.start() - len("]]>")], end.end()
        raise Unfinished


def _read_quoted(text: str, start: int, quote: str) -> tuple[Any, int]:
    """Read JSON whose keys are bare, and whose strings stand unescaped between two `quote`s."""
    mark = regex.escape(quote)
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
            parts.append(json.dumps(match["word"].strip()))
        else:
            # Gemma's template prints null as Python does.
            parts.append("null" if match["word"] == "None" else match[0])
        depth += {"{": 1, "}": -1}.get(match["json"], 0)
        if depth == 0:
            return _JSON.decode("".join(parts)), position
    if text[position:].lstrip().startswith(quote):
        raise Unfinished
    raise ValueError("not a call")


def _convert_quoted_values(arguments: dict[str, Any], schema: Schema) -> dict[str, Any]:
    """Convert strings where the schema allows none. Some templates quote every Python value."""
    texts = {key: value for key, value in arguments.items() if isinstance(value, str)}
    return arguments | typed_arguments(texts, schema, prefers_text=True)


def _reject_constant(constant: str) -> Any:
    raise ValueError(f"{constant} is not JSON")


_JSON = json.JSONDecoder(strict=False, parse_constant=_reject_constant)
_JSON_START = regex.compile(r"\[?\s*+\{")
# Finds (key, placeholder) in a format's envelope, such as ("name", "{name}").
_MEMBER = regex.compile(rf'"([^"]+)"\s*:\s*"?{PLACEHOLDER.pattern}')


def _decode_json(text: str, start: int = 0) -> tuple[Any, int]:
    """Return the JSON value at `start`, and where it ends. Raises `Unfinished` or `ValueError`."""
    try:
        return _JSON.raw_decode(text, regex.match(_SPACE, text, pos=start).end())
    except json.JSONDecodeError as error:
        if error.msg.startswith("Unterminated string"):
            raise Unfinished from error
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
