"""Images become what a viewer would show on a white page, or are refused with advice."""

import io
import struct
import zlib
from typing import Any

import numpy as np
import pytest
from PIL import Image, ImageOps

from pxd.chat.images.image_files import decode_image, read_image_size
from pxd.models.errors import ModelError
from tests.chat.images.hostile_images import chunk, png

WHITE, RED = [255, 255, 255], [255, 0, 0]
NOISE = Image.fromarray(np.random.default_rng(0).integers(0, 256, (24, 40, 3), np.uint8))


def saved(image: Image.Image, kind: str, **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def row(depth: int, color: int, samples: bytes, *chunks: bytes) -> bytes:
    """A PNG of two pixels, written by the specification."""
    return png(2, 1, depth, color, zlib.compress(b"\0" + samples), *chunks)


def words(*values: int) -> bytes:
    return struct.pack(f">{len(values)}H", *values)


PALETTE = chunk(b"PLTE", bytes([0, 0, 0, *RED]))
PIXELS = {
    "1 bit": (row(1, 0, b"\x40"), [[0] * 3, WHITE]),
    "1 bit, key": (row(1, 0, b"\x40", chunk(b"tRNS", words(0))), [WHITE, WHITE]),
    "2 bits, key": (row(2, 0, b"\x60", chunk(b"tRNS", words(1))), [WHITE, [170] * 3]),
    "4 bits, key": (row(4, 0, b"\x12", chunk(b"tRNS", words(1))), [WHITE, [34] * 3]),
    "grey, key": (row(8, 0, b"\1\2", chunk(b"tRNS", words(1))), [WHITE, [2] * 3]),
    "16 bits": (row(16, 0, words(0x4040, 0x8080)), [[64] * 3, [128] * 3]),
    "16 bits, key": (row(16, 0, words(5, 0x8080), chunk(b"tRNS", words(5))), [WHITE, [128] * 3]),
    "RGB, key": (row(8, 2, bytes([1, 2, 3, *RED]), chunk(b"tRNS", words(1, 2, 3))), [WHITE, RED]),
    "48 bits, key": (
        row(16, 2, words(0x102, 0, 0, 0xFFFF, 0, 0), chunk(b"tRNS", words(0x102, 0, 0))),
        [WHITE, RED],
    ),
    "palette, key": (row(8, 3, b"\0\1", PALETTE, chunk(b"tRNS", b"\0")), [WHITE, RED]),
    "palette, alpha": (row(8, 3, b"\0\1", PALETTE, chunk(b"tRNS", b"\x33")), [[204] * 3, RED]),
    "LA": (row(8, 4, bytes([0, 0, 0, 51])), [WHITE, [204] * 3]),
    "LA, 16 bits": (row(16, 4, words(0, 0, 0x4040, 0xFFFF)), [WHITE, [64] * 3]),
    "RGBA": (row(8, 6, bytes([0, 0, 0, 0, *RED, 51])), [WHITE, [255, 204, 204]]),
    "CMYK": (saved(Image.new("CMYK", (2, 1), (0, 255, 255, 0)), "JPEG", quality=100), [RED, RED]),
    "WebP": (saved(Image.new("RGBA", (2, 1)), "WEBP"), [WHITE, WHITE]),
    "GIF": (saved(Image.new("P", (2, 1)), "GIF", transparency=0), [WHITE, WHITE]),
    "animation": (
        saved(Image.new("RGB", (2, 1), "red"), "GIF", append_images=[Image.new("RGB", (2, 1))]),
        [RED, RED],
    ),
}


@pytest.mark.parametrize("name", PIXELS)
def test_decode_image_converts_every_pixel_format_to_rgb_on_white(name: str) -> None:
    file, expected = PIXELS[name]
    assert np.asarray(decode_image(file)).tolist() == [expected]


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
def test_decode_image_applies_exif_orientation(kind: str) -> None:
    for orientation in range(10):
        exif = Image.Exif()
        exif[0x0112] = orientation
        file = saved(NOISE, kind, exif=exif)
        expected = ImageOps.exif_transpose(Image.open(io.BytesIO(file)))
        assert np.array_equal(decode_image(file), expected)
        assert (expected.size == (24, 40)) == (5 <= orientation <= 8)
    assert decode_image(saved(NOISE, kind, exif=b"Exif\0\0damaged")).size == NOISE.size


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP", "GIF"])
def test_decode_image_refuses_a_truncated_file(kind: str) -> None:
    file = saved(NOISE, kind)
    with pytest.raises(ModelError, match=r"incomplete .* send the whole file"):
        decode_image(file[: len(file) * 9 // 10])


@pytest.mark.parametrize("options", [{}, {"restart_marker_rows": 1}, {"subsampling": 0}])
def test_decode_image_refuses_a_truncated_jpeg_with_an_end_marker(options: dict[str, int]) -> None:
    file = saved(NOISE.resize((200, 120)), "JPEG", comment=saved(NOISE, "JPEG"), **options)
    assert decode_image(file[:-4] + file[-2:] + b"a motion photo").size == (200, 120)
    with pytest.raises(ModelError, match="lower part is missing"):
        decode_image(file[: len(file) * 2 // 3] + file[-2:])


def test_a_png_with_right_checksums_and_too_few_rows_is_refused() -> None:
    with pytest.raises(ModelError, match="rows are missing"):
        decode_image(png(9, 9, 8, 0, zlib.compress(bytes(80))))


@pytest.mark.parametrize(
    ("file", "advice"),
    [
        (png(13_000, 13_000, 1, 0, b""), "13000 x 13000 pixels, .* scale it down"),
        (png(1 << 30, 1 << 30, 1, 0, b""), "more than 52 megapixels; scale it down"),
        (png(201, 1, 1, 0, b""), "crop it"),
        (saved(NOISE, "TIFF"), "convert it to PNG"),
        (saved(NOISE, "EPS"), "convert it to PNG"),
        (b"/etc/passwd", "convert it to PNG"),
    ],
    ids=["large", "huge", "thin", "TIFF", "EPS", "path"],
)
def test_read_image_size_refuses_bad_dimensions_or_format_with_advice(
    file: bytes, advice: str
) -> None:
    with pytest.raises(ModelError, match=advice):
        read_image_size(file)
