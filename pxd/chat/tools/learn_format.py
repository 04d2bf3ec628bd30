"""Learns from a chat template how its model writes reasoning, text and tool calls.

It renders assistant messages that consist of sentinels. What stands between the sentinels are the
markers. Then it renders calls with real values, and checks that the parser reads them back.

A *sentinel* is a made-up word that is easy to find again, and a *marker* is the fixed text that a
template puts around it. If a call renders as `<call>firstqq{"keyqq": "Valueqq"}</call>`, then the
JSON is its *body*, and its markers are `<call>{name}` and `</call>`.

Many lines unpack a `split`. For a template of another shape they raise `ValueError`, on purpose:
`learn_tool_format` turns that into a refusal of tools.
"""

import json
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.output_parser import OutputParser
from pxd.chat.reasoning import ReasoningMarkers
from pxd.chat.tools.tool_formats import (
    FALLBACK_FORMATS,
    GENERIC_FORMAT,
    HARMONY_FORMAT,
    JSON_TYPES,
    MAX_MARKER_LENGTH,
    TAG,
    TAG_GROUP,
    ArgumentTags,
    ToolCallFormat,
    get_json_type,
)

RenderTurn = Callable[[Message | None, Sequence[Tool]], str]
"""Returns what follows a user's question: an assistant's message, or the generation prompt for
None. The result is empty if the template refuses."""

# The sentinels. They end in "qq", so that they stand out from a template's own text.
REASONING = "Reasoningqq"
TEXT = "Textqq"
NAME = "firstqq"
SECOND_NAME = "secondqq"
KEY = "keyqq"
SECOND_KEY = "otherqq"
VALUE = "Valueqq"

_STRING = {"type": "string", "description": "x"}
_SCHEMA = {"type": "object", "properties": {KEY: _STRING, SECOND_KEY: _STRING}, "required": []}
_TOOLS = (Tool(NAME, "x", _SCHEMA), Tool(SECOND_NAME, "x", _SCHEMA))
# The arguments of the sample calls: one word, text that needs escaping, and other types.
_SIMPLE_ARGS = {KEY: VALUE}
_CODE_ARGS = {KEY: 'if a < b & c:\n    print("é\\n")'}
_TYPED_ARGS = {"integerqq": 7, "booleanqq": True, "arrayqq": ["a b", "c"], "objectqq": {"d": [3.5]}}

# Texts are compared tag by tag and word by word, so that no tag is cut in half.
_PIECE = re.compile(rf"{TAG.pattern}|\{{\w+\}}|\w+|.", re.DOTALL)
_QUOTED_CHARACTERS = 200


