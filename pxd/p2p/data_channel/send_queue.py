"""Sends frames to peers. Opens a data channel when first needed, and again after it broke.

A channel can move to a better path between two frames: from a relay as soon as there is a direct
connection, from any other path once it has been quiet for a while.

Frames keep their order, and are never sent again. A stream that breaks, or is replaced without
being drained, is reported once through `on_frames_lost`
(`tests/p2p/data_channel/test_send_queue.py`).
"""

import logging
import math
from collections.abc import Awaitable, Callable
from weakref import WeakKeyDictionary

import trio

from pxd import wire
from pxd.p2p.connect.sessions import Session
from pxd.p2p.data_channel.tls import FrameStream, Libp2pFrames
from pxd.p2p.network import NetworkError, PeerUnreachable, StartSoon
from pxd.p2p.transport.yamux import StreamClosed

log = logging.getLogger(__name__)

IDLE_AFTER_S = 5.0
"""Seconds without a frame after which a channel may move to another path."""
RETRY_DIRECT_S = (0.0, 30.0, 300.0, 3600.0)
"""The pauses between tries of a silent data port. Behind a firewall, each try delays a turn."""


class _Channel:
    """The sending side for one peer. It outlives its streams, which break or are replaced."""

    def __init__(self) -> None:
        self.send_lock = trio.Lock()
        """Held while a sender opens the stream and writes one frame. It is fair, so frames keep
        their order."""
        self.stream: FrameStream | None = None
        self.host = ""
        """The peer's IP address when `stream` was opened, to notice a change of path."""
        self.ended = trio.Event()
        """Set when the peer has read all of `stream`, or `stream` has broken."""
        self.last_used_at = float("-inf")
        self.num_fallbacks = 0
        """How often in a row a libp2p stream has had to stand in for the direct channel."""
        self.retry_direct_at = math.inf
        self.is_draining = False
        """Whether `stream` is being closed on purpose, so that no frames are lost with it."""

    @property
    def is_idle(self) -> bool:
        return trio.current_time() > self.last_used_at + IDLE_AFTER_S


class FrameOutbox:
    """Sends frames to all peers, over the streams that `open_stream` returns."""

    def __init__(
        self,
        start_soon: StartSoon,
        open_stream: Callable[[Session], Awaitable[FrameStream]],
        on_frames_lost: Callable[[str], None],
    ) -> None:
        """`on_frames_lost` is called with a peer if frames sent to it may be lost."""
        self._start_soon = start_soon
        self._open_stream = open_stream
        self._on_frames_lost = on_frames_lost
        self._channels: WeakKeyDictionary[Session, _Channel] = WeakKeyDictionary()

    async def send(self, session: Session, header: bytes, body: wire.Buffer) -> None:
        """Return once the frame is handed to the system. Raises `PeerUnreachable`, after which the
        next call opens a new channel."""
        channel = self._channels.get(session)
        if channel is None:
            channel = self._channels[session] = _Channel()
        try:
            # Skip the trip through the scheduler if nobody else is sending.
            channel.send_lock.acquire_nowait()
        except trio.WouldBlock:
            await channel.send_lock.acquire()
        try:
            stream = await self._ensure_stream(session, channel)
            await stream.write(header, body)
            channel.last_used_at = trio.current_time()
        except (StreamClosed, NetworkError) as error:
            self._drop_broken_stream(session.peer, channel)
            message = f"{session.peer}: the data channel broke ({error})"
            raise PeerUnreachable(message) from error
        finally:
            channel.send_lock.release()

    def _drop_broken_stream(self, peer: str, channel: _Channel) -> None:
        if channel.stream:
            channel.stream.close()
            # Only a stream that was open can have lost frames, and that is reported once.
            channel.stream = None
            self._on_frames_lost(peer)

    async def _ensure_stream(self, session: Session, channel: _Channel) -> FrameStream:
        """Return the channel's stream. Open a new one if there is none or the path has changed."""
        stream = channel.stream
        if stream is not None:
            if (
                isinstance(stream, Libp2pFrames)
                and stream.connection.relay
                and session.has_direct_connection
            ):
                await self._drain_stream(channel, stream)
            elif not channel.is_idle:
                return stream  # Frames may still be in flight, and newer ones must not overtake.
            elif session.connection.host != channel.host:
                self._on_frames_lost(session.peer)  # The old path may have died with frames in it.
            elif (
                isinstance(stream, Libp2pFrames) and trio.current_time() >= channel.retry_direct_at
            ):
                await self._drain_stream(channel, stream)
            else:
                return stream
            stream.close()
        return await self._open_new_stream(session, channel)

    async def _drain_stream(self, channel: _Channel, stream: Libp2pFrames) -> None:
        """Wait until the peer has read everything, so that newer frames cannot overtake it."""
        channel.is_draining = True
        await stream.finish()
        await channel.ended.wait()
        if stream.connection.muxer.closed.is_set():
            raise StreamClosed("lost the connection")

    async def _open_new_stream(self, session: Session, channel: _Channel) -> FrameStream:
        # Keep this line first. If the session has ended it raises, and `send` must still find the
        # old stream in order to report lost frames.
        channel.host = session.connection.host
        channel.stream = None
        channel.is_draining = False
        stream = await self._open_stream(session)
        if isinstance(stream, Libp2pFrames) and not stream.connection.relay:
            pause_s = RETRY_DIRECT_S[min(channel.num_fallbacks, len(RETRY_DIRECT_S) - 1)]
            channel.retry_direct_at = trio.current_time() + pause_s
            channel.num_fallbacks += 1
        else:
            channel.retry_direct_at = math.inf
            channel.num_fallbacks = 0
        channel.stream = stream
        channel.ended = trio.Event()
        session.streams.add(stream)
        self._start_soon(self._watch_for_close, session, channel, stream, channel.ended)
        return stream

    async def _watch_for_close(
        self, session: Session, channel: _Channel, stream: FrameStream, ended: trio.Event
    ) -> None:
        """Notice the stream's end, which an idle writer would miss.

        The peer never writes on this stream, so the read blocks until the stream ends.
        """
        try:
            await stream.read(1)
        except StreamClosed as error:
            log.debug("the data channel to %s ended: %s", session.peer, error)
            if channel.stream is stream and not channel.is_draining:
                self._drop_broken_stream(session.peer, channel)
        finally:
            ended.set()
            stream.close()
            session.streams.discard(stream)
