"""Sends damaged and hostile images to a real node, in all dialects.

Each must get a 400 or an answer. The daemon's memory must stay flat, and nobody may open the file
or connect to the port that the images name. The sandbox is off, since it would hide such attempts.
"""

import argparse
import base64
import errno
import io
import os
import random
import socket
import struct
import sys
import tempfile
import threading
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import count, islice
from pathlib import Path
from typing import Any

import httpx
import psutil
from PIL import Image, PngImagePlugin

from tests.e2e.daemons import DEADLINE_S, Daemon, serving_on
from tests.vision_models import make_vision_model

MAX_GROWTH = 32 << 20
"""Of the daemon, after the first tenth of the images."""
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


def _request(dialect: int, model: str, data: str, url: str) -> tuple[str, dict[str, Any]]:
    def body(key: str, part: dict[str, Any], **more: Any) -> dict[str, Any]:
        return {"model": model, key: [{"role": "user", "content": [part]}], **more}

    if dialect == 0:
        part = {"type": "image_url", "image_url": {"url": url}}
        return "/v1/chat/completions", body("messages", part, max_tokens=1)
    if dialect == 1:
        part = {"type": "input_image", "image_url": url}
        return "/v1/responses", body("input", part, max_output_tokens=16, store=False)
    if dialect == 2:
        source = {"type": "base64", "media_type": "image/png", "data": data}
        source = source if url.startswith("data:") else {"type": "url", "url": url}
        return "/v1/messages", body("messages", {"type": "image", "source": source}, max_tokens=1)
    messages = [{"role": "user", "content": "?", "images": [data]}]
    options = {"stream": False, "options": {"num_predict": 1}}
    return "/api/chat", {"model": model, "messages": messages, **options}


def _requests(
    seed: int, model: str, targets: Sequence[str]
) -> Iterator[tuple[str, str, dict[str, Any]]]:
    rng = random.Random(seed)
    for kind, file in hostile_files(seed, targets):
        data = base64.b64encode(file).decode()
        yield kind, *_request(rng.randrange(4), model, data, f"data:image/png;base64,{data}")
        if kind == "reference":
            target = rng.choice(targets)
            yield "path or URL", *_request(rng.randrange(4), model, target, target)


class Canaries(threading.Thread):
    """Watches a named pipe and a port. `touched` says what somebody did to them."""

    def __init__(self, directory: Path) -> None:
        super().__init__(daemon=True)
        self._pipe, self._server = directory / "secret.png", socket.create_server(("127.0.0.1", 0))
        os.mkfifo(self._pipe)
        self._server.settimeout(0.1)
        url = f"http://127.0.0.1:{self._server.getsockname()[1]}/secret.png"
        self.targets = str(self._pipe), self._pipe.as_uri(), url
        self.touched: list[str] = []

    def run(self) -> None:
        while True:
            try:
                self._server.accept()[0].close()
                self.touched.append("a connection was made")
            except TimeoutError:
                self._check_pipe()

    def _check_pipe(self) -> None:
        try:
            # This succeeds only while a reader waits.
            os.close(os.open(self._pipe, os.O_WRONLY | os.O_NONBLOCK))
            self.touched.append("a file was opened")
        except OSError as error:
            if error.errno not in (errno.ENXIO, errno.ENOENT):
                raise


def attack(daemon: Daemon, directory: Path, images: int, seed: int) -> list[str]:
    """Print what became of the images, and return what went wrong."""
    [model] = daemon.wait_status(serving_on(1), "the model is served")["models"]
    canaries, process = Canaries(directory), psutil.Process(daemon.process.pid)
    canaries.start()
    outcomes, problems, sizes = Counter[tuple[str, int]](), [], []
    with httpx.Client(base_url=daemon.url, timeout=DEADLINE_S) as client:
        requests = islice(_requests(seed, model["name"], canaries.targets), images)
        for number, (kind, path, body) in enumerate(requests, 1):
            response = client.post(path, json=body)
            outcomes[kind, response.status_code] += 1
            if response.status_code not in (200, 400):
                problems.append(f"image {number} ({kind}) at {path}: {response.text[:300]}")
            if number % max(images // 10, 1) == 0:
                sizes.append(process.memory_info().rss)
                print(f"{number:5} images: the daemon has {sizes[-1] >> 20} MiB", flush=True)
    for kind in sorted({kind for kind, _ in outcomes}):
        print(f"{kind:14} {outcomes[kind, 200]:4} answered {outcomes[kind, 400]:4} refused")
    if not any(status == 200 for _, status in outcomes):
        problems.append("no image got an answer: can the model see?")
    if max(sizes) > sizes[0] + MAX_GROWTH:
        problems.append(f"the daemon grew by {(max(sizes) - sizes[0]) >> 20} MiB")
    if "Traceback" in daemon.log:
        problems.append(f"the log has a traceback: {daemon.log.partition('Traceback')[2][:2000]}")
    return problems + canaries.touched


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--model", type=Path, help="a model that sees; by default a tiny Qwen3-VL")
    parser.add_argument("--executor", default="torch")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pxd-images-") as name:
        root = Path(name)
        model = given.model or make_vision_model("qwen3_vl", root / "model")
        options = "--model", str(model), "--executor", given.executor
        daemon = Daemon(root, "node", *options, environment={"PXD_SANDBOX": "off"})
        try:
            problems = attack(daemon, root, given.images, given.seed)
        finally:
            daemon.end()
    print("\n".join(problems) or "No problem found.")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
