"""Passes incoming frames to one handler, one at a time and in order per peer.

A frame is a header with a body, such as activations. A peer sends frames on one channel at a time,
and a new channel replaces the old one. The handler may then still be busy with a frame of the old
channel. So each channel holds its peer's lock for as long as it is read, and the next one waits for
that.

Frames that a node sends to itself need no channel, and are ordered by `_own_lock`.
"""

import logging
from functools import partial
from weakref import WeakValueDictionary

import trio

from pxd import wire
from pxd.p2p.connect.sessions import Session
from pxd.p2p.data_channel.tls import FrameStream
from pxd.p2p.network import FrameFilter, FrameHandler
from pxd.p2p.transport.yamux import StreamClosed

log = logging.getLogger("pxd.p2p")


class FrameInbox:
    """Reads channels. It reads nothing while the handler waits, which slows the peer down.

    `run` handles frames that a node sends to itself.
    """

    def __init__(self, own_id: str) -> None:
        self._own_id = own_id
        self._handler: FrameHandler | None = None
        self._wants: FrameFilter = lambda *_: True
        self._streams: dict[str, FrameStream] = {}
        """Each peer's latest channel."""
        self._waiting: dict[str, trio.CancelScope] = {}
        """By peer, the scope in which its latest channel waits for the peer's lock."""
        # A lock lives as long as a task uses it: the handler may outlive a channel.
        self._peer_locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        # Unbounded: a frame handler that sends to its own node must not wait for itself.
        self._to_self, self._from_self = trio.open_memory_channel[tuple[wire.Frame, wire.Buffer]](
            float("inf")
        )
        self._own_lock = trio.Lock()
        self._num_own_frames = 0
        """How many frames to this node itself are queued or being handled."""

    def on_frame(self, handler: FrameHandler, wants: FrameFilter = lambda *_: True) -> None:
        """Set the handler. If `wants(peer, frame)` is false, the handler gets an empty body."""
        self._handler = handler
        self._wants = wants

    async def send_to_self(self, frame: wire.Frame, body: wire.Buffer) -> None:
        """Handle a frame at once, or leave it to `run` if others come before it."""
        self._num_own_frames += 1
        if self._num_own_frames == 1:
            # This is the only frame, so the lock is free.
            self._own_lock.acquire_nowait()
            await self._deliver_own_and_unlock(frame, body)
        else:
            self._to_self.send_nowait((frame, body))
            await trio.lowlevel.checkpoint()

    async def run(self) -> None:
        async for frame, body in self._from_self:
            await self._own_lock.acquire()
            await self._deliver_own_and_unlock(frame, body)

    async def _deliver_own_and_unlock(self, frame: wire.Frame, body: wire.Buffer) -> None:
        """Deliver a frame from this node. The caller acquires `_own_lock`, and this releases it."""
        try:
            await self._deliver(self._own_id, frame, body)
        except Exception:
            log.exception("a frame to this node failed")
        finally:
            self._num_own_frames -= 1
            self._own_lock.release()

    async def _deliver(self, peer: str, frame: wire.Frame, body: wire.Buffer) -> None:
        if self._handler is None:
            log.warning("dropped a frame of %s: this node does not handle frames yet", peer)
        else:
            await self._handler(peer, frame, body)

    async def receive(self, session: Session, stream: FrameStream) -> None:
        """Serve a channel until it or the session ends, or until the peer opens a newer one."""
        peer = session.peer
        if peer in self._streams:
            self._streams[peer].close()
            self._waiting[peer].cancel()
        self._streams[peer] = stream
        self._waiting[peer] = trio.CancelScope()
        session.streams.add(stream)
        try:
            await self._read(peer, stream)
        except StreamClosed as error:
            log.debug("the data channel of %s ended: %s", peer, error)
        except wire.WireError as error:
            log.warning("closing the data channel of %s: %s", peer, error)
        except Exception:
            log.exception("a frame of %s failed; closing its data channel", peer)
        finally:
            stream.close()
            session.streams.discard(stream)
            if self._streams.get(peer) is stream:
                del self._streams[peer], self._waiting[peer]

    async def _read(self, peer: str, stream: FrameStream) -> None:
        # Take the lock before reading a frame, so that a peer has only one frame here at a time.
        # Stop waiting for it when the peer opens a newer channel.
        lock = self._peer_locks.setdefault(peer, trio.Lock())
        with self._waiting[peer]:
            await lock.acquire()
        try:
            while self._streams.get(peer) is stream:
                frame, body = await wire.read_frame(
                    stream.read, wire.frame_decoder, wants=partial(self._wants, peer)
                )
                await self._deliver(peer, frame, body)
        finally:
            # If a newer channel cancelled the wait above, this task never got the lock.
            if lock.statistics().owner is trio.lowlevel.current_task():
                lock.release()
