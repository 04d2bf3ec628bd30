"""Tells from a file's attributes whether it has changed, so that nothing is read twice. Blocks."""

import os
import time
from collections.abc import Callable, Iterator
from functools import lru_cache, wraps
from pathlib import Path
from typing import Any, TypeVar, cast

from pxd.models.store.containment import SIDE_DIRECTORY

CallT = TypeVar("CallT", bound=Callable[..., Any])

DAY_S = 24 * 3600
TICK_NS = 20_000_000
"""Two changes within this time may leave a file with the same times."""
_READ_FOLDERS = (SIDE_DIRECTORY, "_Pooling", "_Dense", "additional_chat_templates")

FileStamp = tuple[int, int, int, int]


def file_stamp(stat: os.stat_result) -> FileStamp:
    """Return (inode, size, mtime, ctime). Programs can set the mtime back, but not the ctime."""
    return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns


class VerifiedMark:
    """A small file which says that others matched their digests when they had certain stamps. Its
    modification time says when."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def holds(self, *stamps: FileStamp, since: float = 0.0) -> bool:
        """Return whether the mark was set for these stamps, and after the Unix time `since`."""
        try:
            is_same = self._path.read_bytes() == repr(stamps).encode()
            return is_same and self._path.stat().st_mtime >= since
        except OSError:
            return False

    def set(self, *stamps: FileStamp) -> None:
        """Record that the files matched with these stamps. Raises `OSError`."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_bytes(repr(stamps).encode())

    def clear(self) -> None:
        """Delete the mark. Raises `OSError`."""
        self._path.unlink(missing_ok=True)


def cached_by_files(call: CallT) -> CallT:
    """Cache a function of a model's directory while no file there changes, and for a day at most:
    a disk changes data without a trace. Results are shared, so do not change them."""

    # `_stamps` and `_day` serve only as parts of the cache key.
    @lru_cache(maxsize=16)
    def cached(directory: Path, _stamps: object, _day: float, **options: object) -> object:
        return call(directory, **options)

    @wraps(call)
    def wrapper(directory: Path, **options: object) -> object:
        now = time.time_ns()
        try:
            stamps = frozenset(_stamps_in(directory))
        except OSError:
            return call(directory, **options)  # which says what is wrong, if it matters
        # A file that has just changed could change again and keep its stamp.
        if any(abs(now - ctime_ns) < TICK_NS for _, (*_, ctime_ns) in stamps):
            return call(directory, **options)
        return cached(directory, stamps, time.time() // DAY_S, **options)

    return cast(CallT, wrapper)


def _stamps_in(directory: Path, *, is_top: bool = True) -> Iterator[tuple[str, FileStamp]]:
    """Yield the paths and stamps in a model's directory. A link has two: its target's and its
    own."""
    with os.scandir(directory) as entries:
        for entry in entries:
            yield entry.path, file_stamp(entry.stat())
            if entry.is_symlink():
                yield entry.path, file_stamp(entry.stat(follow_symlinks=False))
            if is_top and entry.name.endswith(_READ_FOLDERS) and entry.is_dir():
                yield from _stamps_in(Path(entry), is_top=False)
