"""Tells from a file's attributes whether it has changed, so that nothing is read twice. Blocks."""

import os
import time
from collections.abc import Callable, Iterator
from functools import lru_cache, wraps
from pathlib import Path
from typing import Any, NamedTuple, cast

from pxd.models.containment import BOOKKEEPING_DIR

DAY_S = 24 * 3600
TIMESTAMP_RESOLUTION_NS = 20_000_000
"""Two changes within this time may leave a file with the same times."""
_READ_FOLDERS = (BOOKKEEPING_DIR, "_Pooling", "_Dense", "additional_chat_templates")
"""Name endings of the subfolders that pxd reads, such as 1_Pooling."""


class FileStamp(NamedTuple):
    """The attributes that change when a file is written to or replaced."""

    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int
    """Programs can set the mtime back, but not the ctime."""


def file_stamp(stat: os.stat_result) -> FileStamp:
    return FileStamp(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)


def stamp_of(path: Path) -> FileStamp | None:
    """Return the stamp of the file that `path` leads to; None if there is none."""
    try:
        return file_stamp(path.stat())
    except OSError:
        return None


def cache_until_files_change[CallT: Callable[..., Any]](call: CallT) -> CallT:
    """Cache a function of a model's directory while no file there changes, and for a day at most,
    because bit rot changes no stamp. Results are shared, so do not change them."""

    # `_stamps` and `_day` serve only as parts of the cache key.
    @lru_cache(maxsize=16)
    def cached(directory: Path, _stamps: object, _day: float, **options: object) -> object:
        return call(directory, **options)

    @wraps(call)
    def wrapper(directory: Path, **options: object) -> object:
        now = time.time_ns()
        try:
            stamps = frozenset(_scan_stamps(directory))
        except OSError:
            return call(directory, **options)  # Let the function report the error.
        # A file that has just changed could change again and keep its stamp.
        if any(abs(now - stamp.ctime_ns) < TIMESTAMP_RESOLUTION_NS for _, stamp in stamps):
            return call(directory, **options)
        return cached(directory, stamps, time.time() // DAY_S, **options)

    return cast(CallT, wrapper)


def _scan_stamps(directory: Path, *, is_top: bool = True) -> Iterator[tuple[str, FileStamp]]:
    """Yield the paths and stamps in a model's directory. A link has two: its target's and its
    own."""
    with os.scandir(directory) as entries:
        for entry in entries:
            if stamp := stamp_of(Path(entry)):  # The link to a draft file may lead nowhere.
                yield entry.path, stamp
            if entry.is_symlink():
                yield entry.path, file_stamp(entry.stat(follow_symlinks=False))
            if is_top and entry.name.endswith(_READ_FOLDERS) and entry.is_dir():
                yield from _scan_stamps(Path(entry), is_top=False)
