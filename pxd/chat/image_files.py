"""Decodes the image files of clients. They are hostile, so only a limited worker may do this."""

import io
import re
import struct
import warnings
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from PIL import (
    ExifTags,
    GifImagePlugin,
    Image,
    JpegImagePlugin,
    PngImagePlugin,
    UnidentifiedImageError,
    WebPImagePlugin,
)

from pxd.chat.image_limits import MAX_PIXELS
from pxd.models.errors import ModelError

MAX_RATIO = 200
"""Of the longer side to the shorter, as in Qwen's processors."""

_FORMATS = (
    PngImagePlugin.PngImageFile.format,
    JpegImagePlugin.JpegImageFile.format,
    WebPImagePlugin.WebPImageFile.format,
    GifImagePlugin.GifImageFile.format,
)
_SCALE_DOWN = f"more than {MAX_PIXELS // 10**6} megapixels; scale it down"
_PNG_CHANNELS = {0: 1, 2: 3, 3: 1, 4: 2, 6: 4}
"""By colour type."""
_JPEG_SEGMENT = re.compile(rb"\xff([\xc0-\xcf\xda-\xfe])(..)", re.DOTALL)
_START_OF_SCAN, _END_OF_IMAGE = b"\xda", b"\xff\xd9"
_LAST_BLOCKS = 4
"""So many blocks of a JPEG may be incomplete: some cameras lose the last bits."""
_UPRIGHT = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
"""By EXIF orientation. `ImageOps.exif_transpose` fails if any other tag is damaged."""


def image_size(file: bytes) -> tuple[int, int]:
    """Width and height from the header alone, before any rotation. Raises `ModelError`."""
    with _opened(file) as image:
        return image.size


def decode_image(file: bytes) -> Image.Image:
    """The first frame in RGB, upright and on white. Raises `ModelError`."""
    with _opened(file) as image:
        # A PNG's checksums. After this, Pillow cannot decode it any more.
        image.verify()
        if image.format == "PNG":
            _check_rows(file, *image.size)
        elif isinstance(image, JpegImagePlugin.JpegImageFile):
            _check_blocks(file)
    with _opened(file) as image:
        _scale_color_key(image)
        image.load()
        turn = _upright(image)
        rgb = _on_white(image)
        return rgb if turn is None else rgb.transpose(turn)


@contextmanager
def _opened(file: bytes) -> Iterator[Image.Image]:
    """Read and check the header. Pillow's errors, also those of the body, become `ModelError`s."""
    try:
        # Otherwise, clients could fill the log with Pillow's warnings.
        with warnings.catch_warnings(action="ignore"):
            image = Image.open(io.BytesIO(file), formats=_FORMATS)
            _check_size(*image.size)
            yield image
    except ModelError:
        raise
    except Image.DecompressionBombError as error:
        raise ModelError(f"the image has {_SCALE_DOWN}") from error
    except UnidentifiedImageError as error:
        raise ModelError(
            "this is not a PNG, JPEG, WebP or GIF image, or its header is damaged; convert it "
            "to PNG or JPEG"
        ) from error
    except Exception as error:
        # Decoders raise errors of many kinds.
        raise ModelError(
            f"the image is damaged or incomplete ({error!s:.100}); send the whole file, or save "
            "it again"
        ) from error


def _check_size(width: int, height: int) -> None:
    has = f"the image has {width} x {height} pixels"
    if width * height > MAX_PIXELS:
        raise ModelError(f"{has}, which is {_SCALE_DOWN}")
    if max(width, height) > MAX_RATIO * min(width, height):
        raise ModelError(f"{has}, but no side may be over {MAX_RATIO} times the other; crop it")


def _check_rows(png: bytes, width: int, height: int) -> None:
    """If a PNG's data ends behind a row, Pillow leaves the other rows black and raises nothing."""
    bits = png[24] * _PNG_CHANNELS[png[25]]
    missing, inflater, at = height * (1 + (width * bits + 7) // 8), zlib.decompressobj(), 8
    while missing:
        size, kind = struct.unpack_from(">I4s", png, at)
        if kind == b"IEND":
            raise EOFError("rows are missing")
        if kind == b"IDAT":
            missing -= len(inflater.decompress(png[at + 8 : at + 8 + size], missing))
        at += size + 12


def _check_blocks(jpeg: bytes) -> None:
    """If a JPEG's data ends early at an end marker, Pillow makes the rest grey and raises nothing.
    Only then does more data before that marker change the image. A progressive JPEG that only lacks
    detail passes."""
    at = 0
    # From segment to segment, since a thumbnail in one has markers of its own.
    while (marker := _JPEG_SEGMENT.search(jpeg, at)) and marker[1] != _START_OF_SCAN:
        at = marker.end(1) + int.from_bytes(marker[2])
    if not marker or (end := jpeg.find(_END_OF_IMAGE, marker.end())) < 0:
        return  # Decoding will fail.
    longer = jpeg[:end].rstrip(b"\xff") + bytes(range(255)) * 4 + _END_OF_IMAGE
    if np.count_nonzero(_block_means(jpeg) != _block_means(longer)) > _LAST_BLOCKS:
        raise EOFError("its lower part is missing")


def _block_means(jpeg: bytes) -> np.ndarray:
    """The brightness of each block of 8 x 8 pixels, which is fast to decode."""
    image = Image.open(io.BytesIO(jpeg), formats=_FORMATS)
    image.draft("L", (1, 1))
    return np.asarray(image.convert("L"))


def _upright(image: Image.Image) -> Image.Transpose | None:
    try:
        return _UPRIGHT.get(image.getexif().get(ExifTags.Base.Orientation, 1))
    except Exception:  # noqa: BLE001 - like any viewer, show an image whose metadata is damaged
        return None


def _scale_color_key(image: Image.Image) -> None:
    """Pillow scales a PNG's samples to 8 bits, but not the colour that is transparent."""
    if isinstance(image, PngImagePlugin.PngImageFile) and "transparency" in image.info:
        key, samples = image.info["transparency"], image.tile[0].args
        if samples == "RGB;16B":
            image.info["transparency"] = tuple(value >> 8 for value in key)
        elif samples in ("L;2", "L;4"):
            image.info["transparency"] = key * (85 if samples == "L;2" else 17)


def _on_white(image: Image.Image) -> Image.Image:
    if image.mode == "I;16":
        # `convert` would clip the values instead of scaling them.
        deep = np.asarray(image)
        grey = (deep >> 8).astype(np.uint8)
        grey[deep == image.info.get("transparency", -1)] = 255
        image = Image.fromarray(grey)
    if not image.has_transparency_data:
        return image if image.mode == "RGB" else image.convert("RGB")
    rgba = image if image.mode == "RGBA" else image.convert("RGBA")
    white = Image.new("RGB", image.size, "white")
    white.paste(rgba, mask=rgba)
    return white
