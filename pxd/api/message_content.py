"""Reads the content of messages: their text, and the attachments in it."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from pxd.api.attachments import Attachment, file_attachment, image_attachment, refused_attachment
from pxd.api.fields import EncodedFile
from pxd.serving.requests.generation import InvalidRequest, Message

MAX_MESSAGES = 1 << 13
"""Messages in a conversation, and parts in a message. Dialects translate them in the event loop."""

Piece = str | Attachment

_TEXT_TYPES = ("text", "refusal", "input_text", "output_text", "reasoning_text", "summary_text")
_MEDIA_TYPES = ("input_audio", "audio_url", "audio", "input_video", "video_url", "video")


class ContentPart(msgspec.Struct):
    type: str = "text"
    text: str | None = None
    refusal: str | None = None
    image_url: EncodedFile | None = None
    file_id: str | None = None
    file: EncodedFile | None = None
    file_data: EncodedFile | None = None
    # Declared only so that they do not count as text.
    input_audio: EncodedFile | None = None
    video_url: EncodedFile | None = None


Content = str | Annotated[list[ContentPart], Meta(max_length=MAX_MESSAGES)] | None


def joined(parts: Iterable[str]) -> str:
    """The text of a message in parts. As in llama.cpp and vLLM, each begins a line."""
    return "\n".join(filter(None, parts))


def message_of(role: Any, pieces: Iterable[Piece], **more: Any) -> Message:
    """Texts are `joined`, but nothing is put beside an attachment, as in transformers. `more` are
    other fields of the message."""
    texts, attachments = list[str](), list[Attachment]()
    length, after_text = 0, False
    for piece in pieces:
        if isinstance(piece, Attachment):
            attachments.append(msgspec.structs.replace(piece, at=length))
            after_text = False
        elif piece:
            texts += ["\n", piece] if after_text else [piece]
            length += after_text + len(piece)
            after_text = True
    return Message(role, "".join(texts), images=tuple(attachments), **more)


def content_pieces(content: str | Sequence[ContentPart] | None, param: str) -> list[Piece]:
    """Read a string, or a list of OpenAI's parts. Raises `InvalidRequest`."""
    if content is None or isinstance(content, str):
        return [content or ""]
    return [_piece(part, f"{param}[{number}]") for number, part in enumerate(content)]


def _piece(part: ContentPart, param: str) -> Piece:
    if part.type in ("image_url", "input_image"):
        return image_attachment(part.image_url, param, part.file_id)
    if part.type in ("file", "input_file"):
        return file_attachment(part.file or part.file_data, param)
    if part.type not in _TEXT_TYPES:
        return unsupported_part(part.type, param)
    text = part.refusal if part.type == "refusal" else part.text
    if text is None:
        raise InvalidRequest(f"{param}.text: this part has no text", param=f"{param}.text")
    return text


def unsupported_part(kind: str, param: str) -> Attachment:
    """Audio and video are refused like any attachment. A part of an unknown kind may be anything,
    and raises `InvalidRequest` wherever it is."""
    why = f"pxd supports text and images, but not parts of type {kind[:64]!r}"
    if kind not in _MEDIA_TYPES:
        raise InvalidRequest(f"{param}: {why}", param=param, code="unsupported_content")
    return refused_attachment(why, param)
