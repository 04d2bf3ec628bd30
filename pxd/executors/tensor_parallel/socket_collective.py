"""Runs all-reduces over a full mesh of sockets, and carries the ranks' messages.

In an all-reduce every rank sends its whole array to every other one. That takes one trip, where a
ring takes 2(N-1). A token's array has only a few kilobytes, so latency matters, not bandwidth.

All sockets are non-blocking. An operation sets each peer's bytes to send and buffer to fill, and
`_transfer` then works on all peers until both are done. Every frame's header counts the all-reduces
so far, so a rank that is out of step is noticed before its bytes are summed.

Invariants (`tests/executors/tensor_parallel/test_socket_collective.py`):
- All ranks get the same sum to the last bit, because they add in the same order.
- Every failed transfer shuts all sockets down, so that no rank keeps waiting for this one.
"""

import math
import os
import select
import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from pxd.executors.tensor_parallel.collective import GroupBroken
from pxd.executors.tensor_parallel.pinned_tls import make_pinned_context
from pxd.machine.process.worker_socket import enlarge_buffers
from pxd.wire import Buffer, LinkSpec

SPIN_S = 0.0005
"""How long to poll before sleeping. A thread that sleeps wakes late, at every all-reduce."""
MAX_MESSAGE_BYTES = 1 << 30  # bytes
MAX_REUSED_BUFFER_BYTES = 1 << 20
"""Buffers for arrays up to this size are used again."""

_HEADER = struct.Struct("<IIQ")
"""The kind of a frame, how many all-reduces came before it (modulo 2^32), and its bytes."""
_ALL_REDUCE = 1
_MESSAGE = 2
_EMPTY = memoryview(b"")
_NOT_READY = (ssl.SSLWantReadError, ssl.SSLWantWriteError, BlockingIOError)


class _Peer:
    """Another rank's socket, and what is left to send to it and to receive from it."""

    __slots__ = ("rank", "socket", "to_receive", "to_send", "unchecked_frame")

    def __init__(self, rank: int, connection: socket.socket) -> None:
        self.rank = rank
        self.socket = connection
        self.to_send = _EMPTY  # the bytes that are still to be sent
        self.to_receive = _EMPTY  # the part of the receive buffer that is still empty
        self.unchecked_frame: memoryview | None = None
        """The whole frame that `to_receive` is the end of, until its header has been checked."""

    def has_decrypted_data(self) -> bool:
        return isinstance(self.socket, ssl.SSLSocket) and self.socket.pending() > 0


class _AllReduceBuffers:
    """One all-reduce frame for each rank, with a header and `count` float32 values."""

    def __init__(self, num_ranks: int, count: int) -> None:
        self.count = count
        frames = np.empty((num_ranks, _HEADER.size + 4 * count), np.uint8)
        # The same memory twice: whole frames for the sockets, and only their values for NumPy.
        self.views = [frame.data for frame in frames]
        self.arrays = [frame[_HEADER.size :].view(np.float32) for frame in frames]


