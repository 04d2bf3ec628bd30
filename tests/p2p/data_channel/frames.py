"""Makes and collects the frames of a data channel."""

import trio
import trio.testing

from pxd import wire
from pxd.p2p.libp2p_network import Libp2pNetwork
from tests.p2p.nodes import eventually

Received = tuple[str, wire.Frame, bytes]


def step(number: int, values: int) -> wire.Step:
    tensor = wire.Tensor("bf16", (values,))
    return wire.Step(pipeline="p", session=1, step=number, rows=(), tensor=tensor)


class Collector:
    """A frame handler that notes what comes, and waits while `gate` is not set."""

    def __init__(self, network: Libp2pNetwork) -> None:
        self.frames: list[Received] = []
        self.gate = trio.Event()
        self.gate.set()
        network.on_frame(self.handle)

    async def handle(self, peer: str, frame: wire.Frame, body: wire.Buffer) -> None:
        await self.gate.wait()
        if isinstance(frame, wire.Cancel) and frame.attempt_id == "bad":
            raise RuntimeError("a handler that fails")
        self.frames.append((peer, frame, bytes(body)))

    async def wait_for(self, count: int) -> list[Received]:
        await eventually(lambda: len(self.frames) >= count)
        return self.frames
