"""Makes a user's message, with the images that it names."""

import base64
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from pxd.chat.images.image_limits import MAX_FILE_BYTES
from pxd.cli.commands.chat.image_paths import find_file, find_images
from pxd.cli.options import UsageError
from pxd.views import formats
from pxd.views.formats import sanitize

PLAIN_TEXT_HINT = "To send a file name as plain text, put it in backticks"

_SIGNATURE = re.compile(
    rb"(?P<png>\x89PNG)|(?P<jpeg>\xff\xd8\xff)|(?P<gif>GIF8[79]a)|(?P<webp>RIFF....WEBP)", re.DOTALL
)


class AttachedImage(NamedTuple):
    path: Path
    media_type: str
    data: bytes

    def __str__(self) -> str:
        size = len(self.data)
        text = f"{size / (1 << 20):.1f} MiB" if size >= 1 << 20 else f"{max(1, size // 1024)} KiB"
        return f"{self.name} ({text})"

    @property
    def name(self) -> str:
        return _format_path(self.path)

    def to_content_part(self) -> dict[str, Any]:
        """Return the image as a Chat Completions content part."""
        url = f"data:{self.media_type};base64,{base64.b64encode(self.data).decode()}"
        return {"type": "image_url", "image_url": {"url": url}}


class UserMessage(NamedTuple):
    text: str
    images: Sequence[AttachedImage] = ()

    def content(self) -> str | list[dict[str, Any]]:
        """Return the Chat Completions `content`. Images come first, as in training data."""
        if not self.images:
            return self.text
        text = [{"type": "text", "text": self.text}] if self.text else []
        return [*(image.to_content_part() for image in self.images), *text]

    def markdown(self) -> str:
        images = [f"![image]({image.path.absolute().as_uri()})" for image in self.images]
        return "\n\n".join(filter(None, (*images, self.text)))


def _format_path(path: Path) -> str:
    # macOS puts a narrow no-break space into the names of screenshots.
    return sanitize(formats.format_path(path).replace("\u202f", " "))


def read_image(typed_path: str) -> AttachedImage:
    """Read the image at a path, whatever its suffix. Raises `UsageError`."""
    path = find_file(typed_path)
    if path is None:
        raise UsageError(f"there is no file {sanitize(typed_path)}")
    return _read_image_file(path)


def _read_image_file(path: Path) -> AttachedImage:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise UsageError(f"cannot read {_format_path(path)}: {error.strerror or error}") from error
    signature = _SIGNATURE.match(data)
    if signature is None:
        raise UsageError(
            f"{_format_path(path)} is not a PNG, JPEG, WebP or GIF image; "
            "convert it to one of these"
        )
    if len(data) > MAX_FILE_BYTES:
        raise UsageError(
            f"{_format_path(path)} is larger than {MAX_FILE_BYTES >> 20} MiB; scale it down"
        )
    return AttachedImage(path, f"image/{signature.lastgroup}", data)


def build_user_message(
    typed: str, attached: Sequence[AttachedImage], on_notice: Callable[[str], None]
) -> UserMessage:
    """Build a message with the `attached` images and those whose paths the user typed.

    Args:
        typed: The user's own input. Never pass untrusted text: it could name any file.
        on_notice: Receives notices about which names were attached and which were not.

    Raises:
        UsageError: A path does not exist, or is not a usable image.
    """
    parsed = find_images(typed)
    if parsed.missing:
        raise UsageError(f"there is no file {sanitize(parsed.missing[0])}. {PLAIN_TEXT_HINT}")
    images = [_read_image_file(path) for path in parsed.paths]
    for image in images:
        on_notice(f"Attached {image}")
    if parsed.unknown:
        names = formats.format_list(map(sanitize, dict.fromkeys(parsed.unknown)))
        on_notice(f"Not attached (file not found): {names}")
    return UserMessage(parsed.text(len(attached)) if images else typed, [*attached, *images])
