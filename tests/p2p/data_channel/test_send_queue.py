"""A data channel takes a better way without losing a frame, and ends with a broken connection."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from pxd.p2p.connect.sessions import Session
from pxd.p2p.data_channel.send_queue import IDLE_AFTER_S, FrameOutbox
from pxd.p2p.network import PeerUnreachable
from pxd.p2p.transport.yamux import StreamClosed


class FakeSession:
    """A session whose connection is at `host`."""

    def __init__(self, host: str) -> None:
        self.peer = "peer"
        self.streams: set[Any] = set()
        self.host = host

    @property
    def connection(self) -> Any:
        return self


class FakeStream:
    def __init__(self, host: str) -> None:
        self.host = host
        self.written: list[bytes] = []
        self._closed = trio.Event()

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    async def write(self, *parts: bytes) -> None:
        await trio.sleep(0.1)
        assert not self.closed
        self.written.append(b"".join(parts))

    async def read(self, count: int) -> bytes:
        await self._closed.wait()
        raise StreamClosed("it was closed")

    def close(self) -> None:
        self._closed.set()


class Outbox:
    def __init__(self, nursery: trio.Nursery) -> None:
        self.session: Any = FakeSession("wifi")
        self.streams: list[FakeStream] = []
        self.lost: list[str] = []
        self._outbox = FrameOutbox(nursery.start_soon, self._open, self.lost.append)

    async def _open(self, session: Any) -> Any:
        await trio.lowlevel.checkpoint()
        self.streams.append(FakeStream(session.host))
        return self.streams[-1]

    async def send(self, text: bytes) -> None:
        await self._outbox.send(self.session, text, b"")

    @property
    def written(self) -> list[tuple[str, list[bytes]]]:
        return [(stream.host, stream.written) for stream in self.streams]


@pytest.fixture
async def outbox(nursery: trio.Nursery) -> Outbox:
    return Outbox(nursery)


async def test_outbox_switches_to_better_route_only_when_channel_is_idle(
    outbox: Outbox, autojump_clock: MockClock
) -> None:
    await outbox.send(b"1")
    outbox.session.host = "cable"
    for number in range(20):
        await outbox.send(b"busy %d" % number)
        await trio.sleep(IDLE_AFTER_S / 3)
    assert [stream.host for stream in outbox.streams] == ["wifi"]
    await trio.sleep(2 * IDLE_AFTER_S)
    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(outbox.send, b"%d" % number)
    assert outbox.streams[0].closed
    host, frames = outbox.written[1]
    assert (host, sorted(frames)) == ("cable", [b"0", b"1", b"2", b"3", b"4"])
    await trio.sleep(2 * IDLE_AFTER_S)
    await outbox.send(b"last")
    assert len(outbox.streams) == 2
    assert outbox.lost == ["peer"]


async def test_a_broken_channel_is_reported_once(outbox: Outbox, autojump_clock: MockClock) -> None:
    await outbox.send(b"1")
    Session.close_streams(outbox.session)
    await trio.sleep(1)
    assert outbox.lost == ["peer"]
    await outbox.send(b"2")
    assert outbox.written[1] == ("wifi", [b"2"])
    outbox.streams[1].write = broken  # type: ignore[method-assign]
    with pytest.raises(PeerUnreachable, match="gone"):
        await outbox.send(b"3")
    await trio.sleep(1)
    assert outbox.lost == ["peer", "peer"]


async def broken(*parts: bytes) -> None:
    raise StreamClosed("gone")
