"""Deletes pxd's files in directories that may also hold other people's.

Any directory may: users link ours to a larger disk, or name one of their own. So an entry is
deleted only if its whole name matches a regular expression for the names that pxd gives, and it is
no link. Functions that delete raise `OSError`.
"""

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path


def find(directory: Path, pattern: str) -> list[Path]:
    """Return the entries with such a name, except links; none if `directory` cannot be read."""
    try:
        names = os.listdir(directory)
    except OSError:
        return []
    paths = (directory / name for name in names if re.fullmatch(pattern, name))
    return [path for path in paths if not path.is_symlink()]


def delete_files(directory: Path, pattern: str) -> None:
    for path in find(directory, pattern):
        if path.is_file():
            path.unlink(missing_ok=True)


def delete_trees(directory: Path, pattern: str) -> None:
    """Delete folders that pxd makes as a whole, such as temporary ones, with all their contents."""
    for path in find(directory, pattern):
        if path.is_dir():
            shutil.rmtree(path)


def remove_if_empty(*directories: Path) -> None:
    for directory in directories:
        with suppress(OSError):  # It has entries, is a link or a mount point, or is gone.
            directory.rmdir()
