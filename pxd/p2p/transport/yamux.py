"""Carries many streams over one connection, with flow control and a keepalive that has a deadline.

It follows https://github.com/hashicorp/yamux/blob/master/spec.md, so any libp2p node can speak it
as ``/yamux/1.0.0``. pxd/DECISIONS.md says why pxd does not use py-libp2p's.

One task writes to the connection: control frames first, then the streams' data, round-robin. One
task reads, and never waits for a stream, because the receive window bounds what a stream buffers.
So a slow or cancelled stream cannot block or corrupt the others.

A *window* is how many more bytes a side may send on a stream. Sending shrinks it, and the receiver
grants *credit* to widen it again as its application reads. Sizes are in bytes, and times in
seconds.

Invariants:
- There are no locks: state changes only between awaits, and `_parse_frames` has none.
- Streams only queue their data, for `_write_loop`. So cancelling a writer cannot cut a frame short.
- A trio event cannot be cleared, so the waiting task replaces it, with no await between that and
  its check of the condition. A second waiter would strand the first on the old event, which is why
  a stream allows only one reader and one writer.
- A reset and the connection's end both go through `abandon`, which wakes the stream's tasks.

`tests/p2p/transport/test_yamux.py` covers cancelled writes, resets, full windows and hostile peers.
"""

import itertools
import logging
import struct
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

import trio

log = logging.getLogger(__name__)

_VERSION = 0
_CONNECTION_ID = 0
"""The stream id of frames that concern the whole connection."""

# Frame types
DATA, WINDOW_UPDATE, PING, GO_AWAY = range(4)
# Flags. A WINDOW_UPDATE without credit serves to send a flag alone.
_NO_FLAGS = 0
SYN = 1
ACK = 2
FIN = 4
RST = 8
_HEADER = struct.Struct(">BBHII")
"""Version, frame type, flags, stream id, and a value: the length, credit or ping id."""

INITIAL_WINDOW = 256 * 1024
"""The window with which every stream begins, as the specification requires."""
MAX_WINDOW = 1 << 20
"""The largest window that this end grants."""
MAX_BYTES_PER_TURN = 32 * 1024
"""The bytes that a stream may send before the next stream gets its turn."""
COALESCE_BYTES = 4 * 1024
"""Pieces smaller than this are merged: one object for each would be much larger than its data."""

CONTROL_LIMIT = 4096
"""The maximum number of queued control frames."""

_FIRST_AWAITED_PING = 1 << 31
"""Pings from this number on have a task waiting for the ack."""

PING_INTERVAL = 2.0
MAX_MISSED_PINGS = 4
"""A connection is dead if nothing arrived for this many ping intervals."""


class StreamClosed(Exception):
    """The stream, or the connection below it, ended before the operation was complete."""


class ProtocolViolation(Exception):
    """The peer does not follow the Yamux specification."""


class SecuredConnection(Protocol):
    """The connection below Yamux. `abort` must make a blocked `read` or `write` raise at once."""

    async def read(self) -> bytes:
        """Return at least one byte; raises at the end."""

    async def write(self, data: bytes) -> None: ...

    def abort(self) -> None: ...


