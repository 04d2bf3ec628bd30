"""Replaces a file completely or not at all."""

import contextlib
import os
import secrets
from pathlib import Path


def write_atomically(
    path: Path,
    data: bytes,
    *,
    mode: int = 0o600,
    durable: bool = True,
    temporary: Path | None = None,
) -> None:
    """Replace a file, by default with a private one. Raises `OSError`.

    Args:
        durable: Whether the change survives a power cut, if the file system can synchronize
            directories. Otherwise, such a cut may leave the file empty.
        temporary: For a file's only writer, which can then find what a crash has left behind.
    """
    temporary = temporary or path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    temporary.unlink(missing_ok=True)
    # O_EXCL follows no link that another user may have put there.
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            if durable:
                os.fsync(file.fileno())
        os.replace(temporary, path)
        if durable:
            _sync_directory(path.parent)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        # Some network file systems cannot do this, and the file already has its name.
        with contextlib.suppress(OSError):
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
