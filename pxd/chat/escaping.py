"""Keeps the texts of a chat from becoming control tokens, so that a file cannot forge a turn.

Texts get the cuts of `plain_text` before the template runs. The template's own markers have none.
"""

import json
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.plain_text import CUT, TokenCutter, any_of
from pxd.chat.prompt_checks import make_sentinel, make_sentinel_chat
from pxd.chat.template_renderer import PROBE_TOOLS

TryWrite = Callable[[Sequence[Message], Sequence[Tool]], str]
"""Returns the prompt for a chat and its tools; empty if the template refuses."""

_CONTROL_SHAPE = re.compile("<[|\uff5c].+[|\uff5c]>")
"""llama.cpp's converter takes these for control tokens, whatever their flag says."""
_SOFT_SWITCH = re.compile(r"/\w+")
"""A token that users are meant to type, such as GLM's `/nothink`."""


class ChatEscaper:
    """Cuts all control tokens in the texts of users and tools, and turn boundaries in the others.

    So a system prompt or an earlier answer can still use the markers of reasoning and tool calls.
    """

    def __init__(
        self,
        control_tokens: Collection[str],
        turn_boundaries: Collection[str],
        removed_by_template: re.Pattern[str],
    ) -> None:
        self._all = TokenCutter(control_tokens)
        self._boundaries = TokenCutter(turn_boundaries)
        self._boundary_prefixes = tuple(
            {token[:end] for token in turn_boundaries for end in range(1, len(token))}
        )
        self._removed = removed_by_template

    def escape_message(self, message: Message) -> Message:
        cutter = self._all if message.role in ("user", "tool") else self._boundaries
        return replace(
            message,
            content=self._cut_text(message.content, cutter),
            reasoning=self._cut_text(message.reasoning, cutter),
            calls=tuple(map(self._escape_call, message.calls)),
            tool_call_id=self._all.cut(message.tool_call_id),
            name=self._cut_name(message.name, self._all),
        )

    def escape_tool(self, tool: Tool) -> Tool:
        return replace(
            tool,
            name=self._cut_name(tool.name, self._all),
            description=self._cut_text(tool.description, self._all),
            parameters=self._cut_json(tool.parameters, self._all),
        )

    def _escape_call(self, call: ToolCall) -> ToolCall:
        arguments = self._cut_text(call.arguments, self._boundaries)
        # Most templates get the parsed value, in which a JSON escape may have become a marker.
        with suppress(ValueError):
            value = json.loads(call.arguments)
            escaped = self._cut_json(value, self._boundaries)
            if escaped != value:
                arguments = json.dumps(escaped, ensure_ascii=False)
        return ToolCall(self._all.cut(call.id), self._cut_name(call.name, self._all), arguments)

    def _cut_json(self, value: Any, cutter: TokenCutter) -> Any:
        if isinstance(value, dict):
            return {
                self._cut_name(key, cutter): self._cut_json(member, cutter)
                for key, member in value.items()
            }
        if isinstance(value, list):
            return [self._cut_json(item, cutter) for item in value]
        return self._cut_text(value, cutter) if isinstance(value, str) else value

    def _cut_name(self, name: str, cutter: TokenCutter) -> str:
        if name.isidentifier():
            return cutter.cut(name)
        # Some templates print a name as a tag, which would complete "|im_end|".
        return cutter.cut(f"<{name}>")[1:-1]

    def _cut_text(self, text: str, cutter: TokenCutter) -> str:
        text = cutter.cut(text)
        # A template that removes reasoning would make a boundary of "<tu<channel|>rn|>".
        text = self._all.cut_after(text, self._boundary_prefixes)
        # A template that removes "/think" would make a marker of "<|im_/thinkend|>".
        rest, num_removed = self._removed.subn("", text)
        # Nested ones, as in "/th/thinkink", are always cut: unwrapping them takes quadratic time.
        if num_removed and (cutter.has_token(rest) or self._removed.search(rest)):
            return self._removed.sub(rf"{CUT}\g<0>", text)
        return text


def find_control_tokens(
    try_write: TryWrite, known_text: str, added: Collection[str], special: Collection[str]
) -> set[str]:
    """Return those of the `added` tokens that are `special`, or are markers of the template.

    `known_text` has the template's source, and the markers of its model's output. Other added
    tokens, such as Gemma's `<table>`, are how the model reads ordinary text.
    """
    # A template may assemble a marker, so its source is not enough.
    text = known_text + _write_dialogues(try_write) + _write_tool_use(try_write)
    control = {
        token
        for token in added
        if token in special or _CONTROL_SHAPE.fullmatch(token) or (_is_tag(token) and token in text)
    }
    return {token for token in control if not _SOFT_SWITCH.fullmatch(token)}


def find_turn_boundaries(
    try_write: TryWrite, output_markers: str, control_tokens: set[str], eos: Collection[str]
) -> set[str]:
    """Return those of `control_tokens` that begin or end a turn.

    `output_markers` is a text with the markers of reasoning and tool calls.
    """
    find_tokens = re.compile(any_of(control_tokens)).findall
    within_turn = set(find_tokens(output_markers))
    dialogues = _write_dialogues(try_write)
    boundaries = set(find_tokens(dialogues)) - within_turn
    # What leads to a user's turn always counts: gpt-oss has the same tokens around its reasoning.
    boundaries.update(find_tokens(_text_between(dialogues, make_sentinel(2), make_sentinel(3))))
    # A tool's turn may begin with a token of its own, such as Mistral's [TOOL_RESULTS].
    before_result = _text_between(_write_tool_use(try_write), make_sentinel(1), make_sentinel(2))
    openers = [token for token in find_tokens(before_result) if token not in {*within_turn, *eos}]
    return boundaries.union(openers[:1], control_tokens.intersection(eos))


def _is_tag(token: str) -> bool:
    """Whether a token has both letters and punctuation, unlike words, indentation and operators."""
    return bool(re.search("[A-Za-z]", token) and re.search(r"[^\w\s\u2581]", token))


def _write_dialogues(try_write: TryWrite) -> str:
    """Render chats with all roles but the tool's. Sentinels 2 and 3 are an answer and its reply."""
    return "".join(
        try_write(make_sentinel_chat((role, "user", "assistant", "user")), ())
        for role in ("system", "developer")
    )


def _write_tool_use(try_write: TryWrite) -> str:
    """Render a call whose argument is sentinel 1, and whose result is sentinel 2."""
    call = ToolCall("call00001", PROBE_TOOLS[0].name, json.dumps({"x": make_sentinel(1)}))
    chat = [
        Message("user", make_sentinel(0)),
        Message("assistant", "", calls=(call,)),
        Message("tool", make_sentinel(2), tool_call_id=call.id),
    ]
    return try_write(chat, PROBE_TOOLS)


def _text_between(text: str, begin: str, end: str) -> str:
    return text.partition(begin)[2].partition(end)[0]
