"""Keeps track of images while a chat is text: each is one character, its mark.

Marks are lone surrogates. No client's text has those, since it reaches a worker as UTF-8.

The n-th image of a chat has the n-th mark, so messages can be merged and moved as plain strings. A
chat template writes the same placeholder, such as `<image>`, for every image; `render_with_images`
turns those back into marks.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any

from msgspec.structs import replace

from pxd.chat.conversation import Message
from pxd.chat.plain_text import CUT
from pxd.models.errors import ModelError

IMAGE_MARK = re.compile("([\ud800-\udbff])")  # The group makes `split` keep the marks.
_FIRST_MARK = 0xD800
_ESCAPED_PLACEHOLDER = f"{CUT}0{CUT}"
"""Stands for a placeholder in a client's text while a template runs. No escaped text has it."""


def get_image_index(mark: str) -> int:
    """Return the index, among a chat's images, of the image that `mark` stands for."""
    return ord(mark) - _FIRST_MARK


def insert_image_marks(chat: Sequence[Message]) -> list[Message]:
    """Return the chat with marks in its contents instead of `images`."""
    marks = map(chr, count(_FIRST_MARK))
    marked = []
    for message in chat:
        pieces = []
        offset = 0
        for image in message.images:
            pieces += [message.content[offset : image.offset], next(marks)]
            offset = max(offset, image.offset)
        pieces.append(message.content[offset:])
        marked.append(replace(message, content="".join(pieces), images=()))
    return marked


def split_into_content_parts(content: str) -> list[dict[str, str]]:
    """Split content with marks into the text and image parts that templates take."""
    parts = [
        {"type": "image"} if IMAGE_MARK.fullmatch(piece) else {"type": "text", "text": piece}
        for piece in IMAGE_MARK.split(content)
        if piece
    ]
    return parts or [{"type": "text", "text": ""}]


def render_with_images(
    render: Callable[..., str],
    placeholder: str,
    marks: Sequence[str],
    messages: list[dict[str, Any]],
    options: Mapping[str, Any],
) -> str:
    """Render a chat, and replace each `placeholder` that the template writes with the next mark.

    A placeholder that a client typed into `messages` or `options` stays text.

    Raises:
        ModelError: The template did not write exactly one placeholder for each mark.
    """
    messages, options = _escape_placeholder([messages, dict(options)], placeholder)
    first, *rest = render(messages, add_generation_prompt=True, **options).split(placeholder)
    if len(rest) != len(marks):
        raise ModelError(
            f"the model's chat template has placeholders for {len(rest)} of these {len(marks)} "
            "images; pull the model again, or use the original template"
        )
    text = first + "".join(mark + after for mark, after in zip(marks, rest, strict=True))
    return text.replace(_ESCAPED_PLACEHOLDER, placeholder)


def _escape_placeholder(value: Any, placeholder: str) -> Any:
    if isinstance(value, dict):
        return {
            _escape_placeholder(k, placeholder): _escape_placeholder(v, placeholder)
            for k, v in value.items()
        }
    if isinstance(value, list):
        return [_escape_placeholder(item, placeholder) for item in value]
    return value.replace(placeholder, _ESCAPED_PLACEHOLDER) if isinstance(value, str) else value
