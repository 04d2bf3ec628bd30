"""The two ends of a Yamux connection."""

import trio

from pxd.p2p.transport.yamux import Yamux, YamuxStream


class Pipe:
    """A `SecuredConnection` in memory; `blocked` makes writes wait until it is aborted."""

    def __init__(self) -> None:
        self._send, self._receive = trio.open_memory_channel[bytes](0)
        self._aborted = trio.Event()
        self.other: Pipe
        self.blocked = False
        self.sent = bytearray()

    async def read(self) -> bytes:
        return await self._receive.receive()

    async def write(self, data: bytes) -> None:
        if self.blocked:
            await self._aborted.wait()
            raise trio.ClosedResourceError
        assert data, "libp2p takes an empty message for the end"
        self.sent += data
        await self.other._send.send(data)

    def abort(self) -> None:
        self._aborted.set()
        self._receive.close()
        self.other._send.close()


def pair() -> tuple[Yamux, Yamux, Pipe, Pipe]:
    here, there = Pipe(), Pipe()
    here.other, there.other = there, here
    return Yamux(here, initiator=True), Yamux(there, initiator=False), here, there


async def refuse(stream: YamuxStream) -> None:
    stream.reset()


class Ends:
    """Two connected muxers; streams opened by `a` arrive in `accepted`."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.a, self.b, self.pipe_a, self.pipe_b = pair()
        send, self.accepted = trio.open_memory_channel[YamuxStream](100)

        async def accept(stream: YamuxStream) -> None:
            await send.send(stream)

        nursery.start_soon(self.a.run, refuse)
        nursery.start_soon(self.b.run, accept)

    async def stream(self) -> tuple[YamuxStream, YamuxStream]:
        stream = self.a.open_stream()
        with trio.fail_after(5):
            return stream, await self.accepted.receive()
