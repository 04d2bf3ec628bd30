"""Turns the attachments of a chat, as clients write them, into the bytes of image files.

A file's content is not checked here. Nor is an image's media type, which clients often get wrong.

Parsers first create an `Attachment` for each non-text part, identified by its `field`: its path in
the request. `load_images` later decodes or downloads them. An unusable attachment fails the request
if it is new. One from an earlier turn is omitted, which replaces it by a note.
"""

import binascii
import re
from collections.abc import Awaitable, Callable

import trio
from msgspec.structs import replace

from pxd.api.parsing.fields import EncodedFile
from pxd.chat.conversation import MessageImage
from pxd.serving.requests.inputs.omitted_images import (
    Chat,
    list_images,
    list_new_images,
    make_image_error,
    omit_images,
    omit_oldest_images,
)

FetchImage = Callable[[str], Awaitable[bytes]]
"""Downloads a URL. Raises `UnusableAttachment`."""

_DATA_URL = re.compile(r"\s{0,16}data:([^,]{0,256}),", re.IGNORECASE)
_SCHEME = re.compile(r"\s{0,16}([a-z][a-z0-9+.-]{0,15}):", re.IGNORECASE)
_URL_SAFE = bytes.maketrans(b"-_", b"+/")
_BASE64_HINT = "send the file itself, in base64"


class UnusableAttachment(Exception):
    """An attachment cannot be loaded. The message says why, and never quotes the file."""


class UnreachableAttachment(UnusableAttachment):
    """A download has failed, which the network or the server may have caused."""


class Attachment(MessageImage, frozen=True):
    """A non-text part of a message that `load_images` has not loaded yet.

    Its `file` is still empty. It has either a `source` to load, or a `refusal` that says why it
    cannot be used.
    """

    source: EncodedFile | None = None
    """Base64, a data URL or a URL."""
    refusal: str = ""


def image_attachment(source: EncodedFile | None, field: str, file_id: object = None) -> Attachment:
    if source is not None and source.text:
        return Attachment(file=b"", offset=0, field=field, source=source)
    if file_id:
        reason = "pxd does not store files, so `file_id` is not supported"
    else:
        reason = "this image has no data"
    return refused_attachment(f"{reason}; {_BASE64_HINT}", field)


def file_attachment(source: EncodedFile | None, field: str) -> Attachment:
    """Return an attachment for a generic file, which is refused unless it is an image data URL."""
    data_url = _DATA_URL.match(source.text) if source else None
    if data_url and data_url[1].lower().startswith("image/"):
        return image_attachment(source, field)
    reason = "pxd does not support PDFs, other files or `file_id`; send their text, or images"
    return refused_attachment(reason, field)


def refused_attachment(refusal: str, field: str) -> Attachment:
    return Attachment(file=b"", offset=0, field=field, refusal=refusal)


def omit_refused(chat: Chat) -> Chat:
    """Omit the refused attachments from a chat, as `omit_images` describes."""
    attachments = (part for part in list_images(chat) if isinstance(part, Attachment))
    return omit_images(chat, {part.field: part.refusal for part in attachments if part.refusal})


async def load_images(chat: Chat, fetch: FetchImage) -> Chat:
    """Replace each attachment by its decoded or downloaded image, and free its source.

    An old attachment that fails to load becomes a note, and a new one raises `InvalidRequest`.
    """
    chat = omit_oldest_images(chat)
    files: dict[str, bytes] = {}
    reasons: dict[str, str] = {}
    new_fields = {image.field for image in list_new_images(chat)}
    # The latest first, since downloads are limited.
    for image in reversed(list_images(chat)):
        assert isinstance(image, Attachment)
        assert image.source is not None
        await trio.lowlevel.checkpoint()
        try:
            files[image.field] = await _load_source(image.source.take(), fetch)
        except UnusableAttachment as error:
            if image.field in new_fields:
                refusal = make_image_error(image, str(error))
                is_unclear = isinstance(error, UnreachableAttachment)
                raise refusal.caused_by("unknown" if is_unclear else "request") from error
            reasons[image.field] = str(error)
    messages = []
    for message in omit_images(chat, reasons):
        images = tuple(
            MessageImage(files[part.field], part.offset, part.field) for part in message.images
        )
        messages.append(replace(message, images=images))
    return tuple(messages)


async def _load_source(source: str, fetch: FetchImage) -> bytes:
    if data_url := _DATA_URL.match(source):
        if not data_url[1].lower().rstrip().endswith("base64"):
            raise UnusableAttachment("write the data URL as data:image/png;base64,…")
        return _decode_base64(source[data_url.end() :])
    scheme = _SCHEME.match(source)
    if not scheme:
        return _decode_base64(source)
    if scheme[1].lower() not in ("http", "https"):
        raise UnusableAttachment(
            f"pxd does not open URLs that begin with {scheme[1]}:; {_BASE64_HINT}"
        )
    return await fetch(source.strip())


def _decode_base64(text: str) -> bytes:
    """Decode base64 strictly, but allow whitespace, missing padding and the URL-safe alphabet."""
    try:
        data = text.encode("ascii").translate(_URL_SAFE, b" \t\r\n")
        file = binascii.a2b_base64(data + b"=" * (-len(data) % 4), strict_mode=True)
    except ValueError:
        raise UnusableAttachment(f"this image is not valid base64; {_BASE64_HINT}") from None
    if not file:
        raise UnusableAttachment(f"this image has no data; {_BASE64_HINT}")
    return file
