"""Measures what files take on their disk, as `du` does, and frees it. Everything here blocks."""

import fcntl
import mmap
import os
import shutil
import stat
import struct
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from pxd.units import cdiv

_F_PUNCHHOLE = 99  # macOS
_BLOCK_BYTES = 512
"""The unit of `st_blocks`, whatever the file system."""


def walk_files(directory: Path) -> Iterator[Path]:
    """Yield all files and links below a directory. Links to directories are not followed."""
    for parent, _, names in os.walk(directory):
        yield from (Path(parent, name) for name in names)


def used_bytes(files: Iterable[Path]) -> int:
    """Return the disk space that files use. Holes, symbolic links and missing files count as
    nothing, and hard links count once."""
    return sum(_size(inode) for inode, _ in _inodes(files))


def freeable_bytes(files: Iterable[Path]) -> int:
    """Return what deleting the files frees: like `used_bytes`, without those that have other
    links."""
    return sum(_size(inode) for inode, num_links in _inodes(files) if num_links >= inode.st_nlink)


def existing_parent(directory: Path) -> Path:
    """Return the directory, or its nearest parent that exists."""
    return next(path for path in (directory, *directory.parents) if path.exists())


def free_bytes(*directories: Path) -> tuple[int, ...]:
    """Return what is free on each disk that has, or will have, any of the directories. Raises
    `OSError`."""
    disks = {path.stat().st_dev: path for path in map(existing_parent, directories)}
    return tuple(shutil.disk_usage(path).free for path in disks.values())


def punch_hole(path: Path, offset: int, size: int) -> None:
    """Free the whole pages in a range of a file. They read as zeros. Raises `OSError`."""
    start = cdiv(offset, mmap.PAGESIZE) * mmap.PAGESIZE
    length = (offset + size - start) // mmap.PAGESIZE * mmap.PAGESIZE
    if length <= 0:
        return
    with path.open("r+b") as file:
        if sys.platform == "darwin":
            # struct fpunchhole: flags, reserved, offset, length
            fcntl.fcntl(file, _F_PUNCHHOLE, struct.pack("IIqq", 0, 0, start, length))
        else:
            with mmap.mmap(file.fileno(), length, offset=start) as pages:
                pages.madvise(mmap.MADV_REMOVE)


def _size(inode: os.stat_result) -> int:
    return inode.st_blocks * _BLOCK_BYTES


def _inodes(files: Iterable[Path]) -> Iterator[tuple[os.stat_result, int]]:
    """Return each regular file's inode once, with the number of its links among `files`."""
    inodes = {}
    links = Counter[tuple[int, int]]()
    for path in set(files):
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            inode = path.lstat()
            if stat.S_ISREG(inode.st_mode):
                inodes[inode.st_dev, inode.st_ino] = inode
                links[inode.st_dev, inode.st_ino] += 1
    return ((inode, links[key]) for key, inode in inodes.items())
