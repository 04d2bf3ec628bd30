"""Decodes the image files of clients. They are hostile, so only a limited worker may do this.

A model sees the first frame, upright and on white, and color profiles are ignored. A file that
lacks a part of its image is refused.
"""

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

from pxd.chat.images.image_limits import MAX_PIXELS
from pxd.models.errors import ModelError
from pxd.units import cdiv

MAX_ASPECT_RATIO = 200
"""The maximum ratio of the longer side to the shorter, as in Qwen's processors."""

_FORMATS = (
    PngImagePlugin.PngImageFile.format,
    JpegImagePlugin.JpegImageFile.format,
    WebPImagePlugin.WebPImageFile.format,
    GifImagePlugin.GifImageFile.format,
)
_SCALE_DOWN = f"more than {MAX_PIXELS // 10**6} megapixels; scale it down"
_PNG_CHANNELS = {0: 1, 2: 3, 3: 1, 4: 2, 6: 4}
"""The number of channels for each PNG color type."""
# The start of a segment: its kind, and its length, which counts from the end of the kind.
_JPEG_SEGMENT = re.compile(rb"\xff(?P<kind>[\xc0-\xcf\xda-\xfe])(?P<length>..)", re.DOTALL)
_START_OF_SCAN = b"\xda"
_END_OF_IMAGE = b"\xff\xd9"
_MAX_INCOMPLETE_BLOCKS = 4
"""So many blocks of a JPEG may be incomplete: some cameras lose the last bits."""
_TRANSPOSE_BY_ORIENTATION = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
"""The fix for each EXIF orientation. `ImageOps.exif_transpose` fails if another tag is damaged."""


def read_image_size(file: bytes) -> tuple[int, int]:
    """Return width and height from the header alone, before any rotation. Raises `ModelError`."""
    with _open_image(file) as image:
        return image.size


def decode_image(file: bytes) -> Image.Image:
    """Return the first frame in RGB, upright and on white. Raises `ModelError`."""
    with _open_image(file) as image:
        # Verify a PNG's checksums. After this, Pillow must open the file again to decode it.
        image.verify()
        if image.format == "PNG":
            _check_png_complete(file, *image.size)
        elif isinstance(image, JpegImagePlugin.JpegImageFile):
            _check_jpeg_complete(file)
    with _open_image(file) as image:
        _scale_color_key(image)
        image.load()
        transposition = _exif_transposition(image)
        rgb = _flatten_on_white(image)
        return rgb if transposition is None else rgb.transpose(transposition)


@contextmanager
def _open_image(file: bytes) -> Iterator[Image.Image]:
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
    size_text = f"the image has {width} x {height} pixels"
    if width * height > MAX_PIXELS:
        raise ModelError(f"{size_text}, which is {_SCALE_DOWN}")
    if max(width, height) > MAX_ASPECT_RATIO * min(width, height):
        raise ModelError(
            f"{size_text}, but no side may be over {MAX_ASPECT_RATIO} times the other; crop it"
        )


def _check_png_complete(png: bytes, width: int, height: int) -> None:
    """Raise `EOFError` if a PNG lacks rows. Pillow would silently leave them black."""
    # These are fields of the IHDR chunk, which always comes first.
    bit_depth = png[24]
    color_type = png[25]
    # Each row begins with a byte for its filter.
    row_bytes = 1 + cdiv(width * bit_depth * _PNG_CHANNELS[color_type], 8)
    missing_bytes = height * row_bytes
    inflater = zlib.decompressobj()
    offset = 8  # Skip the signature.
    while missing_bytes:
        size, kind = struct.unpack_from(">I4s", png, offset)
        if kind == b"IEND":
            raise EOFError("rows are missing")
        if kind == b"IDAT":
            data_start = offset + 8  # after the chunk's length and type
            missing_bytes -= len(
                inflater.decompress(png[data_start : data_start + size], missing_bytes)
            )
        offset += size + 12  # Length, type and CRC take 4 bytes each.


def _check_jpeg_complete(jpeg: bytes) -> None:
    """Raise `EOFError` if a JPEG's end marker comes early. Pillow would make the rest gray.

    The test inserts data before that marker, which changes the image only if blocks were missing.
    A progressive JPEG that only lacks detail passes.
    """
    # Skip whole segments, since a thumbnail in one has markers of its own.
    marker = _JPEG_SEGMENT.search(jpeg)
    while marker and marker["kind"] != _START_OF_SCAN:
        segment_end = marker.end("kind") + int.from_bytes(marker["length"])
        marker = _JPEG_SEGMENT.search(jpeg, segment_end)
    end = jpeg.find(_END_OF_IMAGE, marker.end()) if marker else -1
    if end < 0:
        return  # Decoding will fail.
    # About 1 kB of arbitrary data, without 0xFF, which would begin a marker.
    longer = jpeg[:end].rstrip(b"\xff") + bytes(range(255)) * 4 + _END_OF_IMAGE
    if np.count_nonzero(_block_means(jpeg) != _block_means(longer)) > _MAX_INCOMPLETE_BLOCKS:
        raise EOFError("its lower part is missing")


def _block_means(jpeg: bytes) -> np.ndarray:
    """Return the brightness of each block of 8 x 8 pixels, which is fast to decode."""
    image = Image.open(io.BytesIO(jpeg), formats=_FORMATS)
    image.draft("L", (1, 1))  # Ask for the smallest scale, which is 1/8.
    return np.asarray(image.convert("L"))


def _exif_transposition(image: Image.Image) -> Image.Transpose | None:
    try:
        return _TRANSPOSE_BY_ORIENTATION.get(image.getexif().get(ExifTags.Base.Orientation, 1))
    except Exception:  # noqa: BLE001 - like any viewer, show an image whose metadata is damaged
        return None


def _scale_color_key(image: Image.Image) -> None:
    """Scale a 16-bit PNG's transparent color to 8 bits. Pillow scales only the samples."""
    if not isinstance(image, PngImagePlugin.PngImageFile):
        return
    if "transparency" in image.info and image.tile[0].args == "RGB;16B":
        image.info["transparency"] = tuple(value >> 8 for value in image.info["transparency"])


def _flatten_on_white(image: Image.Image) -> Image.Image:
    """Convert an image to 8-bit RGB, with white behind any transparency."""
    if image.mode == "I;16":
        # `convert` would clip the values instead of scaling them.
        gray16 = np.asarray(image)
        gray = (gray16 >> 8).astype(np.uint8)
        gray[gray16 == image.info.get("transparency", -1)] = 255
        image = Image.fromarray(gray)
    if not image.has_transparency_data:
        return image if image.mode == "RGB" else image.convert("RGB")
    rgba = image if image.mode == "RGBA" else image.convert("RGBA")
    white = Image.new("RGB", image.size, "white")
    white.paste(rgba, mask=rgba)
    return white