class FormatLearner:
    """Learns the formats of one template. `markers` are those of its reasoning, if it has any."""

    def __init__(
        self, render: RenderTurn, eos: Collection[str], fallback_markers: ReasoningMarkers | None
    ) -> None:
        """Learn the reasoning markers.

        Args:
            eos: The texts of the tokens that end an output.
            fallback_markers: The reasoning markers to use if the template prints no reasoning.
        """
        self._render = render
        self._eos = eos
        self._generation_prompt = render(None, _TOOLS)
        self.markers = self._learn_reasoning() or fallback_markers
        if self.markers:
            self.markers = self.markers._replace(
                content_begin=self._learn_text_begin().strip() or self.markers.content_begin,
                content_begin_after_reasoning=self._learn_text_begin(REASONING).strip()
                or self.markers.content_begin_after_reasoning,
            )

    def learn_tool_format(self, source: str, vocabulary: Collection[str]) -> ToolCallFormat:
        """Return the format of calls, which has a `refusal` if they cannot be read back.

        The template's `source` and the `vocabulary` count only if the template prints no calls.
        """
        sample = self._render_content(calls=[_SIMPLE_ARGS])
        if NAME not in sample and VALUE not in sample:
            return self._add_text_markers(_assume_format(source, vocabulary))
        try:
            tool_format = self._learn_calls(sample)
            # Raises for markers that are too long.
            msgspec.convert(msgspec.to_builtins(tool_format), ToolCallFormat)
            self._check_round_trip(tool_format)
        except (ValueError, msgspec.ValidationError):
            example = self._truncate_at_eos(sample).replace("qq", "").strip()[:_QUOTED_CHARACTERS]
            refusal = (
                f"its chat template writes calls in a syntax that pxd cannot read: {example!r}"
            )
            return self._add_text_markers(replace(GENERIC_FORMAT, refusal=refusal))
        if any(token in tool_format.opening for token in self._eos):
            return replace(tool_format, refusal="its calls begin with a token that ends its output")
        return tool_format

    def _render_message(
        self, reasoning: str, text: str, calls: Sequence[dict[str, Any]] = ()
    ) -> str:
        """Render an assistant's message. `calls` are the arguments of up to two calls."""
        tool_calls = tuple(
            ToolCall(f"idqq0000{index}", _TOOLS[index].name, json.dumps(call, ensure_ascii=False))
            for index, call in enumerate(calls)
        )
        return self._render(Message("assistant", text, reasoning, tool_calls), _TOOLS)

    def _render_content(
        self, reasoning: str = "", text: str = "", calls: Sequence[dict[str, Any]] = ()
    ) -> str:
        """Return what the model writes for a message, from the end of its reasoning on."""
        turn = self._render_message(reasoning, text, calls)
        _, output = _strip_common_prefix(self._generation_prompt, turn)
        if self.markers is None:
            return output
        # Some models use this marker elsewhere too, so check that what precedes it is reasoning.
        before, end, after = output.partition(self.markers.end)
        before = before.strip()
        if end and (not before or REASONING in before or before.startswith(self.markers.begin)):
            return after
        return output

    def _truncate_at_eos(self, text: str) -> str:
        """Return `text` up to its first EOS token, without trailing white space."""
        for token in self._eos:
            text = _text_before(text, token)
        return text.rstrip()

    def _contains_eos(self, text: str) -> bool:
        return self._truncate_at_eos(text) != text.rstrip()

    def _learn_reasoning(self) -> ReasoningMarkers | None:
        """Return the markers around the reasoning, or None if the template prints none."""
        turn = self._render_message(REASONING, TEXT)
        if REASONING not in turn:
            # Some templates keep only the reasoning before a call.
            turn = self._render_message(REASONING, "", [_SIMPLE_ARGS])
        before, _, after = turn.partition(REASONING)
        # The end marker is the first tag, or else the first line, after the reasoning.
        gap = re.split(f"{TEXT}|{NAME}", after)[0].strip()
        tag = TAG_GROUP.match(gap)
        end = tag[0] if tag else _text_before(gap, "\n")
        # The begin marker is what the message has before its reasoning, beyond the generation
        # prompt. If that is nothing, it may be what only the generation prompt has.
        prompt_rest, begin = _strip_common_prefix(self._generation_prompt, before)
        if not begin.strip() and end not in prompt_rest:
            begin = prompt_rest
        if not begin.strip():
            # The prompt opens the reasoning, with a marker of the same shape as the closing one.
            # If `end` is "</think>" (one piece), take the prompt's last piece, "<think>". They are
            # a pair, since they share the word "think".
            num_pieces = len(_PIECE.findall(end))
            last_line = before.rstrip().rpartition("\n")[2]
            begin = "".join(_PIECE.findall(last_line)[-num_pieces:])
            is_pair = any(word in end for word in re.findall("[A-Za-z]+", begin))
            if not is_pair and not (tag and TEXT in after):
                return None  # That is the turn's header, and all output would count as reasoning.
        if not end or not begin.strip() or len(begin + end) > MAX_MARKER_LENGTH:
            return None
        return ReasoningMarkers(begin.strip(), end)

    def _learn_text_begin(self, reasoning: str = "", calls: Sequence[dict[str, Any]] = ()) -> str:
        """Return the marker before the text of such a message, or "" if there is none."""
        before, text, _ = self._render_content(reasoning, TEXT, calls).partition(TEXT)
        has_sentinel = "qq" in before
        is_marker = bool(text) and not has_sentinel and len(before) <= MAX_MARKER_LENGTH
        # Without a generation prompt, the header of the turn would pass for a marker.
        # It shows by the EOS token that ends the user's turn.
        has_header = self._contains_eos(before)
        return before.lstrip() if is_marker and not has_header else ""

    def _add_text_markers(self, tool_format: ToolCallFormat) -> ToolCallFormat:
        """Return `tool_format` with the markers that the template puts around ordinary text."""
        begins = [
            self._learn_text_begin(reasoning, calls)
            for reasoning in ("", REASONING)
            for calls in ([], [_SIMPLE_ARGS])
        ]
        end = self._truncate_at_eos(_text_after(self._render_content(text=TEXT), TEXT)).strip()
        return replace(
            tool_format,
            text_begins=tuple(dict.fromkeys(filter(None, begins))),
            text_end=end[:MAX_MARKER_LENGTH] if TAG.match(end) else "",
        )

    def _learn_calls(self, sample: str) -> ToolCallFormat:
        """Derive the format from a `sample` with one call. Raises `ValueError`."""
        if f"to=functions.{NAME}" in sample and "<|channel|>" in sample:
            # gpt-oss writes calls differently from its template, so its format is built in.
            header = _insert_placeholders(_text_before(sample, "{"))
            is_parallel = SECOND_NAME in self._render_content(calls=[_SIMPLE_ARGS, _SIMPLE_ARGS])
            return replace(HARMONY_FORMAT, other_call_begins=(header,), is_parallel=is_parallel)
        tool_format, body = self._learn_notation(sample)
        body = _insert_placeholders(body)
        at_start, tail = _insert_placeholders(sample).split(body)
        at_start = at_start.lstrip()
        tail = self._truncate_at_eos(tail)
        # What precedes the first body may depend on whether text or reasoning came before.
        after_text = self._learn_call_prefix(body, text=TEXT, default=at_start)
        after_reasoning = self._learn_call_prefix(body, reasoning=REASONING, default=at_start)
        # What all three end with belongs to the calls. What comes before that is each one's lead.
        head = _common_suffix(at_start, _common_suffix(after_text, after_reasoning))
        unsorted = self._render_content(calls=[{SECOND_KEY: VALUE, KEY: VALUE}])
        tool_format = replace(
            self._add_text_markers(tool_format),
            sorts_keys=unsorted.find(KEY) < unsorted.find(SECOND_KEY),
            lead_at_start=at_start.removesuffix(head),
            lead_after_text=after_text.removesuffix(head),
            lead_after_reasoning=after_reasoning.removesuffix(head),
        )
        return self._learn_call_delimiters(tool_format, head, body, tail)

    def _learn_call_prefix(
        self, body: str, *, default: str, reasoning: str = "", text: str = ""
    ) -> str:
        """Return what is printed between `text` or `reasoning` and the body of a call after it."""
        content = self._render_content(reasoning, text, [_SIMPLE_ARGS])
        _, _, call = content.rpartition(text or reasoning)
        prefix, printed_body, _ = _insert_placeholders(call).partition(body)
        is_one_turn = not self._contains_eos(prefix)
        return prefix.lstrip() if printed_body and is_one_turn else default

    def _learn_call_delimiters(
        self, tool_format: ToolCallFormat, head: str, body: str, tail: str
    ) -> ToolCallFormat:
        """Render two calls, to tell the markers around each call from those around all of them.

        A single call is printed as `head + body + tail`.
        """
        two_calls = self._render_content(calls=[_SIMPLE_ARGS, _SIMPLE_ARGS])
        parts = _insert_placeholders(two_calls).split(body)
        if len(parts) != 3:  # The template did not print both calls.
            return replace(tool_format, call_begin=head, call_end=tail, is_parallel=False)
        _, between, last_tail = parts
        # Some templates close the section only after several calls.
        tail = max(tail, self._truncate_at_eos(last_tail), key=len)
        call_end, separator, call_begin = _split_between_items(head, between, tail)
        return replace(
            tool_format,
            section_begin=head.removesuffix(call_begin),
            call_begin=call_begin,
            call_end=call_end,
            separator=separator,
            section_end=tail.removeprefix(call_end),
        )

    def _learn_notation(self, sample: str) -> tuple[ToolCallFormat, str]:
        """Return the notation, and the body of the call in `sample`. Raises `ValueError`."""
        if arguments := re.search(rf'\{{\s*"{KEY}"\s*:\s*"{VALUE}"\s*\}}', sample):
            # The arguments are JSON. See whether an outer object has them together with the name.
            start = sample.rfind("{", 0, arguments.start())
            body = sample[start : sample.find("}", arguments.end()) + 1]
            with suppress(ValueError):
                if NAME in body and json.loads(body):
                    envelope = _insert_placeholders(body.replace(arguments[0], "{arguments}"))
                    return ToolCallFormat("object", envelope=envelope), body
            return ToolCallFormat("json"), arguments[0]
        if call := re.search(rf"""{NAME}\(\s*{KEY}\s*=\s*(["']?){VALUE}\1\s*\)""", sample):
            return ToolCallFormat("python"), call[0]
        if arguments := re.search(rf"\{{\s*{KEY}:\s*(\S+){VALUE}\1\s*\}}", sample):
            return ToolCallFormat("quoted", quote=arguments[1]), arguments[0]
        tags = self._learn_tags(sample)
        body = tags.begin_for("string") + VALUE + tags.end
        return ToolCallFormat("tags", tags=tags), body.replace("{key}", KEY)

    def _learn_tags(self, sample: str) -> ArgumentTags:
        """Derive the tags around arguments from a `sample` with one call. Raises `ValueError`."""
        # For "<f><arg=KEY>VALUE</arg></f>": head is "<f><arg=", middle ">", tail "</arg></f>".
        before_value, tail = sample.split(VALUE)
        head, middle = before_value.split(KEY, 1)
        _, between, _ = self._render_content(calls=[{KEY: VALUE, SECOND_KEY: VALUE}]).split(VALUE)
        end, separator, before_key = _split_between_items(
            head, _text_before(between, SECOND_KEY), tail
        )
        if not end:
            raise ValueError("nothing ends a value")
        middle, type_names = self._learn_type_names(middle)
        # If an array's item gets tags like an argument, the format nests tags instead of JSON.
        array = _text_after(self._render_content(calls=[{"arrayqq": [VALUE]}]), "arrayqq")
        item = re.search(rf"{re.escape(before_key)}(\w+){re.escape(middle)}{VALUE}", array)
        return ArgumentTags(
            begin=(before_key + KEY + middle).replace(KEY, "{key}"),
            end=end.replace(KEY, "{key}"),
            separator=separator,
            type_names=type_names,
            item_key=item[1] if item else "",
            has_cdata="<![CDATA[" in self._render_content(calls=[_CODE_ARGS])
            and "CDATA" not in middle,
        )

    def _learn_type_names(self, middle: str) -> tuple[str, tuple[tuple[str, str], ...]]:
        """Find a word between key and value that depends on the value's type.

        Returns `middle` with a placeholder for that word, and the word for each type.
        """
        sample = self._render_content(
            calls=[{f"{name}qq": make() for name, make in JSON_TYPES.items()}]
        )
        for word in re.finditer(r"\w+", middle):
            before = middle[: word.start()]
            after = middle[word.end() :]
            pattern = rf"({'|'.join(JSON_TYPES)})qq{re.escape(before)}(\w+){re.escape(after)}"
            names = dict(re.findall(pattern, sample))
            if len(set(names.values())) > 1:
                return before + "{type}" + after, tuple(names.items())
        return middle, ()

    def _check_round_trip(self, tool_format: ToolCallFormat) -> None:
        """Raise `ValueError` unless the parser reads back what the template prints."""
        cases: list[list[dict[str, Any]]] = [[_SIMPLE_ARGS], [{}], [_SIMPLE_ARGS, _SIMPLE_ARGS]]
        if tool_format.notation != "python":
            # Many templates forget to escape Python's literals. Their models know better.
            cases += [[_CODE_ARGS], [_TYPED_ARGS]]
        for calls in cases:
            self._check_output(tool_format, self._render_content(calls=calls), calls)
        for content in (
            self._render_content("", TEXT, [_SIMPLE_ARGS]),
            self._render_content(REASONING, "", [_SIMPLE_ARGS]),
        ):
            # Calls without a marker can only begin an output.
            if tool_format.trigger and VALUE in self._truncate_at_eos(content).rpartition(TEXT)[2]:
                self._check_output(tool_format, content, [_SIMPLE_ARGS])

    def _check_output(
        self, tool_format: ToolCallFormat, content: str, calls: list[dict[str, Any]]
    ) -> None:
        """Raise `ValueError` unless `content` parses to calls with the arguments `calls`."""
        last_name_offset = content.rfind(_TOOLS[len(calls) - 1].name)
        if last_name_offset < 0 and calls != [_SIMPLE_ARGS]:
            return  # The template has no way to write this.
        types = {key: {"type": get_json_type(value)} for key, value in calls[0].items()}
        tools = [replace(tool, parameters={"properties": types}) for tool in _TOOLS]
        parser = OutputParser(tool_format, tools)
        # End the output at the first EOS after the last call's name, and keep any earlier one.
        parsed = parser.finish(
            content[:last_name_offset] + self._truncate_at_eos(content[last_name_offset:])
        )
        text = parsed.content
        actual = [(call.name, json.loads(call.arguments)) for call in parsed.calls]
        expected = [(tool.name, call) for tool, call in zip(_TOOLS, calls, strict=False)]
        if actual != expected or text.strip() not in ("", TEXT, REASONING):
            raise ValueError(f"{content!r} is read as {actual!r} and {text!r}")


