"""Tells a path that cannot be read from one that is missing, which `Path.exists` does not."""

import errno
import os

_MEANS_MISSING = errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG


def explain_unreadable(path: str | os.PathLike[str]) -> str:
    """Say why nobody can tell from here whether `path` exists; empty if one can."""
    try:
        os.stat(path)
    except OSError as error:
        if error.errno not in _MEANS_MISSING:
            return f"cannot read {os.fspath(path)}: {error.strerror}"
    except ValueError:
        return ""  # No file has a zero byte in its name.
    return ""
