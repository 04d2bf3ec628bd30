"""Rewrites chat messages into a form that the model's chat template accepts.

Each rewriting leaves the beginning of a growing conversation as it was, so that it hits the prefix
cache.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any

import msgspec
from msgspec.structs import replace

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.image_marks import MARK, number_of
from pxd.chat.tool_formats import ToolCallFormat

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
"""Characters of a call's arguments by which a result names it."""


def canonical(chat: Chat) -> list[Message]:
    """The chat in the one form that it has in all dialects, and that says by order and text alone
    who speaks and which call a result answers: most templates print neither names nor ids."""
    assistants = {message.name for message in chat if message.role == "assistant"} - {""}
    results, written = _Results(), list[Message]()
    for are_results, messages in groupby(chat, lambda message: message.role == "tool"):
        if are_results:
            written += results.in_order(list(messages))
            continue
        for message in messages:
            # A single assistant would only learn to begin its responses with its name.
            named = message.role != "assistant" or len(assistants) > 1
            if named and message.content and message.name not in ("", message.role):
                message = replace(message, content=f"{message.name}: {message.content}")
            if message.role == "assistant":
                message = replace(message, calls=tuple(map(_respelled, message.calls)))
                same_turn = bool(written) and written[-1].role == "assistant"
                results.expect(message.calls, same_turn=same_turn)
            written.append(message)
    return written


def _respelled(call: ToolCall) -> ToolCall:
    """The call with its arguments as `pxd.chat.call_reader` writes them, if they are JSON."""
    with suppress(ValueError):
        value = json.loads(call.arguments or "{}")
        text = json.dumps(value, ensure_ascii=False, allow_nan=False)
        # Raises for half a character, which no tokenizer takes.
        text.encode()
        return replace(call, arguments=text)
    return call


class _Results:
    """Matches results with calls. Calls are numbered through the whole chat."""

    def __init__(self) -> None:
        self._calls: list[ToolCall] = []
        self._by_id: dict[str, int] = {}
        self._by_name: dict[str, int] = {}
        self._unanswered: list[int] = []
        # The call that a model takes the next result for.
        self._next = 0
        # Each call's position in its turn, from 1.
        self._positions: list[int] = []

    def expect(self, calls: Sequence[ToolCall], *, same_turn: bool) -> None:
        """Note the calls of an assistant's message."""
        if not same_turn:
            self._unanswered, self._next = [], len(self._calls)
        for call in calls:
            self._by_id[call.id] = self._by_name[call.name] = len(self._calls)
            self._unanswered.append(len(self._calls))
            self._positions.append(len(self._unanswered))
            self._calls.append(call)

    def in_order(self, results: Sequence[Message]) -> list[Message]:
        """Sort results by their calls. Where that is not enough, because a result is missing or
        late, its text names the call."""
        # Those with an id choose first.
        results = sorted(results, key=lambda result: result.tool_call_id not in self._by_id)
        matched = [(self._match(result), result) for result in results]
        first, ordered = self._next, []
        for number, result in sorted(matched, key=lambda pair: (pair[0] < first, pair[0])):
            if number >= 0:
                call = self._calls[number]
                result = replace(result, tool_call_id=call.id)
                if number != self._next:
                    called = f"{call.name}({call.arguments[:_QUOTED_ARGUMENTS]})"
                    label = f"Result of call {self._positions[number]}, {called}:"
                    result = replace(result, content=f"{label}\n{result.content}")
            self._next += 1
            ordered.append(result)
        return ordered

    def _match(self, result: Message) -> int:
        """The number of a result's call; -1 if there is none. Without a known id, it is a call of
        the tool that the result names, or else of any: the first unanswered one, or the latest."""
        calls, unanswered = self._calls, self._unanswered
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
    """A tool as OpenAI's API and most templates have it."""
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
    plain: dict[str, Any] = {"type": "any", "description": ""} | (
        schema if isinstance(schema, dict) else {}
    )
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
    """Have the system message say which tools there are, and how to call them."""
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
            reasonings = [message.reasoning, *[""] * len(message.calls)]
            apart += [
                Message("assistant", "", reasoning, (call,))
                for reasoning, call in zip(reasonings, message.calls, strict=False)
            ]
        elif message.role == "tool":
            apart.insert(_behind_call(apart, message.tool_call_id), message)
        else:
            apart.append(message)
    return apart


def _behind_call(chat: Chat, name: str) -> int:
    for index in range(len(chat) - 1, -1, -1):
        if any(call.id == name for call in chat[index].calls):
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
    """Have the user report the results of calls."""
    return [
        Message("user", f"<tool_response>\n{message.content}\n</tool_response>")
        if message.role == "tool"
        else message
        for message in chat
    ]


def taking_turns(chat: Chat, *, system: bool) -> list[Message]:
    """Have user and assistant take turns, after at most one system message, if the template takes
    one at all. What further ones say, users say."""
    system = system and any(message.role == "user" for message in chat)
    turns: list[Message] = []
    for message in chat:
        before = turns[-1] if turns else None
        if message.role in SYSTEM:
            leads = system and (before is None or before.role == "system")
            message = Message("system" if leads else "user", message.content)
        if message.role == "assistant" and not (message.content.strip() or message.calls):
            continue
        if before is None or before.role != message.role or message.role == "tool":
            turns.append(message)
            continue
        turns[-1] = Message(
            message.role,
            "\n\n".join(filter(None, (before.content, message.content))),
            "\n\n".join(filter(None, (before.reasoning, message.reasoning))),
            before.calls + message.calls,
        )
    return turns


def images_by_user(chat: Chat, *, alternating: bool) -> list[Message]:
    """Move the images of all others into the user's next turn, and leave a reference to each.

    If `alternating`, the assistant speaks between a result and the user, as Mistral's templates
    demand.
    """
    moved: list[Message] = []
    waiting = ""

    def add_user(message: Message) -> None:
        nonlocal waiting
        if alternating and moved[-1].role == "tool":
            moved.append(Message("assistant", "I will look at the images."))
        moved.append(replace(message, content=waiting + message.content))
        waiting = ""

    for message in chat:
        if waiting and message.role == "user":
            add_user(message)
            continue
        if waiting and message.role == "assistant":
            add_user(Message("user", ""))
        if message.role != "user":
            waiting += "".join(_reference(mark) + mark for mark in MARK.findall(message.content))
            content = MARK.sub(lambda mark: _reference(mark[0]), message.content)
            message = replace(message, content=content)
        moved.append(message)
    if waiting:
        add_user(Message("user", ""))
    return moved


def _reference(mark: str) -> str:
    return f"[Image {number_of(mark) + 1}]"
