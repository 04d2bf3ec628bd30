"""Keeps the results of validation and self-tests on disk, so that each runs once."""

import logging
from hashlib import sha256
from pathlib import Path

import msgspec
import trio

from pxd.machine import hardware

log = logging.getLogger(__name__)


MAX_RESULTS = 512


class SelfTestResult(msgspec.Struct, frozen=True):
    """The stored result of a test in which the pipeline answered, with or without a warning."""

    warning: str


def make_cache_key(*conditions: object) -> str:
    """Return a cache key for the `conditions` on which a result depends."""
    return sha256(msgspec.msgpack.encode(conditions)).hexdigest()[:32]


class CheckResults:
    """Stores the latest `MAX_RESULTS` results in `directory`, one per file. If a result cannot be
    read or written, its check runs again."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def get[ResultT: msgspec.Struct](self, key: str, kind: type[ResultT]) -> ResultT | None:
        return await trio.to_thread.run_sync(hardware.load_cached, self._file(key), key, kind)

    async def put(self, key: str, result: msgspec.Struct) -> None:
        try:
            await trio.to_thread.run_sync(self._write, key, result)
        except OSError as error:
            log.info("a check will run again at the next load: %s", error)

    def _file(self, key: str) -> Path:
        return self._directory / f"{key}.json"

    def _write(self, key: str, result: msgspec.Struct) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        hardware.save_cached(self._file(key), key, result)
        files = hardware.list_cached(self._directory)
        files.sort(key=lambda file: file.stat().st_mtime_ns)
        for file in files[:-MAX_RESULTS]:
            file.unlink(missing_ok=True)
