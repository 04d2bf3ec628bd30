"""Passes incoming frames to one handler, one at a time and in order per peer.

A frame is a header with a body, such as activations. A peer sends frames on one channel at a time,
and a new channel replaces the old one. The handler may then still be busy with a frame of the old
channel. So each channel holds its peer's lock for as long as it is read, and the next one waits for
that.

Replacing a channel cancels only its wait for the lock, never the handler. A frame to this node
itself may be handled inside `send_to_self`, in the sender's task.
`tests/p2p/data_channel/test_incoming_frames.py` tests those frames, and `test_channels.py` beside
it order and backpressure between peers.
"""

import logging
import math
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

from pxd import framing, wire
from pxd.p2p.connect.sessions import Session
from pxd.p2p.data_channel.tls import FrameStream
from pxd.p2p.network import FrameFilter, FrameHandler
from pxd.p2p.transport.yamux import StreamClosed

log = logging.getLogger(__name__)


class _LoopbackQueue:
    """Delivers the frames that a node sends to itself, one at a time and in order."""

    def __init__(self, own_id: str, deliver: FrameHandler) -> None:
        self._own_id = own_id
        self._deliver = deliver
        # Unbounded, because a frame handler that sends to its own node must not wait for itself.
        self._sender, self._receiver = trio.open_memory_channel[tuple[wire.Frame, wire.Buffer]](
            math.inf
        )
        self._lock = trio.Lock()
        self._num_pending = 0
        """How many frames are queued or being handled."""

    async def send(self, frame: wire.Frame, body: wire.Buffer) -> None:
        self._num_pending += 1
        if self._num_pending == 1:
            # Fast path: no other frame is ahead, so deliver this one without a task switch.
            self._lock.acquire_nowait()
            await self._deliver_and_unlock(frame, body)
        else:
            self._sender.send_nowait((frame, body))
            await trio.lowlevel.checkpoint()

    async def run(self) -> None:
        async for frame, body in self._receiver:
            await self._lock.acquire()
            await self._deliver_and_unlock(frame, body)

    async def _deliver_and_unlock(self, frame: wire.Frame, body: wire.Buffer) -> None:
        try:
            await self._deliver(self._own_id, frame, body)
        except Exception:
            log.exception("a frame to this machine failed")
        finally:
            self._num_pending -= 1
            self._lock.release()


class _Channel(NamedTuple):
    stream: FrameStream
    lock_wait: trio.CancelScope
    """Cancels the channel's wait for its peer's lock."""

    def close(self) -> None:
        self.stream.close()
        self.lock_wait.cancel()


class FrameInbox:
    """Reads incoming channels. A slow handler pauses the reading, which gives backpressure."""

    def __init__(self, own_id: str) -> None:
        self._handler: FrameHandler | None = None
        self._wants_body: FrameFilter = lambda *_: True
        self._latest_channels: dict[str, _Channel] = {}
        # A lock lives as long as a task uses it: the handler may outlive a channel.
        self._peer_locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._loopback = _LoopbackQueue(own_id, self._deliver)

    def on_frame(self, handler: FrameHandler, wants: FrameFilter = lambda *_: True) -> None:
        """Set the handler. If `wants(peer, frame)` is false, the handler gets an empty body."""
        self._handler = handler
        self._wants_body = wants

    async def send_to_self(self, frame: wire.Frame, body: wire.Buffer) -> None:
        """Handle a frame at once, or leave it to `run` if others come before it."""
        await self._loopback.send(frame, body)

    async def run(self) -> None:
        """Deliver the frames that `send_to_self` has queued, until cancelled."""
        await self._loopback.run()

    async def _deliver(self, peer: str, frame: wire.Frame, body: wire.Buffer) -> None:
        if self._handler is None:
            log.warning("dropped a frame of %s: this machine does not handle frames yet", peer)
        else:
            await self._handler(peer, frame, body)

    async def receive(self, session: Session, stream: FrameStream) -> None:
        """Serve a channel until it or the session ends, or until the peer opens a newer one."""
        peer = session.peer
        if peer in self._latest_channels:
            self._latest_channels[peer].close()
        channel = _Channel(stream, trio.CancelScope())
        self._latest_channels[peer] = channel
        session.streams.add(stream)
        try:
            await self._read_frames(peer, channel)
        except StreamClosed as error:
            log.debug("the data channel of %s ended: %s", peer, error)
        except framing.WireError as error:
            log.warning("closing the data channel of %s: %s", peer, error)
        except Exception:
            log.exception("a frame of %s failed; closing its data channel", peer)
        finally:
            stream.close()
            session.streams.discard(stream)
            if self._latest_channels.get(peer) is channel:
                del self._latest_channels[peer]

    async def _read_frames(self, peer: str, channel: _Channel) -> None:
        # Take the lock before reading, so that each peer has only one frame in memory at a time.
        lock = self._peer_locks.setdefault(peer, trio.Lock())
        with channel.lock_wait:
            await lock.acquire()
        if channel.lock_wait.cancelled_caught:  # A newer channel has replaced this one.
            return
        try:
            while self._latest_channels.get(peer) is channel:
                frame, body = await framing.read_frame(
                    channel.stream.read,
                    framing.frame_decoder,
                    wants=partial(self._wants_body, peer),
                )
                await self._deliver(peer, frame, body)
        finally:
            lock.release()
