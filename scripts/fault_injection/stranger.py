"""A stranger who connects to every port that the nodes of a group listen at, and sends on it."""

import random
import ssl
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from scripts.benchmarks.errors import BenchError
from scripts.fault_injection.cluster import Node
from scripts.fault_injection.group_links import sockets_of
from scripts.fault_injection.testbed import HTTP_PORT

SCAN_S = 0.25
HOLD_S = 10.0
"""How long a connection stays open, unless the node closes it."""
MAX_OPEN = 200

PAYLOADS = (
    b"",
    random.Random(0).randbytes(1 << 16),
    # The first all-reduce of a link, and a message that claims to be huge.
    struct.pack("<IIQf", 1, 0, 4, 1e9),
    struct.pack("<IIQ", 2, 0, 1 << 40),
)
"""Each is sent in the clear, and inside TLS."""


@asynccontextmanager
async def stranger_at(nodes: Sequence[Node]) -> AsyncIterator[None]:
    """Meanwhile, keep looking for ports, so that those of a group that forms are found, too. Raises
    `BenchError` if it never got a connection."""
    stranger = _Stranger()
    try:
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(stranger.scan, node, nursery)
            yield
            nursery.cancel_scope.cancel()
    except* BenchError as group:
        raise group.exceptions[0] from None
    if not stranger.connections:
        raise BenchError("the stranger found no port")


class _Stranger:
    def __init__(self) -> None:
        self.connections = 0
        self._open = 0
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE

    async def scan(self, node: Node, nursery: trio.Nursery) -> None:
        assert node.env.machine
        rng = random.Random(node.name)
        while True:
            ports = {each.port for each in await sockets_of(node) if not each.peer_port}
            for port in ports - {HTTP_PORT}:
                for tls in (False, True) if self._open < MAX_OPEN else ():
                    payload = rng.choice(PAYLOADS)
                    nursery.start_soon(self._send, node.env.machine.ip, port, payload, tls)
            await trio.sleep(SCAN_S)

    async def _send(self, host: str, port: int, payload: bytes, tls: bool) -> None:
        self._open += 1
        # Being turned away is what should happen.
        with trio.move_on_after(HOLD_S), suppress(OSError, trio.BrokenResourceError):
            async with await trio.open_tcp_stream(host, port) as bare:
                self.connections += 1
                stream = trio.SSLStream(bare, self._tls) if tls else bare
                await stream.send_all(payload)
                while await stream.receive_some():
                    pass
        self._open -= 1
