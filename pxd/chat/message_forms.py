"""Workarounds for chat templates that cannot render a chat as it is.

Some templates have no system role, some know nothing about tools, and some require user and
assistant to alternate. Each function here returns a copy of the chat that avoids one such problem.

A rewrite must keep earlier turns stable as the conversation grows, or the prefix cache would miss.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.images.image_marks import IMAGE_MARK, get_image_index
from pxd.chat.tools.tool_formats import ToolCallFormat

Chat = Sequence[Message]
Workaround = Callable[[Chat], list[Message]]

SYSTEM_ROLES = ("system", "developer")

_TOOLS_PROMPT = """\
You may call functions to help with what the user asks. These are their signatures:
<tools>
{tools}
</tools>
To call a function, answer with {notation}its name and arguments, like this:
{example}"""
_ADDED_TOOLS_PROMPT = """\
You can now also call these functions, in the same way as the others:
<tools>
{tools}
</tools>"""
_EXAMPLE_CALL = ToolCall("call00001", "function-name", '{"argument-name": "value"}')


def to_openai_tool(tool: Tool) -> dict[str, object]:
    """Return a tool in the form of OpenAI's API, which most templates expect."""
    function = {
        "name": tool.name,
        "description": tool.description,
        # Many templates go through the properties without checking whether there are any.
        "parameters": {"type": "object", "properties": {}, **tool.parameters},
    }
    return {"type": "function", "function": function}


def simplify_tool_schema(tool: Tool) -> Tool:
    """Rewrite a tool for templates that expect each type, description and default to be a text."""
    return replace(tool, parameters=_simplify_schema({"type": "object", **tool.parameters}))


def _simplify_schema(schema: Any) -> dict[str, Any]:
    plain: dict[str, Any] = {"type": "any", "description": ""}
    if isinstance(schema, dict):
        plain |= schema
    if isinstance(plain["type"], list):
        plain["type"] = " | ".join(map(str, plain["type"]))
    if not isinstance(plain.get("default", ""), str):
        plain["default"] = json.dumps(plain["default"], ensure_ascii=False)
    if plain["type"] == "array":
        plain["items"] = _simplify_schema(plain.get("items"))
    if isinstance(properties := plain.get("properties"), dict):
        plain["properties"] = {key: _simplify_schema(part) for key, part in properties.items()}
    return plain


def add_tools_prompt(
    chat: Chat, tools: Sequence[Tool], tool_format: ToolCallFormat
) -> list[Message]:
    """Add a system message that lists the tools, and says how to call them."""
    tools_prompt = Message("system", _write_tools_prompt(_TOOLS_PROMPT, tools, tool_format))
    return (
        [*chat[:1], tools_prompt, *chat[1:]]
        if chat[0].role in SYSTEM_ROLES
        else [tools_prompt, *chat]
    )


def append_tools(
    message: Message, tools: Sequence[Tool], tool_format: ToolCallFormat, *, explains_calls: bool
) -> Message:
    """End a message with the definitions of the tools that it adds."""
    if not tools:
        return message
    form = _TOOLS_PROMPT if explains_calls else _ADDED_TOOLS_PROMPT
    text = _write_tools_prompt(form, tools, tool_format)
    content = "\n\n".join(filter(None, (message.content, text)))
    return replace(message, content=content, added_tools=())


def _write_tools_prompt(form: str, tools: Sequence[Tool], tool_format: ToolCallFormat) -> str:
    listed = "\n".join(msgspec.json.encode(to_openai_tool(tool)).decode() for tool in tools)
    notation = "a JSON object of " if tool_format.notation == "object" else ""
    return form.format(tools=listed, notation=notation, example=tool_format.write([_EXAMPLE_CALL]))


def split_calls(chat: Chat, only_if: Callable[[Message], bool] = lambda _: True) -> list[Message]:
    """Give each call a message of its own, with its result right behind it.

    [assistant(A, B), tool(A), tool(B)] becomes [assistant(A), tool(A), assistant(B), tool(B)].
    """
    rewritten: list[Message] = []
    is_split = False
    for message in chat:
        if message.role == "assistant":
            is_split = bool(message.calls) and only_if(message)
        if is_split and message.calls:
            if message.content.strip():
                rewritten.append(Message("assistant", message.content))
            for index, call in enumerate(message.calls):
                reasoning = message.reasoning if index == 0 else ""
                rewritten.append(Message("assistant", "", reasoning, (call,)))
        elif is_split and message.role == "tool":
            rewritten.insert(_index_after_call(rewritten, message.tool_call_id), message)
        else:
            rewritten.append(message)
    return rewritten