class YamuxStream:
    """One stream. One task may read and one may write at a time.

    A cancelled `read_some` loses nothing, but a cancelled `read` loses what it has collected. A
    cancelled write sends nothing, or all of its data later. Data that arrived before the end can
    still be read.

    Received bytes leave `_receive_window` with their frame's header, count as `_buffered_bytes`
    from their arrival until they are read, and then return to the window as credit. `_send_window`
    is this end's copy of the peer's `_receive_window`.
    """

    def __init__(self, muxer: "Yamux", stream_id: int) -> None:
        self.id = stream_id
        self.window = MAX_WINDOW
        """Credit tops `_receive_window + _buffered_bytes` up to this. The user may lower it."""
        self._muxer = muxer
        self._received: deque[bytes | bytearray] = deque()
        self._buffered_bytes = 0
        self._receive_window = INITIAL_WINDOW
        """How many more bytes the peer may send now."""
        self._received_bytes = 0  # in the stream's whole life
        self._receive_ended = False
        self._arrived = trio.Event()  # set by data, FIN or a reset; `read_some` renews it
        self._send_window = INITIAL_WINDOW
        self._send_ended = False
        self._outgoing: deque[memoryview] = deque()  # the unsent rest of one write
        self._write_started = False
        """Whether part of the current write has been sent, so that it cannot be taken back."""
        self._sent = trio.Event()  # set once `_outgoing` is written, or reset; `write` renews it
        self._is_reset = False
        self._write_aborted = False
        """Whether a reset has discarded data that was waiting to be sent."""
        self.scope = trio.CancelScope()
        """Runs the task that serves the stream, until the stream is reset."""

    async def read_some(self, limit: int) -> bytes:
        """Return at most `limit` bytes; b"" at the end. Raises `StreamClosed` after a reset."""
        while not self._buffered_bytes:
            if self._is_reset:
                raise StreamClosed("the stream was reset")
            if self._receive_ended:
                return b""
            self._arrived = trio.Event()
            await self._arrived.wait()
        chunk = self._received.popleft()
        if len(chunk) > limit:
            self._received.appendleft(chunk[limit:])
            chunk = chunk[:limit]
        self._buffered_bytes -= len(chunk)
        self._return_credit()
        return bytes(chunk)

    async def read(self, count: int) -> bytearray:
        """Return exactly `count` bytes. Raises `StreamClosed` if the stream ends before that."""
        data = bytearray()
        while len(data) < count:
            chunk = await self.read_some(count - len(data))
            if not chunk:
                raise StreamClosed(f"the stream ended after {len(data)} of {count} bytes")
            data += chunk
        return data

    async def write(self, *parts: bytes | bytearray | memoryview) -> None:
        """Return once all `parts` are passed to the socket. Raises `StreamClosed`."""
        await self.flush()
        if self._send_ended or self._is_reset:
            raise StreamClosed("the stream is closed for writing")
        views = deque(memoryview(part).cast("B") for part in parts if len(part))
        if not views:
            return
        self._outgoing = views
        self._write_started = False
        self._sent = trio.Event()
        self._muxer.schedule_stream(self)
        try:
            await self._sent.wait()
        except trio.Cancelled:
            # Half a message would corrupt the stream. So a write that has begun stays queued, and
            # the next one waits for it in `flush`.
            if not self._write_started:
                self._outgoing.clear()
            raise
        # A peer may reset the stream as soon as it has everything, before this task runs again.
        if self._write_aborted or self._muxer.closed.is_set():
            raise StreamClosed("the stream was reset")

    async def flush(self) -> None:
        """Wait for data left by a cancelled write."""
        if self._outgoing:
            await self._sent.wait()

    def finish(self) -> None:
        """Say that nothing more will be written. Call it only between writes."""
        if not self._send_ended and not self._is_reset:
            self._send_ended = True
            self._muxer.send_control_frame(WINDOW_UPDATE, FIN, self.id)
            self._remove_if_done()

    def reset(self) -> None:
        """End both directions at once; the peer sees a reset. Does nothing on an ended stream."""
        if not self._is_reset and not (self._send_ended and self._receive_ended):
            self._muxer.send_control_frame(WINDOW_UPDATE, RST, self.id)
            self.abandon()

    # The rest is for the muxer only.

    def take_chunk(self) -> memoryview:
        """Take the data that may be sent now, at most `MAX_BYTES_PER_TURN` bytes."""
        if not self.can_send:
            return memoryview(b"")
        part = self._outgoing.popleft()
        size = min(len(part), self._send_window, MAX_BYTES_PER_TURN)
        if size < len(part):
            self._outgoing.appendleft(part[size:])
        self._write_started = True
        self._send_window -= size
        return part[:size]

    @property
    def can_send(self) -> bool:
        return bool(self._outgoing) and self._send_window > 0

    def on_chunk_sent(self) -> None:
        """Wake the writer if all of its data has been sent."""
        if not self._outgoing:
            self._sent.set()

    def on_window_update(self, credit: int) -> None:
        """Widen the send window by the `credit` bytes that the peer has granted."""
        self._send_window += credit
        if self._send_window > 1 << 32:
            raise ProtocolViolation("a send window beyond 4 GiB")
        self._muxer.schedule_stream(self)

    def on_data_header(self, size: int) -> None:
        """Note that the peer is about to send `size` bytes. Raises if that exceeds its window."""
        if self._receive_ended or size > self._receive_window:
            raise ProtocolViolation(f"{size} bytes where {self._receive_window} were granted")
        self._receive_window -= size
        self._received_bytes += size

    def on_data(self, data: bytes) -> None:
        """Buffer received data, and wake the reader."""
        if len(data) >= COALESCE_BYTES:
            self._received.append(data)
        elif self._received and len(self._received[-1]) < COALESCE_BYTES:
            # This copies at most `COALESCE_BYTES` bytes, even if the last piece is incomplete.
            self._received[-1] += data
        else:
            self._received.append(bytearray(data))
        self._buffered_bytes += len(data)
        self._arrived.set()

    def on_fin(self) -> None:
        self._receive_ended = True
        self._arrived.set()
        self._remove_if_done()

    def abandon(self) -> None:
        """End the stream locally and wake its tasks, without notifying the peer."""
        self._is_reset = True
        self.scope.cancel()
        self._write_aborted = bool(self._outgoing)
        self._outgoing.clear()
        self._arrived.set()
        self._sent.set()
        self._muxer.remove_stream(self)

    def _return_credit(self) -> None:
        """Send a window update once at least half of the window can be granted again.

        With a window of 1024 KiB, of which the peer may still send 300 and 100 are unread, the
        credit is 624 KiB.
        """
        window = min(self.window, self._muxer.window)
        credit = window - self._receive_window - self._buffered_bytes
        # Credit cannot be taken back. So grant none until the stream has used half of its initial
        # window, which also gives its user time to lower `window`.
        if self._received_bytes < INITIAL_WINDOW // 2:
            return
        if credit >= window // 2 and not self._receive_ended and not self._is_reset:
            self._receive_window += credit
            self._muxer.send_control_frame(WINDOW_UPDATE, _NO_FLAGS, self.id, credit)

    def _remove_if_done(self) -> None:
        if self._send_ended and self._receive_ended:
            self._muxer.remove_stream(self)


