"""What is fuzzed, and stand-ins for where the bytes come from."""

import gzip
import re
import tempfile
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from pxd.bounds import DECODE_ERRORS
from pxd.p2p.transport.yamux import StreamClosed

PEER = "12D3KooWPjceQrSwdWXPyLLeABRXmuqt69Rg3sBYbU1Nft9HyQ6X"
KEY = b"k" * 32


class Target(NamedTuple):
    """`parse` may raise `refusals` for bytes that are no message, and nothing else."""

    name: str
    parse: Callable[[bytes], object]
    refusals: tuple[type[Exception], ...]
    examples: list[bytes]
    hostile: Mapping[str, bytes] = {}
    """Inputs that once cost too much, by name."""

    @property
    def findings_directory(self) -> Path:
        return Path(__file__).parent / "found" / re.sub(r"\W+", "-", self.name)

    def read_regressions(self) -> dict[str, bytes]:
        """Return the `hostile` inputs, and those that `scripts/check fuzz` has saved."""
        paths = sorted(self.findings_directory.glob("*.gz"))
        return {**self.hostile, **{path.stem: gzip.decompress(path.read_bytes()) for path in paths}}


class InvalidCase(Exception):
    """An input describes nothing that could reach the code under test."""


def decode_case(data: bytes, kind: Any) -> Any:
    """Decode JSON as the type `kind`. Raises `InvalidCase`."""
    try:
        return msgspec.json.decode(data, type=kind)
    except DECODE_ERRORS as error:
        raise InvalidCase from error


def drive(coroutine: Coroutine[Any, Any, object]) -> object:
    """Run a coroutine that never really has to wait."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("it waits")


class Bytes:
    """A stream whose bytes are all there; what is written to it is gone."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    async def read(self, count: int) -> bytearray:
        if count > len(self._data):
            raise StreamClosed("the end")
        return bytearray(await self.read_some(count))

    async def read_some(self, limit: int) -> bytes:
        taken, self._data = self._data[:limit], self._data[limit:]
        return taken

    async def write(self, data: bytes) -> None:
        pass


def in_file(read: Callable[[Path], object], name: str = "file") -> Callable[[bytes], object]:
    """A parser of the content of a file; `read` is given its path."""
    directory = Path(tempfile.mkdtemp(dir="/dev/shm" if Path("/dev/shm").is_dir() else None))

    def parse(data: bytes) -> object:
        path = directory / name
        path.write_bytes(data)
        return read(path)

    return parse
