"""A stranger who connects to every port that the nodes of a group listen at, and sends on it."""

import logging
import random
import socket
import ssl
import struct
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from pxd.p2p.data_channel.bare_sockets import OPEN, SocketRequest
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.network import NetworkError, PeerUnreachable
from tests.checks.bench.errors import BenchError
from tests.checks.fault_injection.cluster import Node
from tests.checks.fault_injection.group_links import sockets_of
from tests.checks.fault_injection.testbed import CLIENTS_HOST, HTTP_PORT, LISTEN_PORT, SUBNET

SCAN_S = 0.25
BURST = 10
"""Connections to each port after each scan."""
HOLD_S = 10.0
"""How long a connection stays open, unless the node closes it."""
MAX_OPEN = 400
CALL_EVERY_S = 3.0
RECORDED_PACKETS = 500

PAYLOADS = (
    b"",
    random.Random(0).randbytes(1 << 16),
    # The first all-reduce of a link, and a message that claims to be huge.
    struct.pack("<IIQf", 1, 0, 4, 1e9),
    struct.pack("<IIQ", 2, 0, 1 << 40),
)
"""They and recorded traffic are sent in the clear, and inside TLS."""


@asynccontextmanager
async def stranger_at(nodes: Sequence[Node]) -> AsyncIterator[None]:
    """Meanwhile, keep looking for ports, so that those of a group that forms are found, too. Raises
    `BenchError` if it never got a connection, or got an answer to a call."""
    stranger = _Stranger()
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_call_as_peer, nodes)
            for node in nodes:
                nursery.start_soon(stranger.scan, node, nursery)
            yield
            nursery.cancel_scope.cancel()
    except* BenchError as group:
        raise group.exceptions[0] from None
    if not stranger.connections:
        raise BenchError("the stranger found no port")


async def _call_as_peer(nodes: Sequence[Node]) -> None:
    """Ask for a link's socket as a valid libp2p peer, with the key of another cluster."""
    logging.getLogger("pxd.p2p").setLevel(logging.ERROR)  # It would warn of each refusal.
    ids = {node.id: node.env.machine.ip for node in nodes if node.env.machine}
    with TemporaryDirectory(prefix="pxd-stranger-") as directory:
        network = Libp2pNetwork(
            node_seed=b"s" * 32,
            cluster_key=b"k" * 32,
            listen=("127.0.0.1", 0),
            mdns=False,
            peers_file=Path(directory, "peers.json"),
            join=tuple(f"/ip4/{ip}/tcp/{LISTEN_PORT}/p2p/{peer}" for peer, ip in ids.items()),
        )
        async with trio.open_nursery() as nursery:
            await nursery.start(network.run)
            failure = ""
            while not failure:
                for peer in ids:
                    try:
                        await network.call(peer, OPEN, SocketRequest(bytes(32)), timeout=30)
                        failure = "it was answered"
                    except PeerUnreachable:
                        await trio.sleep(CALL_EVERY_S)
                    except NetworkError as error:
                        failure = str(error) if peer in network.peers() else ""
            nursery.cancel_scope.cancel()
    raise BenchError(f"a stranger's call got through: {failure}")


def _recorder() -> socket.socket:
    """Gets the IPv4 packets that arrive in this network namespace."""
    family = socket.AddressFamily["AF_PACKET"]  # Only Linux has it, like the namespaces.
    return socket.socket(family, socket.SOCK_DGRAM, socket.htons(0x0800))


def _recorded(recorder: socket.socket) -> list[bytes]:
    """What each TCP connection of other nodes has sent, of the packets that `recorder` holds."""
    streams: dict[bytes, bytes] = {}
    with suppress(BlockingIOError):
        for _ in range(RECORDED_PACKETS):
            packet = recorder.recv(1 << 16, socket.MSG_DONTWAIT)
            sender, tcp = socket.inet_ntoa(packet[12:16]), packet[4 * (packet[0] & 15) :]
            if packet[9] == socket.IPPROTO_TCP and sender != f"{SUBNET}.{CLIENTS_HOST}":
                streams[tcp[:4]] = streams.get(tcp[:4], b"") + tcp[4 * (tcp[12] >> 4) :]
    return [data for data in streams.values() if data]


class _Stranger:
    def __init__(self) -> None:
        self.connections = 0
        self._open = 0
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE

    async def scan(self, node: Node, nursery: trio.Nursery) -> None:
        assert node.env.machine
        rng, recent = random.Random(node.name), deque[bytes](maxlen=len(PAYLOADS))
        with node.env.machine.call(_recorder) as recorder:
            while True:
                listening = [each for each in await sockets_of(node) if not each.peer_port]
                recent.extend(_recorded(recorder))
                for port in {each.port for each in listening} - {HTTP_PORT}:
                    for _ in range(BURST if self._open < MAX_OPEN else 0):
                        payload, tls = rng.choice((*PAYLOADS, *recent)), rng.random() < 0.5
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
