"""Notifies others on this machine that the daemon is up: its supervisor, and pxd's commands."""

import contextlib
import logging
import os
import socket
import stat
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from pxd.atomic_write import write_atomically
from pxd.settings import SERVICE_ADDRESS, DataFiles

log = logging.getLogger(__name__)

READY_PIPE_VAR = "PXD_READY_PIPE"
"""Names a descriptor on which the command that has started this daemon waits."""


def has_starter() -> bool:
    """Whether a command waits for this daemon to publish its address."""
    return READY_PIPE_VAR in os.environ


def _notify_starter() -> None:
    """Wake the command that waits for this daemon's start, if there is one."""
    if (descriptor := os.environ.pop(READY_PIPE_VAR, "")).isdecimal():
        with contextlib.suppress(OSError):  # A wrapper may not have passed it on.
            if stat.S_ISFIFO(os.fstat(int(descriptor)).st_mode):
                os.close(int(descriptor))


def notify_systemd(state: str) -> bool:
    """Send `state`, such as ``READY=1``, as systemd's sd_notify does; False if nobody listens."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address or address[0] not in "@/":
        return False
    if address[0] == "@":
        # "@" stands for Linux's abstract socket namespace, whose names begin with a NUL.
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.connect(address)
        channel.sendall(state.encode())
    return True


@contextlib.contextmanager
def publish_daemon_address(files: DataFiles, url: str, token: str) -> Iterator[None]:
    """Publish the daemon's URL and token to other pxd commands within a `with` block.

    They go into a file in the data directory, or among the system's temporary files if that is not
    writable.
    """
    content = {"pid": os.getpid(), "http": url, "started": time.time(), "token": token}
    _write_daemon_file(files, msgspec.json.encode(content))
    if runtime_directory := os.environ.get("RUNTIME_DIRECTORY"):
        # systemd sets this for a system-wide service. Other users get the URL, but not the token.
        address_file = Path(runtime_directory) / SERVICE_ADDRESS.name
        unfinished_file = address_file.with_suffix(".tmp")
        unfinished_file.write_bytes(msgspec.json.encode({"http": url}))
        unfinished_file.chmod(0o644)
        unfinished_file.replace(address_file)
    _notify_starter()
    try:
        yield
    finally:
        delete_daemon_address(files)


def delete_daemon_address(files: DataFiles) -> None:
    """Also call this on taking the lock, or commands would trust what a killed daemon has left."""
    for path in (files.daemon, files.daemon_fallback):
        with contextlib.suppress(OSError):  # It is missing, read-only, or another user's.
            path.unlink()


def _write_daemon_file(files: DataFiles, data: bytes) -> None:
    """Write `data` to the first location that is writable."""
    for path in (files.daemon, files.daemon_fallback):
        try:
            write_atomically(path, data)
        except OSError as error:
            log.warning("cannot write %s, where other pxd commands look for this: %s", path, error)
        else:
            return