def _text_before(text: str, separator: str) -> str:
    before, _, _ = text.partition(separator)
    return before


def _text_after(text: str, separator: str) -> str:
    _, _, after = text.partition(separator)
    return after


def _assume_format(source: str, vocabulary: Collection[str]) -> ToolCallFormat:
    """Choose the format for a template that has printed no call."""
    formats = FALLBACK_FORMATS | {"<tool_call>": GENERIC_FORMAT}
    markers = [marker for marker in formats if marker in source]
    if not markers and re.search(r"\bin\s+\S*tool_calls", source):
        # The template has a loop over calls, so it has a format, which pxd could not learn.
        return replace(GENERIC_FORMAT, refusal="its chat template fails to print tool calls")
    markers += [marker for marker in formats if marker in vocabulary]
    return formats[markers[0]] if markers else GENERIC_FORMAT


def _insert_placeholders(text: str) -> str:
    """Replace the sample calls' names, ids and numbers with `{name}`, `{id}` and `{number}`."""
    text = re.sub(f"{NAME}|{SECOND_NAME}", "{name}", text)
    text = re.sub(r"idqq\d+", "{id}", text)
    # Calls are counted from 0 or from 1.
    # So match 0, 1 or 2, unless it is part of a word or a longer number. "_" may precede it.
    return re.sub(r"(?<![^\W_])[012](?!\w)", "{number}", text)


