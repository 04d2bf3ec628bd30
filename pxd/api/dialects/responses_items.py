"""Converts the input items of OpenAI's Responses API to chat messages.

That API has separate items for an assistant's reasoning, its text and each of its tool calls, while
chat templates expect them in one message. `param` is a field's path for errors, such as "input[2]".
"""

from collections.abc import Sequence
from itertools import takewhile

import msgspec

from pxd.api.dialects.responses_tools import (
    ClientTools,
    ResponsesTool,
    list_function_names,
    qualify_name,
)
from pxd.api.dialects.responses_types import (
    CALL_ID_PREFIXES,
    REASONING_PREFIX,
    Item,
    ItemPart,
)
from pxd.api.parsing.client_tools import encode_custom_input
from pxd.api.parsing.message_content import (
    MISSING_SUMMARY,
    Piece,
    build_message,
    check_has_content,
    join_texts,
    parse_content,
)
from pxd.api.parsing.tool_choice import serialize_arguments
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.chat.message_forms import SYSTEM_ROLES
from pxd.serving.requests.generation import (
    Message,
    ToolCall,
)


def list_initial_tools(chat: Sequence[Item]) -> list[ResponsesTool]:
    """Return the tools that are added before the conversation begins, as Codex may add all."""
    return [tool for item in chat[: _count_initial_items(chat)] for tool in item.tools or ()]


def _count_initial_items(chat: Sequence[Item]) -> int:
    """Count the instructions and additions of tools that the conversation begins with."""
    is_initial = (item.role in SYSTEM_ROLES or item.type == "additional_tools" for item in chat)
    return sum(takewhile(bool, is_initial))


def convert_items_to_messages(
    chat: Sequence[Item], num_history_items: int, client_tools: ClientTools
) -> list[Message]:
    """Convert items to messages, and merge the items that form one turn of the assistant.

    The tools that items bring in go to `client_tools`.

    The first `num_history_items` were not in this request, and get negative indices in errors.
    """
    turns: list[list[Message]] = []
    turn_has_output = False
    num_initial_items = _count_initial_items(chat)
    for index, item in enumerate(chat, -num_history_items):
        message = _parse_item(item, f"input[{index}]")
        is_initial = index + num_history_items < num_initial_items
        if not is_initial and (added_tools := client_tools.add(item.tools or ())):
            if message is None or message.role == "assistant":
                turns.append([Message("system", "", added_tools=added_tools)])
            else:
                message = msgspec.structs.replace(message, added_tools=added_tools)
        if message is None:
            continue
        # A turn of the assistant is reasoning, then one text, then calls. For example,
        # [reasoning, text, call, call, text] has two turns: the last text starts a new one.
        starts_over = turn_has_output and (message.content or message.reasoning)
        if turns and _can_merge(turns[-1][0], message) and not starts_over:
            turns[-1].append(message)
        else:
            turns.append([message])
            turn_has_output = False
        if message.content or message.calls:
            turn_has_output = True
    return [_merge_turn(turn) for turn in turns]


def _can_merge(first: Message, second: Message) -> bool:
    return first.role == second.role == "assistant" and not first.images and not second.images


def _parse_item(item: Item, param: str) -> Message | None:
    """Convert an item; None if it has nothing for the model to read. Raises `InvalidRequest`."""
    match item.type:
        case "message":
            role = item.role or "user"
            check_has_content(role, item.content, f"{param}.content")
            return build_message(role, parse_content(item.content, f"{param}.content"))
        case "agent_message":
            # Sent between Codex's agents. Codex labels the text as encrypted, but pxd's is plain.
            parts = item.content if isinstance(item.content, list) else []
            texts = [
                ItemPart(text=part.encrypted_content) if part.encrypted_content else part
                for part in parts
            ]
            return build_message("user", parse_content(texts or item.content, f"{param}.content"))
        case "reasoning":
            encrypted = item.encrypted_content or ""
            pieces = parse_content(item.content or item.summary, f"{param}.content")
            plain = build_message("assistant", pieces)
            if plain.images:
                raise unsupported_parameter_error(f"{param}.content", "reasoning can only be text")
            reasoning = (
                encrypted.removeprefix(REASONING_PREFIX)
                if encrypted.startswith(REASONING_PREFIX)
                else plain.content
            )
            return Message("assistant", "", reasoning=reasoning)
        case "compaction" | "compaction_summary" | "context_compaction":
            return Message("user", MISSING_SUMMARY)
        case "additional_tools" | "web_search_call" | "file_search_call" | "image_generation_call":
            # Another provider ran these calls. The message after one says what came of it.
            return None
        case "tool_search_call" | "tool_search_output" if not item.call_id:
            # A server's own search. The tools that it found are offered.
            return None
        case kind if kind in CALL_ID_PREFIXES:
            # A tool call. A predefined tool is named by its type: "shell_call" calls "shell".
            name = qualify_name(item.namespace, item.name or kind.removesuffix("_call"))
            call = ToolCall(item.call_id or item.id or "", name, _parse_call_arguments(item))
            return Message("assistant", "", calls=(call,))
        case kind if (
            kind == "tool_search_output" or kind.removesuffix("_output") in CALL_ID_PREFIXES
        ):
            # A tool's result, such as "function_call_output".
            name = qualify_name(item.namespace, item.name) if item.name else ""
            call_id = item.call_id or item.id or ""
            return build_message(
                "tool", _parse_tool_output(item, param), tool_call_id=call_id, name=name
            )
    raise unsupported_parameter_error(
        f"{param}.type", f"pxd cannot read items of type {item.type[:64]!r}"
    )


def _parse_call_arguments(call: Item) -> str:
    if call.type == "custom_tool_call":
        return encode_custom_input(call.input or "")
    if isinstance(call.action, dict):
        # Leave out what pxd or the client has added to the model's call.
        arguments = {
            key: value
            for key, value in call.action.items()
            if key != "type" and value not in (None, {})
        }
        return serialize_arguments(arguments)
    return serialize_arguments(call.arguments or call.operation)


def _parse_tool_output(item: Item, param: str) -> list[Piece]:
    if item.type == "tool_search_output":
        return [f"Tools found: {', '.join(list_function_names(item.tools or ())) or 'none'}"]
    if item.type == "shell_call_output" and isinstance(item.output, list):
        return [msgspec.json.encode(item.output, enc_hook=_refuse_file).decode()]
    pieces = parse_content(item.output, f"{param}.output")
    # A patch may have nothing but its status.
    return [item.status or "", *pieces] if item.type == "apply_patch_call_output" else pieces


def _refuse_file(_: object) -> None:
    raise unsupported_parameter_error("input", "the output of a shell can only be text")


def _merge_turn(turn: list[Message]) -> Message:
    """Merge the reasoning, text and calls of a turn, which come as separate items."""
    if len(turn) == 1:
        return turn[0]
    return Message(
        "assistant",
        join_texts(message.content for message in turn),
        reasoning=join_texts(message.reasoning for message in turn),
        calls=tuple(call for message in turn for call in message.calls),
    )
