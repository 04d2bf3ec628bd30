"""Reads the text of messages, and refuses other kinds of content."""

from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from pxd.serving.requests.generation import InvalidRequest

MAX_MESSAGES = 1 << 13
"""Messages in a conversation, and parts in a message. Dialects translate them in the event loop."""


def text_only(kind: str, param: str) -> InvalidRequest:
    """The error for a part of a message that is not text."""
    return InvalidRequest(
        f"{param}: pxd reads text only, no parts of type {kind[:64]!r}: it cannot see pictures, "
        "hear sounds or open files yet",
        param=param,
        code="unsupported_content",
    )


class ContentPart(msgspec.Struct):
    type: str = "text"
    text: str | None = None
    refusal: str | None = None


Content = str | Annotated[list[ContentPart], Meta(max_length=MAX_MESSAGES)] | None


def joined(parts: Iterable[str]) -> str:
    """The text of a message in parts. As in llama.cpp and vLLM, each begins a line."""
    return "\n".join(filter(None, parts))


def content_text(content: str | Sequence[ContentPart] | None, param: str) -> str:
    """What a string or a list of parts says. Raises `InvalidRequest` for parts that are no text."""
    if content is None or isinstance(content, str):
        return content or ""
    said = []
    for number, part in enumerate(content):
        if part.type not in _TEXT_TYPES:
            raise text_only(part.type, f"{param}[{number}]")
        text = part.refusal if part.type == "refusal" else part.text
        if text is None:
            where = f"{param}[{number}].text"
            raise InvalidRequest(f"{where}: this part has no text", param=where)
        said.append(text)
    return joined(said)


_TEXT_TYPES = ("text", "refusal", "input_text", "output_text", "reasoning_text", "summary_text")
