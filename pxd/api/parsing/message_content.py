"""Reads the content of messages: their text, and the attachments in it."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from pxd.api.parsing.attachments import (
    Attachment,
    file_attachment,
    image_attachment,
    refused_attachment,
)
from pxd.api.parsing.fields import EncodedFile
from pxd.serving.requests.generation import InvalidRequest, Message

MAX_MESSAGES = 1 << 13
"""Limits messages per conversation and parts per message, as they are parsed in the event loop."""

MISSING_SUMMARY = "[The summary of the earlier turns is missing: another provider encrypted it.]"

Piece = str | Attachment

_TEXT_TYPES = ("text", "refusal", "input_text", "output_text", "reasoning_text", "summary_text")
_MEDIA_TYPES = ("input_audio", "audio_url", "audio", "input_video", "video_url", "video")


class ContentPart(msgspec.Struct):
    type: str = "text"
    text: str | None = None
    refusal: str | None = None
    thinking: "str | list[ContentPart] | None" = None
    image_url: EncodedFile | None = None
    file_id: str | None = None
    file: EncodedFile | None = None
    file_data: EncodedFile | None = None
    # Declared only so that they do not count as text.
    input_audio: EncodedFile | None = None
    video_url: EncodedFile | None = None


Content = str | Annotated[list[ContentPart], Meta(max_length=MAX_MESSAGES)] | None


def join_texts(parts: Iterable[str]) -> str:
    """Join the text parts of a message with newlines, as llama.cpp and vLLM do."""
    return "\n".join(filter(None, parts))


def build_message(role: Any, pieces: Iterable[Piece], **message_fields: Any) -> Message:
    """Build a message from texts and attachments, and record each attachment's offset in the text.

    Consecutive texts are joined with newlines. As in transformers, no separator is put next to an
    attachment.
    """
    texts: list[str] = []
    attachments: list[Attachment] = []
    length = 0
    after_text = False
    for piece in pieces:
        if isinstance(piece, Attachment):
            attachments.append(msgspec.structs.replace(piece, offset=length))
            after_text = False
        elif piece:
            if after_text:
                texts.append("\n")
                length += 1
            texts.append(piece)
            length += len(piece)
            after_text = True
    return Message(role, "".join(texts), images=tuple(attachments), **message_fields)


def check_has_content(role: str, content: str | Sequence[object] | None, param: str) -> None:
    """Raise `InvalidRequest` for a user's message without content; an empty string is content.

    Programs write null for a missing value, and a model would invent an answer to it.
    """
    if role == "user" and not content and content != "":
        raise InvalidRequest(f"{param}: a user's message must have content", param=param)


def parse_content(content: str | Sequence[ContentPart] | None, param: str) -> list[Piece]:
    """Read a string, or a list of OpenAI's parts. Raises `InvalidRequest`."""
    if content is None or isinstance(content, str):
        return [content or ""]
    return [_parse_part(part, f"{param}[{index}]") for index, part in enumerate(content)]


def _parse_part(part: ContentPart, param: str) -> Piece:
    if part.type in ("image_url", "input_image"):
        return image_attachment(part.image_url, param, part.file_id)
    if part.type in ("file", "input_file"):
        return file_attachment(part.file or part.file_data, param)
    if part.type not in _TEXT_TYPES:
        return reject_unsupported_part(part.type, param)
    text = part.refusal if part.type == "refusal" else part.text
    if text is None:
        raise InvalidRequest(f"{param}.text: this part has no text", param=f"{param}.text")
    return text


def reject_unsupported_part(kind: str, param: str) -> Attachment:
    """Return a refused attachment for audio or video.

    Any other kind of part raises `InvalidRequest`: it may be anything, so it cannot be omitted.
    """
    reason = f"pxd supports text and images, but not parts of type {kind[:64]!r}"
    if kind not in _MEDIA_TYPES:
        raise InvalidRequest(f"{param}: {reason}", param=param, code="unsupported_content")
    return refused_attachment(reason, param)
