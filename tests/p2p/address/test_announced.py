"""`--announce`: a node that others reach only through forwarded ports."""

import logging
from functools import partial

import pytest
import trio

from pxd import wire
from pxd.p2p.address.announced import AnnouncedAddress, parse_announced
from pxd.p2p.data_channel.channels import DataPort
from pxd.p2p.nat.dial_back import DIAL, DialBack
from pxd.p2p.transport.listeners import listen, listen_on_next_port
from tests.p2p.data_channel.frames import Collector
from tests.p2p.nat.dial_back_service import serve
from tests.p2p.nodes import Nodes


def test_parse_announced_normalizes_valid_addresses_and_rejects_invalid() -> None:
    forms = {
        "203.0.113.7": "203.0.113.7",
        "Home.Example.org.:9000": "home.example.org:9000",
        "2001:db8::0:1": "[2001:db8::1]",
        "/ip6/2001:db8::1/tcp/9000": "[2001:db8::1]:9000",
        "/dns4/home.example.org/tcp/9000/p2p/12D3KooW": "home.example.org:9000",
    }
    assert {text: str(*parse_announced(text)) for text in forms} == forms
    assert parse_announced("a:1, b a:1") == (("a", 1), ("b", 0))
    for text in ("9000", "0.0.0.0", "203.0.113.700", "/ip4/1.2.3.4/udp/1/quic-v1", "a,b,c,d,e"):
        with pytest.raises(ValueError, match=r"names no host|only TCP|at most 4"):
            parse_announced(text)


def test_data_port_endpoints_prefer_local_port_on_lan_else_forwarded() -> None:
    there = DataPort(8472, b"", bytes(32), (("home.example.org", 9001),))
    known = ["home.example.org", "10.0.0.2"]
    assert there.endpoints("10.0.0.2", known) == [("10.0.0.2", 8472), ("home.example.org", 9001)]
    assert there.endpoints("203.0.113.7", known)[0] == ("home.example.org", 9001)


async def forward(port: int, outer: trio.SocketStream) -> None:
    async def copy(source: trio.SocketStream, target: trio.SocketStream) -> None:
        try:
            async for data in source:
                await target.send_all(data)
        except trio.BrokenResourceError:
            logging.getLogger(__name__).debug("one end has hung up")
        both.cancel_scope.cancel()

    inner = await trio.open_tcp_stream("127.0.0.1", port)
    async with outer, inner, trio.open_nursery() as both:
        both.start_soon(copy, outer, inner)
        both.start_soon(copy, inner, outer)


async def test_node_is_reachable_at_announced_dns_name_via_forwarded_ports(nodes: Nodes) -> None:
    outer = await listen("127.0.0.1", 0)
    port = outer[0].socket.getsockname()[1]
    outer_data = await listen_on_next_port("127.0.0.1", port)
    if outer_data[0].socket.getsockname()[1] != port + 1:
        pytest.skip("another program has the next port")
    hidden = await nodes.start(announced=(AnnouncedAddress("localhost", port),))
    other, arrived = await nodes.start(), Collector(hidden)
    announced = hidden.addresses()[:1]
    assert announced == (f"/dns/localhost/tcp/{port}/p2p/{hidden.peer_id}",)
    assert hidden.invite(str).at == (f"localhost:{port}",)
    async with trio.open_nursery() as router:
        for listeners, inner in zip((outer, outer_data), hidden.ports(), strict=True):
            router.start_soon(trio.serve_listeners, partial(forward, inner), listeners)
        other.learn(hidden.peer_id, announced)
        await other.send(hidden.peer_id, wire.Cancel(attempt_id="r"))
        await arrived.wait_for(1)

        serve(other, lambda peer: announced)
        asked = DialBack(data_port=1, listen_port=hidden.ports()[0])
        [result] = (await hidden.call(other.peer_id, DIAL, asked, timeout=10)).results
        assert (result.listen, result.data) == ("ok", "ok")
        router.cancel_scope.cancel()
