"""Turns the attachments of a chat, as clients write them, into the bytes of image files.

It looks at neither a file's content nor its declared media type, which clients often get wrong.
"""

import binascii
import re
from collections.abc import Awaitable, Callable

import trio
from msgspec.structs import replace

from pxd.api.fields import EncodedFile
from pxd.chat.conversation import MessageImage
from pxd.serving.requests.omitted_images import Chat, images_of, new_images, omit, omit_oldest

FetchImage = Callable[[str], Awaitable[bytes]]
"""Downloads a URL. Raises `UnusableAttachment`."""

_DATA_URL = re.compile(r"\s{0,16}data:([^,]{0,256}),", re.IGNORECASE)
_SCHEME = re.compile(r"\s{0,16}([a-z][a-z0-9+.-]{0,15}):", re.IGNORECASE)
_URL_SAFE = bytes.maketrans(b"-_", b"+/")
_AS_BASE64 = "send the file itself, in base64"


class UnusableAttachment(Exception):
    """The message says why, and never quotes the file."""


class Attachment(MessageImage, frozen=True):
    """A part of a message that is not text, until `load_images` has read it. It has no `file` yet,
    but a `source` or a `refusal`."""

    source: EncodedFile | None = None
    """Base64, a data URL or a URL."""
    refusal: str = ""


def image_attachment(source: EncodedFile | None, field: str, file_id: object = None) -> Attachment:
    if source is not None and source.text:
        return Attachment(b"", 0, field, source)
    why = (
        "pxd does not store files, so `file_id` is not supported"
        if file_id
        else "this image has no data"
    )
    return refused_attachment(f"{why}; {_AS_BASE64}", field)


def file_attachment(source: EncodedFile | None, field: str) -> Attachment:
    """A file of any kind, which is used if it says that it is an image."""
    found = _DATA_URL.match(source.text) if source else None
    if found and found[1].lower().startswith("image/"):
        return image_attachment(source, field)
    why = "pxd does not support PDFs, other files or `file_id`; send their text, or images"
    return refused_attachment(why, field)


def refused_attachment(refusal: str, field: str) -> Attachment:
    return Attachment(b"", 0, field, refusal=refusal)


def omit_refused(chat: Chat) -> Chat:
    """Leave only the attachments that may be images; see `omit`."""
    attachments = (each for each in images_of(chat) if isinstance(each, Attachment))
    return omit(chat, {each.field: each.refusal for each in attachments if each.refusal})


async def load_images(chat: Chat, fetch: FetchImage) -> Chat:
    """Decode or fetch each attachment, and free its source. For one that cannot be had see `omit`,
    also for errors."""
    chat, files, reasons = omit_oldest(chat), dict[str, bytes](), dict[str, str]()
    new = {image.field for image in new_images(chat)}
    # The latest first, since downloads are limited.
    for image in reversed(images_of(chat)):
        assert isinstance(image, Attachment)
        assert image.source is not None
        await trio.lowlevel.checkpoint()
        try:
            files[image.field] = await _load(image.source.take(), fetch)
        except UnusableAttachment as error:
            reasons[image.field] = str(error)
            if image.field in new:
                break
    return tuple(
        replace(
            message,
            images=tuple(MessageImage(files[i.field], i.at, i.field) for i in message.images),
        )
        for message in omit(chat, reasons)
    )


async def _load(source: str, fetch: FetchImage) -> bytes:
    if found := _DATA_URL.match(source):
        if not found[1].lower().rstrip().endswith("base64"):
            raise UnusableAttachment("write the data URL as data:image/png;base64,…")
        return _decode(source[found.end() :])
    if not (found := _SCHEME.match(source)):
        return _decode(source)
    if found[1].lower() not in ("http", "https"):
        raise UnusableAttachment(
            f"pxd does not open URLs that begin with {found[1]}:; {_AS_BASE64}"
        )
    return await fetch(source.strip())


def _decode(text: str) -> bytes:
    """Base64, also in lines, without padding or in the alphabet for URLs. No other character is
    skipped."""
    try:
        data = text.encode("ascii").translate(_URL_SAFE, b" \t\r\n")
        file = binascii.a2b_base64(data + b"=" * (-len(data) % 4), strict_mode=True)
    except ValueError:
        raise UnusableAttachment(f"this image is not valid base64; {_AS_BASE64}") from None
    if not file:
        raise UnusableAttachment(f"this image has no data; {_AS_BASE64}")
    return file
