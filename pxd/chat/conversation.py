"""Defines messages, tools and output constraints, in the form that all APIs are converted to."""

from collections.abc import Sequence
from typing import Any, Literal

import msgspec


class Tool(msgspec.Struct, frozen=True):
    """A function that the model may call; `parameters` is a JSON schema."""

    name: str
    description: str = ""
    parameters: dict[str, Any] = {}
    strict: bool = False
    """Whether arguments must fit the schema, whatever the model would write by itself."""
    is_allowed: bool = True
    """False if the tool is removed or `tool_choice` excludes it. It stays in the prompt, which is
    then cached."""
    is_deferred: bool = False
    """Whether a message's `added_tools` shows the tool, instead of the list at the prompt's top."""
    listed_as: "Tool | None" = None
    """The definition that stays in that list, if a message has replaced it with this one."""


class ToolCall(msgspec.Struct, frozen=True):
    id: str
    name: str
    arguments: str
    """A JSON object, as the model wrote it."""


class MessageImage(msgspec.Struct, frozen=True):
    """An image file as a client sent it. Only a tokenizer's worker may decode it."""

    file: bytes
    offset: int
    """The image's character offset in the content of its message."""
    field: str = ""
    """The image's name in error messages, such as `messages[2].content[1]`."""


class Message(msgspec.Struct, frozen=True, omit_defaults=True):
    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str
    reasoning: str = ""
    """An assistant's reasoning before its content."""
    calls: tuple[ToolCall, ...] = ()
    tool_call_id: str = ""
    """In a tool's message, the id of the call that it answers."""
    name: str = ""
    """Who speaks: the tool, or one of several participants."""
    images: tuple[MessageImage, ...] = ()
    """The images in the order in which they appear in `content`."""
    added_tools: tuple[Tool, ...] = ()
    """The tools whose definitions follow `content`."""


def is_continued(messages: Sequence[Message]) -> bool:
    """Whether the model is to continue a chat's last message, instead of answering it."""
    return len(messages) > 1 and messages[-1].role == "assistant" and not messages[-1].calls


def has_unfinished_reasoning(messages: Sequence[Message]) -> bool:
    """Whether the message to continue has reasoning, and no content yet."""
    if not is_continued(messages):
        return False
    return bool(messages[-1].reasoning.strip()) and not messages[-1].content.strip()


class Constraint(msgspec.Struct, frozen=True):
    """A structured output constraint. `text` is a JSON schema, a regular expression, or a grammar
    in Lark's or GBNF's notation."""

    kind: Literal["json_schema", "regex", "lark", "gbnf"]
    text: str


class TextPair(msgspec.Struct, frozen=True):
    """What a reranker scores. Only the first `max_document_tokens` count, unless that is 0."""

    query: str
    document: str
    max_document_tokens: int = 0
