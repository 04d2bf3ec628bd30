"""Learns from a chat template how its model writes reasoning, text and tool calls.

It renders assistant messages that consist of sentinels. What stands between the sentinels are the
markers. Then it renders calls with real values, and checks that the parser reads them back.

A *sentinel* is a made-up word that is easy to find again, and a *marker* is the fixed text that a
template puts around it. If a call renders as `<call>firstqq{"keyqq": "Valueqq"}</call>`, then the
JSON is its *body*, and its markers are `<call>{name}` and `</call>`.

With two calls, or two arguments, the text is `head ITEM joint ITEM tail`. What the joint shares
with the tail ends each item, what it shares with the head begins each, and the rest separates them.
Texts are compared in *pieces* (tags, words, single characters), so that no tag is cut in half.

Many lines unpack a `split`. For a template of another shape they raise `ValueError`, on purpose:
`tool_format` turns that into a refusal of tools.
"""

import json
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.reasoning import ReasoningMarkers
from pxd.chat.tools.tool_calls import ToolCallParser
from pxd.chat.tools.tool_formats import (
    ASSUMED,
    GENERIC,
    HARMONY,
    JSON_TYPES,
    MAX_MARKER_LENGTH,
    TAG,
    TAG_GROUP,
    ArgumentTags,
    ToolCallFormat,
    json_type_of,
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
_SIMPLE = {KEY: VALUE}
_CODE = {KEY: 'if a < b & c:\n    print("é\\n")'}
_TYPED = {"integerqq": 7, "booleanqq": True, "arrayqq": ["a b", "c"], "objectqq": {"d": [3.5]}}

_PIECE = re.compile(rf"{TAG.pattern}|\{{\w+\}}|\w+|.", re.DOTALL)
_QUOTED_CHARACTERS = 200


class FormatLearner:
    """Learns the formats of one template. `markers` are those of its reasoning, if it has any."""

    def __init__(
        self, render: RenderTurn, eos: Collection[str], known: ReasoningMarkers | None
    ) -> None:
        """Learn the reasoning markers.

        Args:
            eos: The texts of the tokens that end an output.
            known: The reasoning markers to use if the template prints no reasoning.
        """
        self._render = render
        self._eos = eos
        self._generation_prompt = render(None, _TOOLS)
        self.markers = self._learn_reasoning() or known
        if self.markers:
            self.markers = self.markers._replace(
                plain=self._text_begin().strip() or self.markers.plain,
                after=self._text_begin(REASONING).strip() or self.markers.after,
            )

    def tool_format(self, source: str, vocabulary: Collection[str]) -> ToolCallFormat:
        """Return the format of calls, which has a `refusal` if they cannot be read back.

        The template's `source` and the `vocabulary` count only if the template prints no calls.
        """
        sample = self._render_content(calls=[_SIMPLE])
        if NAME not in sample and VALUE not in sample:
            return self._with_text_markers(_assume_format(source, vocabulary))
        try:
            form = self._learn_calls(sample)
            # Raises for markers that are too long.
            msgspec.convert(msgspec.to_builtins(form), ToolCallFormat)
            self._check_round_trip(form)
        except (ValueError, msgspec.ValidationError):
            example = self._until_eos(sample).replace("qq", "").strip()[:_QUOTED_CHARACTERS]
            refusal = (
                f"its chat template writes calls in a syntax that pxd cannot read: {example!r}"
            )
            return self._with_text_markers(replace(GENERIC, refusal=refusal))
        if any(token in form.opening for token in self._eos):
            return replace(form, refusal="its calls begin with a token that ends its output")
        return form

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
        _, output = _remove_common_start(self._generation_prompt, turn)
        if self.markers is None:
            return output
        # Some models use this marker elsewhere too, so check that what precedes it is reasoning.
        before, end, after = output.partition(self.markers.end)
        before = before.strip()
        if end and (not before or REASONING in before or before.startswith(self.markers.begin)):
            return after
        return output

    def _until_eos(self, text: str) -> str:
        """Return `text` up to its first EOS token, without trailing white space."""
        for token in self._eos:
            text = text.partition(token)[0]
        return text.rstrip()

    def _learn_reasoning(self) -> ReasoningMarkers | None:
        """Return the markers around the reasoning, or None if the template prints none."""
        turn = self._render_message(REASONING, TEXT)
        if REASONING not in turn:
            # Some templates keep only the reasoning before a call.
            turn = self._render_message(REASONING, "", [_SIMPLE])
        before, _, after = turn.partition(REASONING)
        # The end marker is the first tag, or else the first line, after the reasoning.
        gap = re.split(f"{TEXT}|{NAME}", after)[0].strip()
        tag = TAG_GROUP.match(gap)
        end = tag[0] if tag else gap.partition("\n")[0]
        # The begin marker is what the message has before its reasoning, beyond the generation
        # prompt. If that is nothing, it may be what only the generation prompt has.
        prompt_rest, begin = _remove_common_start(self._generation_prompt, before)
        if not begin.strip() and end not in prompt_rest:
            begin = prompt_rest
        if not begin.strip():
            # The prompt opens the reasoning, with a marker of the same shape as the closing one.
            num_pieces = len(_PIECE.findall(end))
            last_line = before.rstrip().rpartition("\n")[2]
            begin = "".join(_PIECE.findall(last_line)[-num_pieces:])
            is_pair = any(word in end for word in re.findall("[A-Za-z]+", begin))
            if not is_pair and not (tag and TEXT in after):
                return None  # That is the turn's header, and all output would count as reasoning.
        if not end or not begin.strip() or len(begin + end) > MAX_MARKER_LENGTH:
            return None
        return ReasoningMarkers(begin.strip(), end)

    def _text_begin(self, reasoning: str = "", calls: Sequence[dict[str, Any]] = ()) -> str:
        """Return the marker before the text of such a message, or "" if there is none."""
        before, text, _ = self._render_content(reasoning, TEXT, calls).partition(TEXT)
        is_marker = bool(text) and "qq" not in before and len(before) <= MAX_MARKER_LENGTH
        # Without a generation prompt, the header of the turn would pass for a marker.
        has_header = self._until_eos(before) != before.rstrip()
        return before.lstrip() if is_marker and not has_header else ""

    def _with_text_markers(self, form: ToolCallFormat) -> ToolCallFormat:
        """Return `form` with the markers that the template puts around ordinary text."""
        begins = [
            self._text_begin(reasoning, calls)
            for reasoning in ("", REASONING)
            for calls in ([], [_SIMPLE])
        ]
        end = self._until_eos(self._render_content(text=TEXT).partition(TEXT)[2]).strip()
        return replace(
            form,
            text_begins=tuple(dict.fromkeys(filter(None, begins))),
            text_end=end[:MAX_MARKER_LENGTH] if TAG.match(end) else "",
        )

    def _learn_calls(self, sample: str) -> ToolCallFormat:
        """Derive the format from a `sample` with one call. Raises `ValueError`."""
        if f"to=functions.{NAME}" in sample and "<|channel|>" in sample:
            # gpt-oss writes calls differently from its template, so its format is built in.
            header = _with_placeholders(sample.partition("{")[0])
            is_parallel = SECOND_NAME in self._render_content(calls=[_SIMPLE, _SIMPLE])
            return replace(HARMONY, other_call_begins=(header,), is_parallel=is_parallel)
        form, body = self._learn_notation(sample)
        body = _with_placeholders(body)

        def split_at_bodies(text: str) -> list[str]:
            return _with_placeholders(text).split(body)

        first_head, tail = split_at_bodies(sample)
        tail = self._until_eos(tail)
        # A head is what precedes the first body. It may depend on what comes before the call.
        heads = [first_head.lstrip()]
        for reasoning, text in (("", TEXT), (REASONING, "")):
            content = self._render_content(reasoning, text, [_SIMPLE])
            content = content.rpartition(text or reasoning)[2]
            head, *rest = split_at_bodies(content)
            is_one_turn = self._until_eos(head) == head.rstrip()
            heads.append(head.lstrip() if rest and is_one_turn else heads[0])
        at_start, after_text, after_reasoning = heads
        # What all three end with belongs to the calls. What comes before that is each one's lead.
        head = _common_end(at_start, _common_end(after_text, after_reasoning))
        unsorted = self._render_content(calls=[{SECOND_KEY: VALUE, KEY: VALUE}])
        form = replace(
            self._with_text_markers(form),
            sorts_keys=unsorted.find(KEY) < unsorted.find(SECOND_KEY),
            lead_at_start=at_start.removesuffix(head),
            lead_after_text=after_text.removesuffix(head),
            lead_after_reasoning=after_reasoning.removesuffix(head),
        )

        # Two calls tell the markers of each call from those of the whole section.
        parts = split_at_bodies(self._render_content(calls=[_SIMPLE, _SIMPLE]))
        if len(parts) != 3:  # not (head, joint, tail): the template did not print both calls
            return replace(form, call_begin=head, call_end=tail, is_parallel=False)
        _, joint, last_tail = parts
        # Some templates close the section only after several calls.
        tail = max(tail, self._until_eos(last_tail), key=len)
        call_end, separator, call_begin = _split_joint(head, joint, tail)
        return replace(
            form,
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
                    envelope = _with_placeholders(body.replace(arguments[0], "{arguments}"))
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
        before_value, tail = sample.split(VALUE)
        head, middle = before_value.split(KEY, 1)  # `middle` is between key and value.
        _, joint, _ = self._render_content(calls=[{KEY: VALUE, SECOND_KEY: VALUE}]).split(VALUE)
        end, separator, before_key = _split_joint(head, joint.partition(SECOND_KEY)[0], tail)
        if not end:
            raise ValueError("nothing ends a value")
        middle, type_names = self._learn_type_names(middle)
        # If an array's item gets tags like an argument, the format nests tags instead of JSON.
        array = self._render_content(calls=[{"arrayqq": [VALUE]}]).partition("arrayqq")[2]
        item = re.search(rf"{re.escape(before_key)}(\w+){re.escape(middle)}{VALUE}", array)
        return ArgumentTags(
            begin=(before_key + KEY + middle).replace(KEY, "{key}"),
            end=end.replace(KEY, "{key}"),
            separator=separator,
            type_names=type_names,
            item_key=item[1] if item else "",
            has_cdata="<![CDATA[" in self._render_content(calls=[_CODE]) and "CDATA" not in middle,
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

    def _check_round_trip(self, form: ToolCallFormat) -> None:
        """Raise `ValueError` unless the parser reads back what the template prints."""
        cases: list[list[dict[str, Any]]] = [[_SIMPLE], [{}], [_SIMPLE, _SIMPLE]]
        if form.notation != "python":
            # Many templates forget to escape Python's literals. Their models know better.
            cases += [[_CODE], [_TYPED]]
        for calls in cases:
            self._check_output(form, self._render_content(calls=calls), calls)
        for content in (
            self._render_content("", TEXT, [_SIMPLE]),
            self._render_content(REASONING, "", [_SIMPLE]),
        ):
            # Calls without a marker can only begin an output.
            if form.trigger and VALUE in self._until_eos(content).rpartition(TEXT)[2]:
                self._check_output(form, content, [_SIMPLE])

    def _check_output(
        self, form: ToolCallFormat, content: str, calls: list[dict[str, Any]]
    ) -> None:
        """Raise `ValueError` unless `content` parses to calls with the arguments `calls`."""
        last_name_offset = content.rfind(_TOOLS[len(calls) - 1].name)
        if last_name_offset < 0 and calls != [_SIMPLE]:
            return  # The template has no way to write this.
        types = {key: {"type": json_type_of(value)} for key, value in calls[0].items()}
        tools = [replace(tool, parameters={"properties": types}) for tool in _TOOLS]
        parser = ToolCallParser(form, tools)
        text, deltas = parser.add(
            content[:last_name_offset] + self._until_eos(content[last_name_offset:])
        )
        last_text, last_deltas = parser.finish()
        text += last_text
        actual = [(call.name, json.loads(call.arguments)) for call in deltas + last_deltas]
        expected = [(tool.name, call) for tool, call in zip(_TOOLS, calls, strict=False)]
        if actual != expected or text.strip() not in ("", TEXT, REASONING):
            raise ValueError(f"{content!r} is read as {actual!r} and {text!r}")


def _assume_format(source: str, vocabulary: Collection[str]) -> ToolCallFormat:
    """Choose the format for a template that has printed no call."""
    formats = ASSUMED | {"<tool_call>": GENERIC}
    markers = [marker for marker in formats if marker in source]
    if not markers and re.search(r"\bin\s+\S*tool_calls", source):
        # The template has a loop over calls, so it has a format, which pxd could not learn.
        return replace(GENERIC, refusal="its chat template fails to print tool calls")
    markers += [marker for marker in formats if marker in vocabulary]
    return formats[markers[0]] if markers else GENERIC


def _with_placeholders(text: str) -> str:
    """Replace the sample calls' names, ids and numbers with `{name}`, `{id}` and `{number}`."""
    text = re.sub(f"{NAME}|{SECOND_NAME}", "{name}", text)
    text = re.sub(r"idqq\d+", "{id}", text)
    # Calls are counted from 0 or from 1.
    # So match 0, 1 or 2, unless it is part of a word or a longer number. "_" may precede it.
    return re.sub(r"(?<![^\W_])[012](?!\w)", "{number}", text)


def _remove_common_start(prompt: str, turn: str) -> tuple[str, str]:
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


def _common_end(first: str, second: str) -> str:
    pieces = _common_pieces(_PIECE.findall(first)[::-1], _PIECE.findall(second)[::-1])
    return "".join(reversed(pieces))


def _split_joint(head: str, joint: str, tail: str) -> tuple[str, str, str]:
    """Split the text between two items into the first's end, a separator and the second's begin.

    `head` is the text before the first item of such a list, and `tail` the text after its last.
    """
    end = len("".join(_common_pieces(_PIECE.findall(joint), _PIECE.findall(tail))))
    begin = len(joint) - len(_common_end(head, joint))
    if begin < end:
        # The text in between could belong to either. Cut it after a tag, if there is one.
        cuts = (cut for cut in range(begin, end + 1) if joint[:cut].endswith((">", "]")))
        begin = end = next(cuts, end)
    return joint[:end], joint[end:begin], joint[begin:]
