"""Gives an executor a directory for temporary files that is removed when its process ends.

Whoever starts an executor names the directory, and removes it after the process has ended:
executors usually end by being killed, and cannot clean up themselves.
"""

import logging
import os
import secrets
import shutil
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from pxd.machine import own_files

log = logging.getLogger(__name__)

ENV_VAR = "PXD_SCRATCH"
"""The environment variable that tells an executor its directory."""


def choose_directory_path(root: Path | None) -> Path:
    """Choose a new name in `root`, or among the system's temporary files. Creates nothing."""
    root = Path(tempfile.gettempdir()) if root is None else root
    return root.absolute() / f"pxd-executor-{secrets.token_hex(8)}"


def ensure_directory() -> Path:
    """Return this executor's directory, creating it on first use; without one, return the system's
    directory for temporary files. Raises `OSError`."""
    directory = Path(os.environ.get(ENV_VAR) or tempfile.gettempdir())
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def private_temporary_directory() -> Path:
    """Return a lasting directory for temporary files that only this user can write to.

    MLX compiles kernels into `$TMPDIR/mlx`, and loads those that it finds there. In a shared
    directory, the first user would lock out all others, or could make them run any code.

    Raises:
        OSError: The system's temporary directory accepts no files.
    """
    root = Path(tempfile.gettempdir())
    if _is_private_directory(root):
        return root
    directory = root / f"pxd-tmp-{os.getuid()}"
    with suppress(FileExistsError):
        directory.mkdir(mode=0o700)
    if _is_private_directory(directory):
        return directory
    # Somebody else has taken the name.
    return Path(tempfile.mkdtemp(prefix=f"{directory.name}-"))


def _is_private_directory(path: Path) -> bool:
    status = path.lstat()
    return status.st_uid == os.getuid() and stat.filemode(status.st_mode) == "drwx------"


def delete_leftovers(root: Path) -> None:
    """Delete the directories of executors whose daemon was killed."""
    for directory in own_files.find(root, "pxd-executor-[0-9a-f]{16}"):
        remove(directory)


def remove(directory: Path) -> None:
    """Delete an executor's directory and everything in it, if it exists."""
    try:
        shutil.rmtree(directory)
    except FileNotFoundError:
        return
    except OSError as error:
        log.warning("cannot remove %s: %s", directory, error)
