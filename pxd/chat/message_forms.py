"""Rewrites chat messages into a form that the model's chat template accepts.

Each rewriting leaves the beginning of a growing conversation as it was, so that it hits the prefix
cache.

Templates differ in what they can print: some know no system role or tools, and some demand that
user and assistant alternate. `ChatTemplate` first applies `canonical`, and then tries combinations
of the other functions until nothing is lost. None of them changes its argument.

A *result* is a message with the role "tool". A *mark* is the one character that stands for an image
in a message's text.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any

import msgspec
from msgspec.structs import replace

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.images.image_marks import MARK, number_of
from pxd.chat.tools.tool_formats import ToolCallFormat

Chat = Sequence[Message]

SYSTEM = ("system", "developer")

_OFFER = """You may call functions to help with what the user asks. These are their signatures:
<tools>
{tools}
</tools>
To call a function, answer with {notation}its name and arguments, like this:
{example}"""
_EXAMPLE = ToolCall("call00001", "function-name", '{"argument-name": "value"}')


_QUOTED_ARGUMENTS = 200
"""How many characters of a call's arguments are quoted in the label of its result."""


def canonical(chat: Chat) -> list[Message]:
    """Normalize a chat, so that it is the same whichever API it came through.

    Most templates print neither names nor call ids. So speakers' names move into the text, and
    tool results are put in the order of their calls.
    """
    assistant_names = {message.name for message in chat if message.role == "assistant"} - {""}
    matcher = _ResultMatcher()
    normalized: list[Message] = []
    for are_results, messages in groupby(chat, lambda message: message.role == "tool"):
        if are_results:
            normalized += matcher.in_order(list(messages))
            continue
        for message in messages:
            # A single assistant would only learn to begin its responses with its name.
            shows_name = message.role != "assistant" or len(assistant_names) > 1
            if shows_name and message.content and message.name not in ("", message.role):
                message = replace(message, content=f"{message.name}: {message.content}")
            if message.role == "assistant":
                message = replace(message, calls=tuple(map(_normalize_arguments, message.calls)))
                same_turn = bool(normalized) and normalized[-1].role == "assistant"
                matcher.expect(message.calls, same_turn=same_turn)
            normalized.append(message)
    return normalized


def _normalize_arguments(call: ToolCall) -> ToolCall:
    """Format a call's arguments as `pxd.chat.tools.call_reader` does, if they are JSON."""
    with suppress(ValueError):
        value = json.loads(call.arguments or "{}")
        text = json.dumps(value, ensure_ascii=False, allow_nan=False)
        # Raises for a lone surrogate, which no tokenizer takes.
        text.encode()
        return replace(call, arguments=text)
    return call


class _ResultMatcher:
    """Matches results with calls. Calls are numbered through the whole chat."""

    def __init__(self) -> None:
        self._calls: list[ToolCall] = []
        # The number of the latest call with each id, and with each tool name.
        self._by_id: dict[str, int] = {}
        self._by_name: dict[str, int] = {}
        self._unanswered: list[int] = []  # of the assistant's latest turn
        # The call that a model would assume the next result to answer.
        self._expected_number = 0
        # Each call's position in its turn, from 1.
        self._positions: list[int] = []

    def expect(self, calls: Sequence[ToolCall], *, same_turn: bool) -> None:
        """Note the calls of an assistant's message."""
        if not same_turn:
            self._unanswered = []
            self._expected_number = len(self._calls)
        for call in calls:
            number = len(self._calls)
            self._by_id[call.id] = number
            self._by_name[call.name] = number
            self._unanswered.append(number)
            self._positions.append(len(self._unanswered))
            self._calls.append(call)

    def in_order(self, results: Sequence[Message]) -> list[Message]:
        """Sort results by their calls. Where that is not enough, because a result is missing or
        late, its text names the call."""
        # Results with a known id are matched first.
        results = sorted(results, key=lambda result: result.tool_call_id not in self._by_id)
        matched = [(self._claim_call(result), result) for result in results]
        first = self._expected_number
        ordered = []
        # Sort by call number. Numbers below `first` go last: late results, and -1 for no match.
        for number, result in sorted(matched, key=lambda pair: (pair[0] < first, pair[0])):
            if number >= 0:
                call = self._calls[number]
                result = replace(result, tool_call_id=call.id)
                if number != self._expected_number:
                    called = f"{call.name}({call.arguments[:_QUOTED_ARGUMENTS]})"
                    label = f"Result of call {self._positions[number]}, {called}:"
                    result = replace(result, content=f"{label}\n{result.content}")
            self._expected_number += 1
            ordered.append(result)
        return ordered

    def _claim_call(self, result: Message) -> int:
        """Return the number of a result's call, or -1, and mark that call as answered.

        Match by id, or else by the tool's name: the first unanswered such call, or the latest.
        If neither is known, take the first unanswered call of any tool.
        """
        calls = self._calls
        unanswered = self._unanswered
        if result.tool_call_id in self._by_id:
            fitting = (number for number in unanswered if calls[number].id == result.tool_call_id)
            number = next(fitting, self._by_id[result.tool_call_id])
        elif result.name in self._by_name:
            fitting = (number for number in unanswered if calls[number].name == result.name)
            number = next(fitting, self._by_name[result.name])
        else:
            number = unanswered[0] if unanswered else -1
        if number in unanswered:
            unanswered.remove(number)
        return number