@dataclass(slots=True)
class _PartialFrame:
    """A data frame whose header has arrived, but not yet all of its body."""

    stream: YamuxStream | None
    """None if the stream is closed. The body is then discarded."""
    flags: int
    num_missing_bytes: int


class Yamux:
    """Multiplexes streams over one secured connection. It works only while `run` is running."""

    def __init__(self, secured: SecuredConnection, *, initiator: bool) -> None:
        self.closed = trio.Event()
        self.reason = ""
        """Why the connection has ended."""
        self.was_closed_cleanly = False
        self.is_suspect = False
        """Whether `abort_if_unresponsive` is still waiting for a sign of life."""
        # The owner sets the next three limits, and relaxes them once it trusts the peer.
        self.window = INITIAL_WINDOW
        """A further cap on the `window` of every stream."""
        self.inbound_limit = 4
        """How many streams the peer may have open at once."""
        self.receive_limit: int | None = None
        """How many bytes the peer may still send; None for no limit."""
        self._secured = secured
        # The initiator's streams have odd ids, and the other side's even ones.
        self._next_id = 1 if initiator else 2
        self._peer_parity = 0 if initiator else 1
        self._streams: dict[int, YamuxStream] = {}
        self._num_inbound = 0
        self._num_serving_tasks = 0
        self._control_frames: deque[bytes] = deque()
        self._ready_streams: deque[YamuxStream] = deque()
        """The streams that have both data and window, in the order of their turns."""
        self._has_output = trio.Event()  # wakes `_write_loop`, which renews it
        self._flushed = trio.Event()
        """Set when all control frames are written. `close` renews it and waits for it."""
        self._received_since_ping = False
        self._activity = trio.Event()
        """Set when any bytes arrive. `abort_if_unresponsive` renews it and waits for it."""
        self._ping_ids = itertools.count(_FIRST_AWAITED_PING)
        self._ping_acks: dict[int, trio.Event] = {}
        self._buffer = bytearray()
        self._partial_frame: _PartialFrame | None = None
        # Until `run` replaces this, inbound streams are refused.
        self._on_stream: Callable[[YamuxStream], None] = YamuxStream.reset

    async def run(self, on_stream: Callable[[YamuxStream], Awaitable[None]]) -> None:
        """Serve until the connection ends, then return; `reason` says why it did.

        Each inbound stream goes to `on_stream` in a task of its own, which is cancelled when the
        stream is reset. At most `inbound_limit` of them run at once, even if the peer resets their
        streams.
        """

        async def serve(stream: YamuxStream) -> None:
            try:
                with stream.scope:
                    await on_stream(stream)
            finally:
                self._num_serving_tasks -= 1

        def start(stream: YamuxStream) -> None:
            self._num_serving_tasks += 1
            nursery.start_soon(serve, stream)

        async with trio.open_nursery() as nursery:
            self._on_stream = start
            nursery.start_soon(self._write_loop)
            nursery.start_soon(self._ping_loop)
            nursery.start_soon(self._read_loop)
            try:
                await self.closed.wait()
            finally:
                self.abort("closed by this machine")
                nursery.cancel_scope.cancel()

    @property
    def open_streams(self) -> tuple[YamuxStream, ...]:
        """The streams opened by either side."""
        return tuple(self._streams.values())

    def open_stream(self) -> YamuxStream:
        """Open an outbound stream. Raises `StreamClosed` if the connection has ended."""
        if self.closed.is_set():
            raise StreamClosed(self.reason)
        stream = YamuxStream(self, self._next_id)
        self._next_id += 2
        self._streams[stream.id] = stream
        self.send_control_frame(WINDOW_UPDATE, SYN, stream.id)
        return stream

    def abort(self, reason: str) -> None:
        """End the connection at once, even if tasks are blocked on it."""
        if self.closed.is_set():
            return
        self.reason = reason
        self.is_suspect = False
        self.closed.set()
        self._secured.abort()
        for stream in tuple(self._streams.values()):
            stream.abandon()

    async def close(self, reason: str, *, grace: float = 0.5) -> None:
        """Tell the peer, wait up to `grace` seconds until that is sent, then `abort`."""
        if not self.closed.is_set():
            self.was_closed_cleanly = True
            self._flushed = trio.Event()
            self.send_control_frame(GO_AWAY, _NO_FLAGS, _CONNECTION_ID)
            with trio.move_on_after(grace):
                await self._flushed.wait()
        self.abort(reason)

    async def abort_if_unresponsive(self, timeout_s: float) -> None:
        """Ping, and `abort` unless anything arrives within `timeout_s` seconds.

        Until then `is_suspect` is true, and callers should prefer another connection.
        """
        if self.is_suspect or self.closed.is_set():
            return
        self.is_suspect = True
        activity = self._activity = trio.Event()
        self.send_control_frame(PING, SYN, _CONNECTION_ID, 0)
        with trio.move_on_after(timeout_s):
            await activity.wait()
        self.is_suspect = False
        if not activity.is_set():
            self.abort(f"the peer does not answer ({timeout_s:g} s)")

    async def ping(self, timeout_s: float) -> bool:
        """Send a ping, and return whether the peer answers it within `timeout_s` seconds."""
        ping_id = next(self._ping_ids)
        answer = trio.Event()
        self._ping_acks[ping_id] = answer
        self.send_control_frame(PING, SYN, _CONNECTION_ID, ping_id)
        with trio.move_on_after(timeout_s):
            await answer.wait()
        del self._ping_acks[ping_id]
        return answer.is_set() and not self.closed.is_set()

    def schedule_stream(self, stream: YamuxStream) -> None:
        """Queue `stream` for the write loop if it can send."""
        if stream.can_send and stream not in self._ready_streams:
            self._ready_streams.append(stream)
            self._has_output.set()

    def send_control_frame(self, kind: int, flags: int, stream_id: int, value: int = 0) -> None:
        """Queue a frame without a body. Aborts the connection if too many are waiting."""
        if len(self._control_frames) >= CONTROL_LIMIT:
            self.abort("the peer makes more work than it reads answers")
            return
        self._control_frames.append(_HEADER.pack(_VERSION, kind, flags, stream_id, value))
        self._has_output.set()

    def remove_stream(self, stream: YamuxStream) -> None:
        removed = self._streams.pop(stream.id, None)
        if removed and stream.id % 2 == self._peer_parity:
            self._num_inbound -= 1

    async def _write_loop(self) -> None:
        try:
            while True:
                while not self._control_frames and not self._ready_streams:
                    self._has_output = trio.Event()
                    await self._has_output.wait()
                data, streams = self._next_batch()
                # The batch is empty if its streams were reset. libp2p would take b"" for EOF.
                if data:
                    await self._secured.write(data)
                for stream in streams:
                    stream.on_chunk_sent()
                if not self._control_frames:
                    self._flushed.set()
        except Exception as error:  # noqa: BLE001 - libp2p has no common base for them
            log.debug("writing failed: %r", error)
            self.abort("the connection broke")

    def _next_batch(self) -> tuple[bytes, list[YamuxStream]]:
        """Return the next frames to write, and the streams whose data they carry."""
        parts: list[bytes | memoryview] = list(self._control_frames)
        self._control_frames.clear()
        streams: list[YamuxStream] = []
        size = 0
        while self._ready_streams and size < MAX_BYTES_PER_TURN:
            stream = self._ready_streams.popleft()
            chunk = stream.take_chunk()
            if not len(chunk):
                continue
            parts += (_HEADER.pack(_VERSION, DATA, _NO_FLAGS, stream.id, len(chunk)), chunk)
            size += len(chunk)
            streams.append(stream)
            if stream.can_send:
                self._ready_streams.append(stream)
        return b"".join(parts), streams

    async def _ping_loop(self) -> None:
        # Count intervals, not seconds: if this process was paused, it could read nothing, and must
        # not take that for silence of the peer.
        missed = 0
        ping_id = 0
        while missed < MAX_MISSED_PINGS:
            self._received_since_ping = False
            ping_id = (ping_id + 1) % _FIRST_AWAITED_PING
            self.send_control_frame(PING, SYN, _CONNECTION_ID, ping_id)
            await trio.sleep(PING_INTERVAL)
            missed = 0 if self._received_since_ping else missed + 1
        self.abort(f"the peer has been silent for {PING_INTERVAL * MAX_MISSED_PINGS:g} s")

    async def _read_loop(self) -> None:
        try:
            while True:
                data = await self._secured.read()
                if self.receive_limit is not None:
                    self.receive_limit -= len(data)
                    if self.receive_limit < 0:
                        raise ProtocolViolation("more than it may send yet")
                self._buffer += data
                self._received_since_ping = True
                self._activity.set()
                self._parse_frames()
        except ProtocolViolation as error:
            self.abort(f"the peer broke the muxer's protocol: {error}")
        except Exception as error:  # noqa: BLE001 - as for writing
            log.debug("reading failed: %r", error)
            self.abort("the connection broke")

    def _parse_frames(self) -> None:
        """Handle every complete frame, and as much of a data frame's body as has arrived."""
        buffer = self._buffer
        offset = 0
        while True:
            frame = self._partial_frame
            if frame is not None:
                piece = bytes(buffer[offset : offset + frame.num_missing_bytes])
                offset += len(piece)
                frame.num_missing_bytes -= len(piece)
                if piece and frame.stream and frame.stream.id in self._streams:
                    frame.stream.on_data(piece)
                if frame.num_missing_bytes > 0:
                    break
                self._partial_frame = None
                if frame.stream:
                    self._handle_close_flags(frame.stream, frame.flags)
            elif len(buffer) - offset >= _HEADER.size:
                self._on_header(*_HEADER.unpack_from(buffer, offset))
                offset += _HEADER.size
            else:
                break
        del buffer[:offset]

    def _on_header(self, version: int, kind: int, flags: int, stream_id: int, value: int) -> None:
        if version != _VERSION or kind > GO_AWAY:
            raise ProtocolViolation(f"version {version}, frame type {kind}")
        if kind == PING:
            if flags & SYN:
                self.send_control_frame(PING, ACK, _CONNECTION_ID, value)
            elif value in self._ping_acks:
                self._ping_acks[value].set()
        elif kind == GO_AWAY:
            self.was_closed_cleanly = True
            self.abort("the peer closed the connection")
        else:
            stream = self._accept(stream_id) if flags & SYN else self._streams.get(stream_id)
            # Data may still arrive for a stream that this end has closed. `_parse_frames` skips it.
            if kind == DATA:
                if stream:
                    stream.on_data_header(value)
                elif value > MAX_WINDOW:
                    raise ProtocolViolation(f"{value} bytes for a stream that is closed")
                self._partial_frame = _PartialFrame(stream, flags, num_missing_bytes=value)
            elif stream:
                stream.on_window_update(value)
                self._handle_close_flags(stream, flags)

    def _accept(self, stream_id: int) -> YamuxStream | None:
        if stream_id % 2 != self._peer_parity or stream_id == 0 or stream_id in self._streams:
            raise ProtocolViolation(f"the peer opened stream {stream_id}")
        # A task outlives its reset stream for a moment. Count tasks too, or a peer could pile them
        # up by opening and resetting streams.
        if max(self._num_inbound, self._num_serving_tasks) >= self.inbound_limit:
            self.send_control_frame(WINDOW_UPDATE, RST, stream_id)
            return None
        self._num_inbound += 1
        stream = self._streams[stream_id] = YamuxStream(self, stream_id)
        self.send_control_frame(WINDOW_UPDATE, ACK, stream_id)
        self._on_stream(stream)
        return stream

    def _handle_close_flags(self, stream: YamuxStream, flags: int) -> None:
        if flags & RST:
            stream.abandon()
        elif flags & FIN:
            stream.on_fin()
