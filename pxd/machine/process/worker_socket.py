"""A worker process's side of the socket to its parent. Everything here blocks.

`FrameSocket` exchanges *frames*: a prefix with two sizes, a msgpack header and a binary body.
`limit_cpu_time` and `exit_with_parent` make sure that a
worker neither computes forever nor outlives its parent.
"""

import itertools
import math
import os
import resource
import select
import socket
import threading
import time
from contextlib import suppress
from io import BufferedReader, RawIOBase
from pathlib import Path
from typing import Any

import msgspec

from pxd.framing import PREFIX_SIZE, Limits, decode_header, decode_prefix, encode
from pxd.wire import Buffer

PARENT_CHECK_MS = 1000
READ_AHEAD_BYTES = 64 << 10
COALESCE_BYTES = 16 << 10
"""A body of up to this many bytes is sent in one system call with its header."""

SOCKET_BUFFERS = (4 << 20, 1 << 20, 256 << 10)
"""Sizes to try. Linux cuts one down to its limit; macOS refuses one above kern.ipc.maxsockbuf."""

_HANGUP_EVENTS = select.POLLHUP | select.POLLERR | select.POLLNVAL


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets with buffers of the largest size that the system accepts.

    With the 8 KiB that macOS gives a socket pair, both processes would have to wake up thousands of
    times for the hidden states of one step.
    """
    pair = socket.socketpair()
    for end, option in itertools.product(pair, (socket.SO_SNDBUF, socket.SO_RCVBUF)):
        for size in SOCKET_BUFFERS:
            with suppress(OSError):
                end.setsockopt(socket.SOL_SOCKET, option, size)
                break
    return pair


class _CountingReader(RawIOBase):
    """Reads a socket, and counts the bytes."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._num_bytes_read = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = self._connection.recv_into(buffer)
        self._num_bytes_read += count
        return count

    def tell(self) -> int:
        return self._num_bytes_read


class FrameSocket[HeaderT]:
    """Sends and receives blocking frames on a stream socket; `decoder` reads what comes in."""

    def __init__(
        self,
        connection: socket.socket,
        decoder: "msgspec.msgpack.Decoder[HeaderT]",
        limits: Limits | None = None,
    ) -> None:
        self._connection = connection
        self._decoder = decoder
        self._incoming = BufferedReader(_CountingReader(connection), READ_AHEAD_BYTES)
        self._limits = limits or Limits()
        self._send_lock = threading.Lock()
        """Keeps the frames of several threads from interleaving. Only one thread may receive."""

    def receive(self) -> tuple[HeaderT, Buffer]:
        """Block until a frame arrives, and return its header and body.

        Raises `EOFError` if the other end is closed, and `WireError` for an invalid frame.
        """
        header_size, body_size = decode_prefix(self._read(PREFIX_SIZE), self._limits)
        header = decode_header(self._read(header_size), body_size, self._decoder)
        return header, self._read(body_size)

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds`; return whether data has arrived or the other end has closed."""
        # Bytes that were read ahead are in the buffer, where `poll` would not see them.
        if self._incoming.tell() < self._incoming.raw.tell():
            return True
        poller = select.poll()
        poller.register(self._connection, select.POLLIN)
        return bool(poller.poll(1000 * seconds))

    def send(self, header: Any, body: Buffer = b"") -> None:
        data = encode(header, len(body), self._limits)
        with self._send_lock:
            if len(body) <= COALESCE_BYTES:
                self._connection.sendall(b"".join((data, body)))
            else:
                self._connection.sendall(data)
                self._connection.sendall(body)

    def close(self) -> None:
        self._incoming.close()
        self._connection.close()

    def _read(self, size: int) -> bytearray:
        data = bytearray(size)
        if self._incoming.readinto(data) < size:
            raise EOFError
        return data


def disable_core_dumps() -> None:
    """Keep a crash of this process or its children from writing conversations to disk."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # Linux ignores the limit if it pipes dumps to a crash reporter, so also leave out all memory.
    with suppress(OSError):  # macOS lacks the file, and the sandbox may deny it.
        Path("/proc/self/coredump_filter").write_text("0")


def limit_cpu_time(seconds: int | None) -> None:
    """Have the system end this process with SIGXCPU after `seconds` more of CPU time.

    None lifts the limit. A watchdog thread could not do this: one long operation, such as a huge
    integer power, holds the GIL throughout. That also stalls `exit_with_parent`.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_CPU)
    soft = hard
    if seconds is not None:
        soft = math.ceil(time.process_time()) + seconds
        soft = soft if hard == resource.RLIM_INFINITY else min(soft, hard)
    disable_core_dumps()  # SIGXCPU would cause one.
    resource.setrlimit(resource.RLIMIT_CPU, (soft, hard))


def exit_with_parent(connection: socket.socket) -> None:
    """End this process at once when its parent closes the other end, whatever is running."""
    parent = os.getppid()

    def run() -> None:
        poller = select.poll()
        poller.register(connection, 0)  # hang-up is always reported
        # When the parent dies, this process gets another one.
        while os.getppid() == parent:
            if any(events & _HANGUP_EVENTS for _, events in poller.poll(PARENT_CHECK_MS)):
                break
        os._exit(0)

    threading.Thread(target=run, name="other-end", daemon=True).start()
