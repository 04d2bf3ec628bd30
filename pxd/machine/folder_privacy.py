"""Explains why macOS refuses a folder that its file permissions allow.

macOS guards some folders and all removable disks by the user's consent, which it grants to the app
that started a process. A launchd service does not inherit the terminal's, and cannot ask for its
own. A refusal is `EPERM`, whereas file permissions give `EACCES`.
"""

import errno
import os
import sys
from pathlib import Path

import psutil

_GUARDED_IN_HOME = (
    "Desktop",
    "Documents",
    "Downloads",
    "Library/CloudStorage",
    "Library/Mobile Documents",
)
_VOLUMES = Path("/Volumes")


def how_to_allow() -> str:
    """Return the instruction that lets the service read guarded folders, as part of a sentence."""
    return (
        f"add {psutil.Process().exe()} in System Settings > Privacy & Security > Full Disk Access, "
        "then run `pxd stop` and `pxd restart`"
    )


def explain_refusal(error: BaseException | None) -> str:
    """Return an explanation if an error or one of its causes is such a refusal; else ""."""
    on_mac = sys.platform == "darwin"
    while on_mac and error is not None:
        if isinstance(error, OSError) and error.errno == errno.EPERM:
            return (
                f"macOS does not let pxd open {error.filename or 'the files'}. For the service, "
                f"{how_to_allow()}. Otherwise, give that access to the app that started pxd"
            )
        error = error.__cause__
    return ""


def find_refusal(path: Path) -> str:
    """Try to open a file or a folder, and return an explanation if macOS refuses; else "". Blocks.

    Functions such as `os.path.exists` and `Path.glob` would report a refused path as absent.
    """
    on_mac = sys.platform == "darwin"
    try:
        if on_mac:
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        return explain_refusal(error)
    return ""


def find_guarded_folder(path: Path) -> Path | None:
    """Return the guarded folder or the disk that `path` leads into on a Mac, if any."""
    on_mac = sys.platform == "darwin"
    if not on_mac:
        return None
    home = Path(os.path.realpath(Path.home()))
    guarded = {str(home / name).casefold() for name in _GUARDED_IN_HOME}
    target = Path(os.path.realpath(path))
    for folder in (target, *target.parents):
        if folder.parent == _VOLUMES or str(folder).casefold() in guarded:
            return folder
    return None