def _strip_common_prefix(prompt: str, turn: str) -> tuple[str, str]:
    """Return both texts from where they differ in more than white space."""
    for piece in _PIECE.findall(prompt):
        if piece.isspace():
            continue
        if not turn.lstrip().startswith(piece):
            # A prompt may have further instructions before the assistant's header.
            header_end = _PIECE.findall(prompt.rstrip())[-1]
            return prompt, turn.removeprefix(header_end) if TAG.match(header_end) else turn
        prompt = prompt.lstrip().removeprefix(piece)
        turn = turn.lstrip().removeprefix(piece)
    return prompt, turn


def _common_pieces(first: Sequence[str], second: Sequence[str]) -> list[str]:
    common = []
    for piece, other in zip(first, second, strict=False):
        if piece != other:
            break
        common.append(piece)
    return common


def _common_suffix(first: str, second: str) -> str:
    pieces = _common_pieces(_PIECE.findall(first)[::-1], _PIECE.findall(second)[::-1])
    return "".join(reversed(pieces))


def _split_between_items(head: str, between: str, tail: str) -> tuple[str, str, str]:
    """Split the text between two items into the first's end, a separator and the second's begin.

    `head` is the text before the first item of such a list, and `tail` the text after its last.
    For "[<c>A</c>,<c>B</c>]", the arguments are "[<c>", "</c>,<c>" and "</c>]", and the result
    is ("</c>", ",", "<c>").
    """
    # The offsets in `between` at which the first item ends, and the second begins.
    end = len("".join(_common_pieces(_PIECE.findall(between), _PIECE.findall(tail))))
    begin = len(between) - len(_common_suffix(head, between))
    if begin < end:
        # The text in between could belong to either. Cut it after a tag, if there is one.
        for cut in range(begin, end + 1):
            if between[:cut].endswith((">", "]")):
                return between[:cut], "", between[cut:]
        begin = end
    return between[:end], between[end:begin], between[begin:]
