"""Makes damaged and hostile image files."""

import io
import random
import struct
import zlib
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import count
from typing import Any

from PIL import Image, PngImagePlugin

_MODES = {
    "PNG": ("1", "L", "LA", "P", "RGB", "RGBA", "I;16"),
    "JPEG": ("L", "RGB", "CMYK"),
    "WEBP": ("RGB", "RGBA"),
    "GIF": ("P", "L"),
}
_OTHER_FORMATS = ("BMP", "TIFF", "EPS", "ICO", "PPM", "TGA", "PCX", "SGI")


def chunk(kind: bytes, data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))


def png(width: int, height: int, depth: int, color: int, data: bytes, *chunks: bytes) -> bytes:
    """A PNG file with right checksums, whatever it says."""
    header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, depth, color, 0, 0, 0))
    end = chunk(b"IDAT", data) + chunk(b"IEND", b"")
    return b"\x89PNG\r\n\x1a\n" + header + b"".join(chunks) + end


@cache
def _zeros(size: int) -> bytes:
    return zlib.compress(bytes(size))


def _valid(rng: random.Random, kind: str = "", **options: Any) -> bytes:
    kind = kind or rng.choice(list(_MODES))
    size = rng.randint(1, 90), rng.randint(1, 90)
    image = Image.frombytes("L", size, rng.randbytes(size[0] * size[1]))
    image = image.convert(rng.choice(_MODES.get(kind, ("RGB",))))
    file = io.BytesIO()
    image.save(file, kind, progressive=rng.random() < 0.5, **options)
    return file.getvalue()


def _changed(rng: random.Random, file: bytes) -> bytes:
    data = bytearray(file)
    for _ in range(rng.choice((1, 2, 20))):
        at = rng.randrange(min(len(data), rng.choice((40, 200, len(data)))))
        data[at] = rng.choice((0, 255, rng.randrange(256)))
    return bytes(data)


def _bomb(rng: random.Random) -> bytes:
    side = rng.choice((7300, 13_000))
    jpeg, webp = _valid(rng, "JPEG"), bytearray(_valid(rng, "WEBP", lossless=True))
    frame = max(jpeg.find(b"\xff\xc0"), jpeg.find(b"\xff\xc2")) + 5
    webp[21:25] = b"\xff\xff\xff\x0f"
    text = chunk(b"zTXt", b"k\0\0" + _zeros(1 << 20))
    scans = jpeg[:-2] + jpeg[jpeg.rfind(b"\xff\xda") : -2] * 500 + jpeg[-2:]
    return rng.choice(
        (
            png(side, side, 1, 0, _zeros(side * (side // 8 + 2))),
            png(4000, 3000, 1, 0, _zeros(3000 * 501)),
            png(1, 1, 8, 0, _zeros(1 << 26)),
            png(1, 1, 8, 0, _zeros(2), *[text] * 100),
            png(1, 1, 8, 0, _zeros(2), chunk(b"iCCP", b"k\0\0" + _zeros(1 << 26))),
            png(1 << 20, 1, 1, 0, _zeros((1 << 17) + 1)),
            png(rng.choice((0, (1 << 32) - 1)), 1, 8, 6, b""),
            jpeg[:frame] + struct.pack(">HH", 65_000, 65_000) + jpeg[frame + 4 :],
            scans,
            bytes(webp),
            b"GIF89a\1\0\1\0\0\0\0,\0\0\0\0\xff\xff\xff\xff\0\2\2D\1\0;",
        )
    )


def _reference(rng: random.Random, target: str) -> bytes:
    """A file that is, or mentions, a path or a URL."""
    notes = PngImagePlugin.PngInfo()
    entity = f'<!DOCTYPE x [<!ENTITY e SYSTEM "{target}">]><x>&e;</x>'
    notes.add_itxt("XML:com.adobe.xmp", entity)
    return rng.choice(
        (
            target.encode(),
            f'<svg xmlns="http://www.w3.org/2000/svg"><image href="{target}"/></svg>'.encode(),
            f"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 9 9\n({target}) (r) file\n".encode(),
            _valid(rng, "PNG", pnginfo=notes),
        )
    )


def hostile_files(seed: int, targets: Sequence[str]) -> Iterator[tuple[str, bytes]]:
    """Yield kinds and files without end. `targets` are paths and URLs that some of them name."""
    for number in count():
        rng = random.Random(f"{seed} {number}")
        file = _valid(rng)
        yield "truncated", file[: rng.randrange(len(file))]
        yield "changed bytes", _changed(rng, file)
        yield "changed bytes", _changed(rng, _valid(rng))
        yield "two halves", file[: len(file) // 2] + _valid(rng)[20:]
        depth, color = rng.choice((1, 2, 4, 8, 16)), rng.choice((0, 2, 3, 4, 6))
        names = rng.sample((b"PLTE", b"tRNS", b"eXIf", b"acTL", b"fcTL", b"gAMA", b"tEXt"), 2)
        chunks = (chunk(name, rng.randbytes(rng.randrange(30))) for name in names)
        yield "random chunks", png(9, 9, depth, color, _zeros(rng.randrange(900)), *chunks)
        exif = Image.Exif()
        exif[0x0112] = rng.randrange(10)
        yield "damaged EXIF", _valid(rng, "JPEG", exif=_changed(rng, exif.tobytes()))
        yield "bomb", _bomb(rng)
        yield "other format", _valid(rng, rng.choice(_OTHER_FORMATS))
        yield "reference", _reference(rng, rng.choice(targets))
