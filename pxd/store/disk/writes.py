"""The operations that change blobs and manifests. A node may crash between any two. All raise
`OSError`."""

import fcntl
import mmap
import os
import struct
import sys
from pathlib import Path

from pxd.atomic_write import write_atomically
from pxd.wire import Buffer

_F_PUNCHHOLE = 99  # macOS


def replace_file(path: Path, data: bytes, *, durable: bool = True) -> None:
    """Write a file completely or not at all. Unless `durable`, a power cut may leave it empty."""
    temporary = path.with_name(f"{path.name}.part")
    write_atomically(path, data, mode=0o666, durable=durable, temporary=temporary)


def write_at(path: Path, file_size: int, offset: int, data: Buffer) -> None:
    """Write into a sparse file of `file_size` bytes, which is created if necessary."""
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666), "r+b") as file:
        if os.fstat(file.fileno()).st_size != file_size:
            file.truncate(file_size)
        file.seek(offset)
        file.write(data)


def flush(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())


def delete(path: Path) -> None:
    """Delete a file, and what an interrupted `replace_file` has left of it."""
    path.with_name(f"{path.name}.part").unlink(missing_ok=True)
    path.unlink(missing_ok=True)


def punch_hole(path: Path, offset: int, size: int) -> None:
    """Free the whole pages in a range that begins at a page. They read as zeros."""
    length = size - size % mmap.PAGESIZE
    # A tool that removes duplicates may have made it a link to the user's own file.
    if not length or path.is_symlink() or path.stat().st_nlink > 1:
        return
    with path.open("r+b") as file:
        if sys.platform == "darwin":
            # struct fpunchhole: flags, reserved, offset, length
            fcntl.fcntl(file, _F_PUNCHHOLE, struct.pack("IIqq", 0, 0, offset, length))
        else:
            with mmap.mmap(file.fileno(), length, offset=offset) as pages:
                pages.madvise(mmap.MADV_REMOVE)
