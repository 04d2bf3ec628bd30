"""Connections through another member, on loopback."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from pxd import wire
from pxd.p2p.connect.host import Connection, DialFailed
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.nat import hole_punching, relay
from pxd.p2p.nat.relay import HOP_PROTOCOL, STOP_PROTOCOL
from pxd.p2p.network import PeerUnreachable
from pxd.p2p.rpc_calls import pack, read_message
from pxd.p2p.transport.yamux import StreamClosed, YamuxStream
from tests.p2p.nat.star import Star, link
from tests.p2p.nodes import ECHO, Text, connected, eventually

pytestmark = pytest.mark.slow

FRAME = wire.Cancel(attempt_id="r")


async def test_calls_and_frames_pass_in_both_directions(star: Star) -> None:
    a, b = await star.joined()
    assert (await b.call(a.peer_id, ECHO, Text("back"), timeout=10)).text == "back"
    received: list[tuple[str, wire.Frame, bytes]] = []
    for node in (a, b):

        async def take(peer: str, frame: wire.Frame, body: wire.Buffer) -> None:
            received.append((peer, frame, bytes(body)))

        node.on_frame(take)
    await a.send(b.peer_id, FRAME)
    await b.send(a.peer_id, FRAME)
    await eventually(lambda: len(received) == 2)
    assert {peer for peer, _, _ in received} == {a.peer_id, b.peer_id}
    assert a.relayed() == {b.peer_id}
    assert b.relayed() == {a.peer_id}
    assert a.host_of(b.peer_id) == ""
    assert star.middle.relayed() == frozenset()
    assert star.circuits == 1


async def test_relay_sees_no_plaintext_of_calls_or_key_proof(
    star: Star, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = bytearray()
    read_some = YamuxStream.read_some

    async def record(stream: YamuxStream, limit: int) -> bytes:
        data = await read_some(stream, limit)
        if limit == relay.CHUNK:
            seen.extend(data)
        return data

    monkeypatch.setattr(relay, "CHUNK", 12345)
    monkeypatch.setattr(YamuxStream, "read_some", record)
    a, b = await star.joined()
    secret = "a prompt that is nobody's business"
    assert (await a.call(b.peer_id, ECHO, Text(secret), timeout=10)).text == secret
    assert len(seen) > 2 * len(secret)
    assert secret.encode() not in seen
    assert b"/pxd/proof" not in seen


async def test_dialer_uses_any_member_as_relay_only_if_target_is_alive(star: Star) -> None:
    a, b = await star.member(), await star.member()
    a.use_relays(frozenset(), alive=frozenset({star.middle.peer_id}))
    assert "no address" in str(await a._dialer.dial(b.peer_id))
    assert star.circuits == 0
    a.use_relays(frozenset(), alive=frozenset({star.middle.peer_id, b.peer_id}))
    assert await a._dialer.dial(b.peer_id) is None
    assert a.relayed() == {b.peer_id}
    assert a.circuit_addresses() == ()


async def test_node_can_bootstrap_from_a_circuit_address(star: Star) -> None:
    a = await star.member()
    [through] = a.circuit_addresses()
    [at] = star.middle.addresses()
    assert through == f"{at}/p2p-circuit/p2p/{a.peer_id}"
    b = await star.nodes.run(star.nodes.make(through))
    await connected(a, b)
    assert b.relayed() == {a.peer_id}


@pytest.mark.parametrize(
    "text",
    [
        "/ip4/10.0.0.1/tcp/1/p2p/{a}",
        "/ip4/10.0.0.1/tcp/1/p2p/{a}/p2p-circuit/p2p/{a}",
        "/ip4/10.0.0.1/tcp/1/p2p/{a}/p2p-circuit/p2p/",
        "/ip4/10.0.0.1/tcp/1/p2p/{a}/p2p-circuit/p2p/{b}/p2p-circuit/p2p/{a}",
        "/p2p-circuit/p2p/{a}",
    ],
)
def test_split_circuit_rejects_malformed_circuit_addresses(text: str) -> None:
    with pytest.raises(ValueError):
        relay.split_circuit(text.format(a="A" * 40, b="B" * 40))


@asynccontextmanager
async def hop(member: Connection, request: bytes) -> AsyncIterator[tuple[str, YamuxStream]]:
    """Say this to a relay; gives what it answers, and the stream."""
    stream = await member.open_stream(HOP_PROTOCOL)
    try:
        await stream.write(request)
        with trio.fail_after(5):
            yield await read_message(stream, relay._outcome_decoder), stream
    finally:
        stream.reset()


async def test_invalid_hop_or_stop_request_fails_only_its_own_stream(star: Star) -> None:
    a, b = await star.joined()
    for one, other, protocol in ((a, star.middle, HOP_PROTOCOL), (star.middle, a, STOP_PROTOCOL)):
        for message in (b"\xff" * 9, pack(""), pack("x" * 129), pack(7), pack("x" * 1000)):
            stream = await link(one, other).open_stream(protocol)
            await stream.write(message)
            with trio.fail_after(5), pytest.raises(StreamClosed):
                await stream.read(1)
    for peer, expected in (
        (a.peer_id, "denied"),
        (star.middle.peer_id, "unknown"),
        ("nobody", "unknown"),
    ):
        async with hop(link(a, star.middle), pack(peer)) as (outcome, _):
            assert outcome == expected, peer
    assert star.circuits == 1
    assert (await a.call(b.peer_id, ECHO, Text("still"), timeout=5)).text == "still"


async def test_garbage_handshake_closes_only_that_circuit(star: Star) -> None:
    a, b = await star.member(), await star.member()
    async with hop(link(a, star.middle), pack(b.peer_id)) as (outcome, stream):
        assert outcome == "connected"
        await stream.write(b"\x13/multistream/1.0.0\n" + b"garbage" * 100)
        with pytest.raises(StreamClosed):
            await stream.read(1 << 20)
    await eventually(lambda: star.circuits == 0)
    assert b.peers() == {star.middle.peer_id}
    assert (await a.call(b.peer_id, ECHO, Text("hi"), timeout=10)).text == "hi"


async def test_relayed_dial_fails_if_relay_announced_a_different_peer_id(star: Star) -> None:
    a, b = await star.member(), await star.member()
    # A relay that lies: it announces itself, and passes a on.
    onward = await link(star.middle, b).open_stream(STOP_PROTOCOL)
    assert await relay._request_circuit(onward, star.middle.peer_id) == "connected"
    with pytest.raises(DialFailed):
        await a._host.dial_over(onward, b.peer_id, relay.Route("a lie", relay="x"))
    assert b.peers() == {star.middle.peer_id}


async def test_peer_with_wrong_cluster_key_gets_no_circuit(star: Star) -> None:
    a = await star.member()
    stranger = star.nodes.make(star.middle, key=b"x" * 32)
    stranger.use_relays(frozenset({star.middle.peer_id}))
    await star.nodes.run(stranger)
    await eventually(lambda: bool(stranger.refusals()))
    with pytest.raises(PeerUnreachable):
        await stranger.call(a.peer_id, ECHO, Text("let me in"), timeout=5)
    assert star.circuits == 0


async def test_cluster_key_is_verified_end_to_end_over_relay(star: Star) -> None:
    """The relay lets both in, but the two ends prove the key to each other, too."""
    a, b = await star.member(), await star.member()
    ring = b._admission.ring
    b.set_keys(type(ring).first(b"y" * 32))
    with pytest.raises(PeerUnreachable, match="another cluster's key"):
        await a.call(b.peer_id, ECHO, Text("hi"), timeout=10)
    await eventually(lambda: star.circuits == 0)
    assert [refusal.reason for refusal in b.refusals()] == ["wrong-key"]


async def test_peer_banned_by_relay_or_target_is_not_relayed(star: Star) -> None:
    a, b = await star.joined()
    await star.middle.set_banned(frozenset({a.peer_id}))
    await eventually(lambda: not b.peers() - {star.middle.peer_id})
    assert star.circuits == 0
    c = await star.member()
    # A target that the relay does not know to be banned, but the caller's other end does.
    await b.set_banned(frozenset({c.peer_id}))
    with pytest.raises(PeerUnreachable):
        await c.call(b.peer_id, ECHO, Text("hi"), timeout=10)
    with pytest.raises(DialFailed, match="does not relay this connection"):
        await c._relay_client.dial(link(c, star.middle), b.peer_id)


async def test_hop_request_over_relayed_connection_is_denied(star: Star) -> None:
    a, b = await star.member(), await star.nodes.start(star.middle)
    a.use_relays(frozenset({star.middle.peer_id, b.peer_id}))
    assert (await a.call(b.peer_id, ECHO, Text("hi"), timeout=10)).text == "hi"
    c = await star.nodes.start(b)
    assert a.relayed() == {b.peer_id}
    async with hop(link(a, b), pack(c.peer_id)) as (outcome, _):
        assert outcome == "denied"
    with pytest.raises(PeerUnreachable, match="not connected with it"):
        await a.call(c.peer_id, ECHO, Text("hi"), timeout=10)


@pytest.mark.parametrize("bound", ["MAX_CIRCUITS", "MAX_CIRCUITS_PER_MEMBER"])
async def test_circuits_are_bounded(
    star: Star, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    monkeypatch.setattr(relay, bound, 2)
    a, b = await star.joined()
    c, d = await star.member(), await star.member()
    assert (await a.call(c.peer_id, ECHO, Text("hi"), timeout=10)).text == "hi"
    async with hop(link(a, star.middle), pack(d.peer_id)) as (outcome, _):
        assert outcome == "full"
    async with hop(link(d, star.middle), pack(a.peer_id)) as (outcome, _):
        assert outcome == "full"
    await star.nodes.stop(c)
    await eventually(lambda: star.circuits == 1)
    assert (await a.call(d.peer_id, ECHO, Text("hi"), timeout=10)).text == "hi"
    assert (await a.call(b.peer_id, ECHO, Text("hi"), timeout=10)).text == "hi"


async def test_relay_serves_rpc_calls_during_bulk_transfer(star: Star) -> None:
    a, b = await star.joined()
    arrived = 0

    async def take(_peer: str, _frame: wire.Frame, body: wire.Buffer) -> None:
        nonlocal arrived
        arrived += len(body)
        await trio.lowlevel.checkpoint()

    b.on_frame(take)
    size = 8 << 20
    step = wire.Step(
        pipeline="p", session=1, step=1, rows=(), tensor=wire.Tensor("i32", (size // 4,))
    )

    async def bulk() -> None:
        while True:
            await a.send(b.peer_id, step, bytes(size))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(bulk)
        for node in (a, b, star.middle):
            other = star.middle if node is not star.middle else b
            for _ in range(20):
                await node.call(other.peer_id, ECHO, Text("hi"), timeout=5)
        await eventually(lambda: arrived >= 2 * size)
        nursery.cancel_scope.cancel()


async def test_circuit_applies_backpressure_when_target_does_not_read(
    star: Star, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await star.member(), await star.member()
    served = trio.Event()

    async def never_read(_connection: Connection, stream: YamuxStream) -> None:
        stream.window = relay.WINDOW
        await read_message(stream, relay._peer_decoder)
        await stream.write(pack("connected"))
        await served.wait()

    monkeypatch.setitem(b._host.handlers, STOP_PROTOCOL, never_read)
    async with hop(link(a, star.middle), pack(b.peer_id)) as (outcome, stream):
        assert outcome == "connected"
        sent = 0

        async def flood() -> None:
            nonlocal sent
            while True:
                await stream.write(bytes(16 * 1024))
                sent += 16 * 1024

        async with trio.open_nursery() as nursery:
            nursery.start_soon(flood)
            # A window at the relay, one at the far end, what is in the hands of the copying task.
            await eventually(lambda: sent >= 2 * relay.WINDOW)
            for _ in range(10):
                text = Text("hi" * 100_000)
                assert await a.call(star.middle.peer_id, ECHO, text, timeout=5) == text
            assert sent <= 2 * relay.WINDOW + 2 * relay.CHUNK
            nursery.cancel_scope.cancel()
    served.set()


async def test_an_idle_circuit_is_closed(star: Star, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "IDLE_TIMEOUT", 0.2)
    a, b = await star.member(), await star.member()
    monkeypatch.setitem(b._host.handlers, STOP_PROTOCOL, _accept_and_say_nothing)
    async with hop(link(a, star.middle), pack(b.peer_id)) as (outcome, stream):
        assert outcome == "connected"
        with trio.fail_after(5), pytest.raises(StreamClosed):
            await stream.read(1)
    await eventually(lambda: star.circuits == 0)


async def _accept_and_say_nothing(_connection: Connection, stream: YamuxStream) -> None:
    await read_message(stream, relay._peer_decoder)
    await stream.write(pack("connected"))
    await stream.read(1)


async def test_hop_to_silent_target_times_out_and_frees_circuit(
    star: Star, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "HANDSHAKE_TIMEOUT", 0.2)
    a, b = await star.member(), await star.member()

    async def silent(_connection: Connection, stream: YamuxStream) -> None:
        await stream.read(1 << 20)

    monkeypatch.setitem(b._host.handlers, STOP_PROTOCOL, silent)
    async with hop(link(a, star.middle), pack(b.peer_id)) as (outcome, _):
        assert outcome == "silent"
    assert star.circuits == 0


async def test_a_relay_that_dies_is_replaced_by_another(star: Star) -> None:
    other = await star.nodes.start(star.middle)
    a, b = await star.joined()
    for node in (a, b):
        node.learn(other.peer_id, other.addresses())
        assert (await node.call(other.peer_id, ECHO, Text("hi"), timeout=5)).text == "hi"
        node.use_relays(frozenset({star.middle.peer_id, other.peer_id}))
    first = a.route_of(b.peer_id)
    assert first
    assert first.relay == star.middle.peer_id
    await star.nodes.stop(star.middle)

    def again() -> bool:
        route = a.route_of(b.peer_id)
        return route is not None and route.relay == other.peer_id

    await eventually(again)
    assert (await a.call(b.peer_id, ECHO, Text("hi"), timeout=10)).text == "hi"


async def test_a_direct_connection_replaces_the_relay_and_loses_nothing(
    star: Star, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.p2p.connect.sessions.REDUNDANT_GRACE_S", 0.1)
    monkeypatch.setattr("pxd.p2p.connect.sessions.REDUNDANT_POLL_S", 0.05)
    monkeypatch.setattr(hole_punching, "FIRST_DELAY", 0.1)
    monkeypatch.setattr(hole_punching, "ROUND_TIMEOUT_S", 0.1)
    a, b = await star.joined()
    answer = trio.Event()
    bodies: list[bytes] = []

    async def slow(_peer: str, request: Text) -> Text:
        await answer.wait()
        return request

    async def take(_peer: str, _frame: wire.Frame, body: wire.Buffer) -> None:
        await trio.lowlevel.checkpoint()
        bodies.append(bytes(body))

    slow_echo = type(ECHO)("test.slow", Text, Text)
    for node in (a, b):
        node.serve(slow_echo, slow)
        node.on_frame(take)
    texts: list[str] = []

    async def call(one: Libp2pNetwork, other: Libp2pNetwork) -> None:
        texts.append((await one.call(other.peer_id, slow_echo, Text("slow"), timeout=20)).text)

    relayed = {link(a, b), link(b, a)}
    step = wire.Step(pipeline="p", session=1, step=1, rows=(), tensor=wire.Tensor("i32", (1,)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, a, b)
        nursery.start_soon(call, b, a)
        for number in range(200):
            await a.send(b.peer_id, step, number.to_bytes(4, "little"))
            if number == 100:
                # From now on there is an address to try.
                a.learn(b.peer_id, b.addresses())
                await eventually(lambda: not a.relayed() and not b.relayed())
        await eventually(lambda: len(bodies) == 200)
        assert not any(connection.muxer.closed.is_set() for connection in relayed)
        answer.set()
    assert texts == ["slow", "slow"]
    assert bodies == [number.to_bytes(4, "little") for number in range(200)]
    await eventually(lambda: star.circuits == 0)
    assert all(connection.muxer.closed.is_set() for connection in relayed)
    assert (await a.call(b.peer_id, ECHO, Text("direct"), timeout=5)).text == "direct"
