"""Rewrites chat messages into a form that the model's chat template accepts.

Each rewriting leaves the beginning of a growing conversation as it was, so that its KV can be used
again.
"""

from collections.abc import Sequence

import msgspec

from pxd.models.conversation import Message, Tool, ToolCall

Chat = Sequence[Message]

SYSTEM = ("system", "developer")

_OFFER = """You may call functions to help with what the user asks. These are their signatures:
<tools>
{tools}
</tools>
To call a function, answer with a JSON object of its name and arguments, like this:
<tool_call>
{{"name": "function-name", "arguments": {{"argument-name": "value"}}}}
</tool_call>"""


def as_function(tool: Tool) -> dict[str, object]:
    """A tool as OpenAI's API and most templates have it."""
    function = {
        "name": tool.name,
        "description": tool.description,
        # Many templates go through the properties without looking whether there are any.
        "parameters": {"type": "object", "properties": {}, **tool.parameters},
    }
    return {"type": "function", "function": function}


def with_tools(chat: Chat, tools: Sequence[Tool]) -> list[Message]:
    """Have the system message say which tools there are, and how to call them."""
    listed = "\n".join(msgspec.json.encode(as_function(tool)).decode() for tool in tools)
    offer = Message("system", _OFFER.format(tools=listed))
    return [*chat[:1], offer, *chat[1:]] if chat[0].role in SYSTEM else [offer, *chat]


def calls_apart(chat: Chat) -> list[Message]:
    """Give each call a message of its own, with its result right behind it."""
    apart: list[Message] = []
    for message in chat:
        if message.calls:
            if message.content:
                apart.append(Message("assistant", message.content))
            thoughts = [message.thought, *[""] * len(message.calls)]
            apart += [
                Message("assistant", "", thought, (call,))
                for thought, call in zip(thoughts, message.calls, strict=False)
            ]
        elif message.role == "tool":
            apart.insert(_behind_call(apart, message.answers), message)
        else:
            apart.append(message)
    return apart


def _behind_call(chat: Chat, name: str) -> int:
    for place in range(len(chat) - 1, -1, -1):
        if any(call.id == name for call in chat[place].calls):
            return place + 1
        if chat[place].role == "user":
            break
    return len(chat)


def calls_told(chat: Chat) -> list[Message]:
    """Write calls and their results as text, as `with_tools` asks for it."""
    told = []
    for message in chat:
        if message.role == "tool":
            message = Message("user", f"<tool_response>\n{message.content}\n</tool_response>")
        elif message.calls:
            texts = filter(None, (message.content, *map(_told, message.calls)))
            message = Message(message.role, "\n".join(texts), message.thought)
        told.append(message)
    return told


def _told(call: ToolCall) -> str:
    name = msgspec.json.encode(call.name).decode()
    return f'<tool_call>\n{{"name": {name}, "arguments": {call.arguments}}}\n</tool_call>'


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
            "\n\n".join(filter(None, (before.thought, message.thought))),
            before.calls + message.calls,
        )
    return turns
