"""Notifies others on this machine that the daemon is up: its supervisor, and pxd's commands."""

import contextlib
import logging
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from pxd.identity import write_private
from pxd.settings import SERVICE_ADDRESS, DataFiles

log = logging.getLogger("pxd.node")


def notify(state: str) -> bool:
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
def announced(files: DataFiles, url: str, token: str) -> Iterator[None]:
    """Publish the daemon's URL and token to other pxd commands within a `with` block.

    They go into a file in the data directory, or among the system's temporary files if that is not
    writable.
    """
    content = {"pid": os.getpid(), "http": url, "started": time.time(), "token": token}
    with contextlib.suppress(OSError):  # left by a killed process, or another user's
        files.daemon_elsewhere.unlink()
    written_path = None
    for path in (files.daemon, files.daemon_elsewhere):
        try:
            write_private(path, msgspec.json.encode(content))
        except OSError as error:
            log.warning("cannot write %s, where other pxd commands look for this: %s", path, error)
        else:
            written_path = path
            break
    if runtime_directory := os.environ.get("RUNTIME_DIRECTORY"):
        # systemd sets this for a system-wide service. Other users get the URL, but not the token.
        address_file = Path(runtime_directory) / SERVICE_ADDRESS.name
        address_file.write_bytes(msgspec.json.encode({"http": url}))
        address_file.chmod(0o644)
    try:
        yield
    finally:
        if written_path:
            with contextlib.suppress(OSError):  # A leftover file names a process that has ended.
                written_path.unlink()