def as_function(tool: Tool) -> dict[str, object]:
    """Return a tool in the form of OpenAI's API, which most templates expect."""
    function = {
        "name": tool.name,
        "description": tool.description,
        # Many templates go through the properties without checking whether there are any.
        "parameters": {"type": "object", "properties": {}, **tool.parameters},
    }
    return {"type": "function", "function": function}


def with_plain_schema(tool: Tool) -> Tool:
    """Rewrite a tool for templates that expect each type, description and default to be a text."""
    return replace(tool, parameters=_plain_schema({"type": "object", **tool.parameters}))


def _plain_schema(schema: Any) -> dict[str, Any]:
    plain: dict[str, Any] = {"type": "any", "description": ""}
    if isinstance(schema, dict):
        plain |= schema
    if isinstance(plain["type"], list):
        plain["type"] = " | ".join(map(str, plain["type"]))
    if not isinstance(plain.get("default", ""), str):
        plain["default"] = json.dumps(plain["default"], ensure_ascii=False)
    if plain["type"] == "array":
        plain["items"] = _plain_schema(plain.get("items"))
    if isinstance(properties := plain.get("properties"), dict):
        plain["properties"] = {key: _plain_schema(part) for key, part in properties.items()}
    return plain


def with_tools(chat: Chat, tools: Sequence[Tool], form: ToolCallFormat) -> list[Message]:
    """Add a system message that lists the tools, and says how to call them."""
    listed = "\n".join(msgspec.json.encode(as_function(tool)).decode() for tool in tools)
    notation = "a JSON object of " if form.notation == "object" else ""
    text = _OFFER.format(tools=listed, notation=notation, example=form.write([_EXAMPLE]))
    offer = Message("system", text)
    return [*chat[:1], offer, *chat[1:]] if chat[0].role in SYSTEM else [offer, *chat]


def calls_apart(chat: Chat) -> list[Message]:
    """Give each call a message of its own, with its result right behind it."""
    apart: list[Message] = []
    for message in chat:
        if message.calls:
            if message.content:
                apart.append(Message("assistant", message.content))
            for index, call in enumerate(message.calls):
                reasoning = message.reasoning if index == 0 else ""
                apart.append(Message("assistant", "", reasoning, (call,)))
        elif message.role == "tool":
            apart.insert(_index_after_call(apart, message.tool_call_id), message)
        else:
            apart.append(message)
    return apart


def _index_after_call(chat: Chat, call_id: str) -> int:
    """Return the index after this call's message; the end if it is not in the current turn."""
    for index in range(len(chat) - 1, -1, -1):
        if any(call.id == call_id for call in chat[index].calls):
            return index + 1
        if chat[index].role == "user":
            break
    return len(chat)


def calls_as_text(chat: Chat, form: ToolCallFormat) -> list[Message]:
    """Write calls into the text of their messages."""
    as_text = []
    for message in chat:
        if message.calls:
            texts = filter(None, (message.content, form.write(message.calls)))
            message = Message(message.role, "\n".join(texts), message.reasoning)
        as_text.append(message)
    return as_text


def results_by_user(chat: Chat) -> list[Message]:
    """Turn tool results into user messages."""
    return [
        Message("user", f"<tool_response>\n{message.content}\n</tool_response>")
        if message.role == "tool"
        else message
        for message in chat
    ]


def taking_turns(chat: Chat, *, system: bool) -> list[Message]:
    """Merge consecutive messages of one role, so that user and assistant alternate.

    `system` says whether the template takes a leading system message. Any other system message
    becomes a user message.
    """
    keeps_system = system and any(message.role == "user" for message in chat)
    turns: list[Message] = []
    for message in chat:
        previous = turns[-1] if turns else None
        if message.role in SYSTEM:
            is_leading = keeps_system and (previous is None or previous.role == "system")
            message = Message("system" if is_leading else "user", message.content)
        if message.role == "assistant" and not (message.content.strip() or message.calls):
            continue
        if previous is None or previous.role != message.role or message.role == "tool":
            turns.append(message)
            continue
        turns[-1] = Message(
            message.role,
            "\n\n".join(filter(None, (previous.content, message.content))),
            "\n\n".join(filter(None, (previous.reasoning, message.reasoning))),
            previous.calls + message.calls,
        )
    return turns


def images_by_user(chat: Chat, *, alternating: bool) -> list[Message]:
    """Move the images of other roles into the user's next turn, and leave a reference to each.

    If `alternating`, the assistant speaks between a result and the user, as Mistral's templates
    demand.
    """
    moved: list[Message] = []
    pending_images = ""

    # `pending_images` has the references and marks that wait for the next user message.
    def add_user(message: Message) -> None:
        nonlocal pending_images
        if alternating and moved[-1].role == "tool":
            moved.append(Message("assistant", "I will look at the images."))
        moved.append(replace(message, content=pending_images + message.content))
        pending_images = ""

    for message in chat:
        if pending_images and message.role == "user":
            add_user(message)
            continue
        if pending_images and message.role == "assistant":
            add_user(Message("user", ""))
        if message.role != "user":
            pending_images += "".join(
                _reference(mark) + mark for mark in MARK.findall(message.content)
            )
            content = MARK.sub(lambda mark: _reference(mark[0]), message.content)
            message = replace(message, content=content)
        moved.append(message)
    if pending_images:
        add_user(Message("user", ""))
    return moved


def _reference(mark: str) -> str:
    return f"[Image {number_of(mark) + 1}]"