class SocketCollective:
    """A `Collective` with messages. One thread uses it; any thread may call `abort`.

    Messages and all-reduces share the sockets, so a rank must expect them in the order in which
    they were sent. Every method that uses them raises `GroupBroken`, and then the link is
    shut down, so that all other ranks raise it, too.
    """

    def __init__(self, spec: LinkSpec, sockets: Sequence[socket.socket], timeout: float) -> None:
        """Take over `sockets`, as in an `OpenLink`. Call `handshake` next."""
        # One socket per peer comes first. Any others are for MLX's ring, and only closed here.
        self.ring = sockets[len(spec.peers) :]
        self.rank = spec.rank
        self.size = len(spec.peers) + 1
        self.names = {peer.rank: peer.name for peer in spec.peers}
        """What errors call the other ranks."""
        self.timeout = timeout
        """Seconds for which a rank may be silent while this one waits for it."""
        self.spin_s = SPIN_S
        self._peers: list[_Peer] = []
        self._num_all_reduces = 0  # the all-reduces so far, as in `_HEADER`
        self._frames = _AllReduceBuffers(self.size, 0)
        self._broken_reason: str | None = None  # None while the link works
        # Keeps another thread's `abort` from using a descriptor that `release` is closing.
        self._close_lock = threading.Lock()
        try:
            for peer, connection in zip(spec.peers, sockets[: self.size - 1], strict=True):
                connection.setblocking(False)
                if peer.certificate:
                    context = make_pinned_context(spec, peer)
                    connection = context.wrap_socket(
                        connection, server_side=not peer.dialled, do_handshake_on_connect=False
                    )
                else:
                    enlarge_buffers(connection)
                self._peers.append(_Peer(peer.rank, connection))
        except (OSError, ValueError) as error:
            for connection in (*sockets, *(peer.socket for peer in self._peers)):
                connection.close()
            raise GroupBroken(f"the link cannot be used: {error}") from error
        self._peers_by_rank = {peer.rank: peer for peer in self._peers}

    def handshake(self) -> None:
        """Begin TLS with the ranks on other nodes, and return when all ranks have done so."""
        deadline = time.monotonic() + self.timeout
        # The peers whose handshake is unfinished, each with the poll event that it waits for.
        events = dict.fromkeys(self._peers, select.POLLOUT)
        while events:
            for peer in tuple(events):
                try:
                    if isinstance(peer.socket, ssl.SSLSocket):
                        peer.socket.do_handshake()
                    del events[peer]
                except ssl.SSLWantReadError:
                    events[peer] = select.POLLIN
                except ssl.SSLWantWriteError:
                    events[peer] = select.POLLOUT
                except OSError as error:
                    raise self._fail(f"no TLS with {self.names[peer.rank]}: {error}") from error
            poll_events = ((peer.socket.fileno(), event) for peer, event in events.items())
            if events and not _poll(poll_events, deadline - time.monotonic(), 0.0):
                raise self._fail_timed_out(next(iter(events)))
        # In TLS 1.3, a client learns only from its first read that it was refused.
        self.all_reduce(np.zeros(1, np.float32))

    def all_reduce(self, values: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the sum of all ranks' `values` as a new array; see `Collective`."""
        frames = self._frames
        if frames.count != values.size:
            frames = _AllReduceBuffers(self.size, values.size)
            if values.nbytes <= MAX_REUSED_BUFFER_BYTES:
                self._frames = frames
        views = frames.views
        arrays = frames.arrays
        to_send = views[self.rank]
        header = (_ALL_REDUCE, self._num_all_reduces, 4 * values.size)
        _HEADER.pack_into(to_send, 0, *header)
        arrays[self.rank][:] = values.ravel()
        for peer in self._peers:
            peer.to_send = to_send
            peer.to_receive = peer.unchecked_frame = views[peer.rank]
        self._transfer(self._peers, header)
        self._num_all_reduces = (self._num_all_reduces + 1) % 2**32
        # Add in rank order, so that all ranks round alike.
        total = arrays[0] + arrays[1]
        for array in arrays[2:]:
            total += array
        return total.reshape(values.shape)

    def send(self, *parts: Buffer, to: int | None = None) -> None:
        """Send `parts` as one message to rank `to`, or to all others.

        This blocks while a socket is full, so two ranks must not send each other large messages
        at the same time.
        """
        size = sum(memoryview(part).nbytes for part in parts)
        frame = memoryview(b"".join((_HEADER.pack(_MESSAGE, self._num_all_reduces, size), *parts)))
        peers = self._peers if to is None else [self._peers_by_rank[to]]
        for peer in peers:
            peer.to_send = frame
        self._transfer(peers)

    def receive(self, rank: int, limit: int = MAX_MESSAGE_BYTES) -> bytearray:
        """Return the next message of a rank, which may have at most `limit` bytes."""
        peer = self._peers_by_rank[rank]
        header = memoryview(self._read_exactly(peer, _HEADER.size))
        kind, sequence_number, size = _HEADER.unpack(header)
        if (kind, sequence_number) != (_MESSAGE, self._num_all_reduces):
            raise self._fail_unexpected_frame(peer, header, (_MESSAGE, self._num_all_reduces, 0))
        if size > limit:
            raise self._fail(
                f"{self.names[rank]} sent a message of {size} bytes; {limit} are allowed"
            )
        return self._read_exactly(peer, size)

    def wait(self, descriptors: Iterable[int] = (), seconds: float = math.inf) -> int | None:
        """Wait for a rank that has sent data or is gone, and return it; `receive` tells which.

        Return None if one of `descriptors` is readable first, or after `seconds`.
        """
        if self._broken_reason:
            raise GroupBroken(self._broken_reason)
        ranks = {peer.socket.fileno(): peer.rank for peer in self._peers}
        for peer in self._peers:
            if peer.has_decrypted_data():  # `poll` does not see what TLS has buffered.
                return peer.rank
        poll_events = ((fd, select.POLLIN) for fd in (*ranks, *descriptors))
        ready = _poll(poll_events, seconds, self.spin_s)
        for fd, _ in ready:
            if fd in ranks:
                return ranks[fd]
        return None

    def abort(self, reason: str = "the link was closed") -> None:
        """Make all calls of all ranks raise `GroupBroken`, including those that wait now."""
        with self._close_lock:
            self._broken_reason = self._broken_reason or reason
            for peer in self._peers:
                # It may be shut down already. `SSLSocket.shutdown` would turn TLS off.
                with suppress(OSError):
                    socket.socket.shutdown(peer.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        self.abort()
        self.release()

    def release(self) -> None:
        """Close the sockets. While a daemon holds them too, the other ranks notice nothing."""
        with self._close_lock:
            self._broken_reason = self._broken_reason or "the link was closed"
            for connection in (*self.ring, *(peer.socket for peer in self._peers)):
                connection.close()

    def _read_exactly(self, peer: _Peer, size: int) -> bytearray:
        data = bytearray(size)
        peer.to_receive = memoryview(data)
        self._transfer((peer,))
        return data

    def _transfer(self, peers: Sequence[_Peer], header: tuple[int, ...] = ()) -> None:
        """Finish the pending sends and receives of `peers`. All-reduce frames must have `header`.

        Sending and receiving alternate: ranks that all sent large arrays first would deadlock.
        """
        while not self._broken_reason:
            made_progress = is_unfinished = False
            for peer in peers:
                if peer.to_send:
                    made_progress |= self._send_some(peer)
            for peer in peers:
                if peer.to_receive:
                    made_progress |= self._receive_some(peer, header)
                if peer.to_receive or peer.to_send:
                    is_unfinished = True
            if not is_unfinished:
                return
            if not made_progress:
                self._wait_for_any([peer for peer in peers if peer.to_receive or peer.to_send])
        raise GroupBroken(self._broken_reason)

    def _send_some(self, peer: _Peer) -> bool:
        """Send what the socket takes without blocking. Return whether it took anything."""
        try:
            num_sent = peer.socket.send(peer.to_send)
            peer.to_send = peer.to_send[num_sent:]
        except _NOT_READY:
            return False
        except OSError as error:
            raise self._fail_disconnected(peer) from error
        return True

    def _receive_some(self, peer: _Peer, header: tuple[int, ...]) -> bool:
        """Receive what has arrived, and check its header. Return whether there was anything."""
        try:
            count = peer.socket.recv_into(peer.to_receive)
        except _NOT_READY:
            return False
        except OSError as error:
            raise self._fail_disconnected(peer) from error
        if not count:
            raise self._fail_disconnected(peer)
        peer.to_receive = peer.to_receive[count:]
        frame = peer.unchecked_frame
        if frame is None:
            return True
        # Check the header as soon as it is complete: the rest of a wrong frame may never come.
        arrived = len(frame) - len(peer.to_receive)
        if arrived >= _HEADER.size:
            peer.unchecked_frame = None
            if _HEADER.unpack_from(frame) != header:
                raise self._fail_unexpected_frame(peer, frame[:arrived], header)
        return True

    def _wait_for_any(self, peers: Sequence[_Peer]) -> None:
        poll_events = []
        for peer in peers:
            events = 0
            if peer.to_receive:
                events |= select.POLLIN
            if peer.to_send:
                events |= select.POLLOUT
            poll_events.append((peer.socket.fileno(), events))
        if not _poll(poll_events, self.timeout, self.spin_s):
            raise self._fail_timed_out(peers[0])

    def _fail_unexpected_frame(
        self, peer: _Peer, received: memoryview, header: Sequence[int]
    ) -> GroupBroken:
        """Break the link, because the frame that starts with `received` lacks `header`."""
        sent = _describe_frame(*_HEADER.unpack_from(received))
        expected = _describe_frame(*header)
        return self._fail(f"{self.names[peer.rank]} is out of step: it sent {sent}, not {expected}")

    def _fail_disconnected(self, peer: _Peer) -> GroupBroken:
        return self._fail(f"lost the link to {self.names[peer.rank]}")

    def _fail_timed_out(self, peer: _Peer) -> GroupBroken:
        return self._fail(f"{self.names[peer.rank]} was silent for {self.timeout:.3g} s")

    def _fail(self, reason: str) -> GroupBroken:
        """Shut the link down, and return the error for the caller to raise."""
        self.abort(reason)
        return GroupBroken(self._broken_reason)


def _describe_frame(kind: int, sequence_number: int, size: int) -> str:
    if kind == _ALL_REDUCE:
        return f"all-reduce {sequence_number} of {size} bytes"
    return f"a message before all-reduce {sequence_number}"


def _poll(
    poll_events: Iterable[tuple[int, int]], seconds: float, spin_s: float
) -> list[tuple[int, int]]:
    """Return the (descriptor, events) that are ready within `seconds`. Spins for `spin_s` first."""
    poller = select.poll()
    for descriptor, events in poll_events:
        poller.register(descriptor, events)
    until = time.monotonic() + min(spin_s, seconds)
    while not (ready := poller.poll(0)):
        if time.monotonic() >= until:
            return poller.poll(None if seconds == math.inf else max(0.0, 1000 * seconds))
        # What this rank waits for may need its core. macOS would lower its priority for 10 ms.
        if sys.platform == "linux":
            os.sched_yield()
    return ready
