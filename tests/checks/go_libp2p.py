"""pxd's multistream, Noise and yamux against go-libp2p, as it comes in kubo.

A mistake that both of pxd's ends share would pass every other test. kubo stays on loopback, and
its `p2p listen` and `p2p forward` turn libp2p streams into TCP connections.
"""

import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

from pxd.p2p.transport.multistream import accept_protocol, select_protocol
from pxd.p2p.transport.noise import NOISE, Libp2pIdentity, TcpStream
from pxd.p2p.transport.yamux import MAX_WINDOW, StreamClosed, Yamux, YamuxStream
from tests.p2p.nodes import Nodes
from tests.support.processes import Program, free_port

ECHO = "/x/echo"
DEADLINE_S = 200
READ_BYTES = 1 << 16
SIZES = (1, 65519, 65536, 262144, 262145, 1 << 20, 4 << 20, 16 << 20)
"""Around the limits of a Noise message and of yamux's first window, and far beyond them."""
OFFLINE = {
    "Bootstrap": [],
    "Discovery": {"MDNS": {"Enabled": False}},
    "Routing": {"Type": "none", "DelegatedRouters": []},
    "AutoConf": {"Enabled": False},
    "AutoTLS": {"Enabled": False},
    "Provide": {"Enabled": False},
    "DNS": {"Resolvers": {}},
    "Ipns": {"DelegatedPublishers": []},
}


class Kubo(NamedTuple):
    peer_id: str
    port: int


def loopback(port: int) -> str:
    return f"/ip4/127.0.0.1/tcp/{port}"


async def ipfs(*arguments: str) -> None:
    with trio.fail_after(DEADLINE_S):
        await trio.run_process(["ipfs", *arguments])


@pytest.fixture
def kubo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Kubo]:
    """Run a daemon, to which `ipfs` then talks."""
    if not shutil.which("ipfs"):
        advice = "`ipfs` is not on the PATH; install kubo from conda-forge or Homebrew"
        pytest.fail(advice, pytrace=False)
    monkeypatch.setenv("IPFS_PATH", str(tmp_path / "kubo"))
    monkeypatch.setenv("IPFS_TELEMETRY", "off")
    subprocess.run(["ipfs", "init", "--profile", "test"], check=True, timeout=DEADLINE_S)
    port = free_port()
    path = tmp_path / "kubo" / "config"
    config = json.loads(path.read_text()) | OFFLINE
    config["Experimental"] = {"Libp2pStreamMounting": True}
    config["Addresses"] |= {"Swarm": [loopback(port)], "Gateway": []}
    path.write_text(json.dumps(config))
    daemon = Program("kubo", ["ipfs", "daemon"], tmp_path / "kubo.log")
    try:
        daemon.wait_for(lambda: "Daemon is ready" in daemon.tail() or None, "starting")
        yield Kubo(config["Identity"]["PeerID"], port)
    finally:
        daemon.stop()


async def echo_stream(stream: YamuxStream) -> None:
    with suppress(StreamClosed):  # Go gives up the streams whose protocols are refused.
        await accept_protocol([ECHO], stream)
        while data := await stream.read_some(READ_BYTES):
            await stream.write(data)
        stream.finish()
    stream.reset()


async def echo_tcp(connection: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):  # A test resets streams.
        async for data in connection:
            await connection.send_all(data)


async def check_echo(
    write: Callable[[bytes], Awaitable[None]],
    read_some: Callable[[int], Awaitable[bytes | bytearray]],
    size: int,
) -> None:
    sent = os.urandom(size)
    received = bytearray()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write, sent)
        while len(received) < size and (data := await read_some(READ_BYTES)):
            received += data
    if received != sent:
        pytest.fail(f"the echo of {size} bytes differs; it has {len(received)}")


class Link(NamedTuple):
    """A connection to kubo, which opens a stream on it for each client of `forwarded_port`."""

    muxer: Yamux
    forwarded_port: int

    async def echo_from_pxd(self, size: int) -> None:
        stream = self.muxer.open_stream()
        await select_protocol(ECHO, stream)
        await check_echo(stream.write, stream.read_some, size)
        stream.finish()

    async def echo_from_go(self, size: int) -> None:
        async with await trio.open_tcp_stream("127.0.0.1", self.forwarded_port) as tcp:
            await check_echo(tcp.send_all, tcp.receive_some, size)


@pytest.fixture(params=["pxd-dials", "go-dials"])
async def link(
    request: pytest.FixtureRequest, kubo: Kubo, nursery: trio.Nursery
) -> AsyncIterator[Link]:
    identity = Libp2pIdentity(os.urandom(32))
    peer = f"/p2p/{identity.peer_id}"
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = loopback(listener.socket.getsockname()[1])
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as dialing:
            if request.param == "pxd-dials":
                socket = await trio.open_tcp_stream("127.0.0.1", kubo.port)
                secured = await identity.secure_outbound(TcpStream(socket), kubo.peer_id)
            else:
                dialing.start_soon(ipfs, "swarm", "connect", address + peer)
                socket = await listener.accept()
                tcp = TcpStream(socket)
                await accept_protocol([NOISE], tcp)
                secured = await identity.secure_inbound(tcp)
            muxer = Yamux(secured, initiator=request.param == "pxd-dials")
            # A stranger, who has not proven the cluster key, would get less.
            muxer.window = MAX_WINDOW
            muxer.inbound_limit = 128
            nursery.start_soon(muxer.run, echo_stream)
    nursery.start_soon(trio.serve_listeners, echo_tcp, [listener])
    await ipfs("p2p", "listen", ECHO, address)
    port = free_port()
    await ipfs("p2p", "forward", ECHO, loopback(port), peer)
    async with socket:
        yield Link(muxer, port)


async def test_go_dials_a_node(kubo: Kubo, nursery: trio.Nursery, tmp_path: Path) -> None:
    node = await Nodes(nursery, tmp_path).start()
    await ipfs("swarm", "connect", node.addresses()[0])


async def test_concurrent_streams_from_pxd_and_go_echo_large_payloads(link: Link) -> None:
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            for size in SIZES * 2:
                nursery.start_soon(link.echo_from_pxd, size)
                nursery.start_soon(link.echo_from_go, size)


async def test_cancelled_writes_leave_the_connection_intact(link: Link) -> None:
    with trio.fail_after(DEADLINE_S):
        for count in range(100):
            stream = link.muxer.open_stream()
            with trio.move_on_after(count * 2e-4):
                await select_protocol(ECHO, stream)
                await stream.write(bytes(8 << 20))
            stream.reset()
            await link.echo_from_pxd(2000)
            await link.echo_from_go(2000)
    assert await link.muxer.ping(DEADLINE_S)
