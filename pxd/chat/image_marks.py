"""Keeps track of images while a chat is text: each is one character, its mark.

Marks are lone surrogates. No client's text has those, since it reaches a worker as UTF-8.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any

from msgspec.structs import replace

from pxd.chat.conversation import Message
from pxd.models.errors import ModelError

MARK = re.compile("([\ud800-\udbff])")
_FIRST = 0xD800
_TYPED = "q7typed7placeholder7q"
"""Stands for a placeholder in a client's text while a template runs. No filter changes it."""


def number_of(mark: str) -> int:
    """Which image of its chat a mark stands for, from 0."""
    return ord(mark) - _FIRST


def with_marks(chat: Sequence[Message]) -> list[Message]:
    """The chat with marks in its contents instead of `images`."""
    marks, marked = map(chr, count(_FIRST)), []
    for message in chat:
        pieces, at = [], 0
        for image in message.images:
            pieces += [message.content[at : image.at], next(marks)]
            at = max(at, image.at)
        marked.append(replace(message, content="".join([*pieces, message.content[at:]]), images=()))
    return marked


def as_parts(content: str) -> list[dict[str, str]]:
    """A content as the list of parts that templates take."""
    parts = [
        {"type": "image"} if MARK.fullmatch(piece) else {"type": "text", "text": piece}
        for piece in MARK.split(content)
        if piece
    ]
    return parts or [{"type": "text", "text": ""}]


def render_images(
    render: Callable[..., str],
    placeholder: str,
    marks: Sequence[str],
    messages: list[dict[str, Any]],
    options: Mapping[str, Any],
) -> str:
    """Call `render`, and put `marks` where it writes `placeholder`, in order. A placeholder in its
    arguments is text like any other. Raises `ModelError` unless it writes one for each mark."""
    messages, options = _escaped([messages, dict(options)], placeholder)
    first, *rest = render(messages, add_generation_prompt=True, **options).split(placeholder)
    if len(rest) != len(marks):
        raise ModelError(
            f"the model's chat template has placeholders for {len(rest)} of these {len(marks)} "
            "images; pull the model again, or use the original template"
        )
    text = first + "".join(mark + after for mark, after in zip(marks, rest, strict=True))
    return text.replace(_TYPED, placeholder)


def _escaped(value: Any, placeholder: str) -> Any:
    if isinstance(value, dict):
        return {_escaped(k, placeholder): _escaped(v, placeholder) for k, v in value.items()}
    if isinstance(value, list):
        return [_escaped(each, placeholder) for each in value]
    return value.replace(placeholder, _TYPED) if isinstance(value, str) else value