def _index_after_call(chat: Chat, call_id: str) -> int:
    """Return the index after this call's message; the end if it is not in the current turn."""
    for index in range(len(chat) - 1, -1, -1):
        if any(call.id == call_id for call in chat[index].calls):
            return index + 1
        if chat[index].role == "user":
            break
    return len(chat)


def inline_tool_calls(chat: Chat, tool_format: ToolCallFormat) -> list[Message]:
    """Write calls into the text of their messages."""
    rewritten = []
    for message in chat:
        if message.calls:
            texts = filter(None, (message.content, tool_format.write(message.calls)))
            message = Message(message.role, "\n".join(texts), message.reasoning)
        rewritten.append(message)
    return rewritten


def convert_results_to_user_messages(chat: Chat) -> list[Message]:
    """Turn tool results into user messages."""
    return [
        Message("user", f"<tool_response>\n{message.content}\n</tool_response>")
        if message.role == "tool"
        else message
        for message in chat
    ]


def convert_late_results(chat: Chat) -> list[Message]:
    """Turn the results that follow neither a call nor another result into user messages."""
    rewritten: list[Message] = []
    for message in chat:
        follows_call = _ends_in_tool_loop(rewritten)
        rewritten += [message] if follows_call else convert_results_to_user_messages([message])
    return rewritten


def close_tool_loops(chat: Chat) -> list[Message]:
    """Put an answer before a user message that interrupts a tool loop, as Mistral demands."""
    rewritten: list[Message] = []
    for message in chat:
        if message.role == "user" and _ends_in_tool_loop(rewritten):
            subject = "the images" if IMAGE_MARK.search(message.content) else "your message"
            rewritten.append(Message("assistant", f"I will look at {subject}."))
        rewritten.append(message)
    return rewritten


def _ends_in_tool_loop(chat: Chat) -> bool:
    return bool(chat) and (chat[-1].role == "tool" or bool(chat[-1].calls))


def convert_late_system_messages(chat: Chat) -> list[Message]:
    """Turn all system messages but the leading ones into the user's text, where they stand."""
    rewritten: list[Message] = []
    for message in chat:
        if message.role in SYSTEM_ROLES and rewritten and rewritten[-1].role not in SYSTEM_ROLES:
            earlier = [rewritten.pop().content] if rewritten[-1].role == "user" else []
            message = Message("user", "\n\n".join(filter(None, (*earlier, message.content))))
        rewritten.append(message)
    return rewritten


def drop_empty_answers(chat: Chat) -> list[Message]:
    return [
        message
        for message in chat
        if message.role != "assistant" or message.content.strip() or message.calls
    ]


def merge_consecutive_roles(chat: Chat, *, supports_system_role: bool) -> list[Message]:
    """Merge consecutive messages of one role, so that user and assistant alternate.

    System messages become user messages, except for leading ones if `supports_system_role`.
    """
    keeps_system = supports_system_role and any(message.role == "user" for message in chat)
    turns: list[Message] = []
    for message in drop_empty_answers(chat):
        previous = turns[-1] if turns else None
        if message.role in SYSTEM_ROLES:
            is_leading = keeps_system and (previous is None or previous.role == "system")
            message = Message("system" if is_leading else "user", message.content)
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


def move_images_to_user_turns(chat: Chat) -> list[Message]:
    """Move the images of other roles into the next user turn, which is added if necessary.

    [tool("Done: <image>")] becomes [tool("Done: [Image 1]"), user("[Image 1]<image>")], where
    <image> is the character that stands for an image in the text (see `IMAGE_MARK`).
    """
    rewritten: list[Message] = []
    pending_images = ""
    for message in chat:
        if pending_images and message.role == "assistant":
            rewritten.append(Message("user", pending_images))
            pending_images = ""
        if message.role == "user":
            message = replace(message, content=pending_images + message.content)
            pending_images = ""
        else:
            for mark in IMAGE_MARK.findall(message.content):
                pending_images += _format_image_label(mark) + mark
            content = IMAGE_MARK.sub(lambda match: _format_image_label(match[0]), message.content)
            message = replace(message, content=content)
        rewritten.append(message)
    if pending_images:
        rewritten.append(Message("user", pending_images))
    return rewritten


def _format_image_label(mark: str) -> str:
    return f"[Image {get_image_index(mark) + 1}]"
