"""Frames between real networks, over direct TLS and over the libp2p stream in its place."""

import contextlib
import logging
import ssl

import msgspec
import pytest
import trio
import trio.testing

from pxd import framing, wire
from pxd.p2p.data_channel import channels
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.network import PeerUnreachable
from pxd.p2p.transport.yamux import StreamClosed
from tests.p2p.data_channel.frames import Collector, step
from tests.p2p.nodes import ECHO, Nodes, Text, connected, eventually


@pytest.mark.parametrize("direct", [True, False], ids=["tls", "libp2p"])
async def test_frames_arrive_in_order_with_their_bodies(
    nodes: Nodes, direct: bool, caplog: pytest.LogCaptureFixture
) -> None:
    a = await nodes.start(direct=direct)
    b = await nodes.start(a, direct=direct)
    at_a, at_b = Collector(a), Collector(b)
    sizes = [0, 1, 7000, 8192, 8193, 300_000, 4_000_001]
    bodies = [bytes(range(256)) * (2 * size // 256) + bytes(2 * size % 256) for size in sizes]

    async def send_all(source: Libp2pNetwork, target: Libp2pNetwork) -> None:
        for number, (size, body) in enumerate(zip(sizes, bodies, strict=True)):
            frame = step(number, size) if size else wire.Cancel(attempt_id="small")
            await source.send(
                target.peer_id, frame, (bytes, bytearray, memoryview)[number % 3](body)
            )

    with caplog.at_level(logging.WARNING, "pxd.p2p"):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_all, a, b)
            nursery.start_soon(send_all, b, a)
        for collector, source in ((at_a, b), (at_b, a)):
            frames = await collector.wait_for(len(sizes))
            assert [body for _, _, body in frames] == bodies
            assert {peer for peer, _, _ in frames} == {source.peer_id}
            assert [f.step for _, f, _ in frames if isinstance(f, wire.Step)] == [*range(1, 7)]
    assert not [record for record in caplog.records if record.levelno > logging.INFO]


async def test_frames_fall_back_to_libp2p_when_data_port_is_blocked(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    at_a = Collector(a)

    async def blocked(host: str, port: int) -> trio.SocketStream:
        raise OSError("a firewall is in the way")

    monkeypatch.setattr(channels.trio, "open_tcp_stream", blocked)
    with caplog.at_level(logging.WARNING, "pxd.p2p"):
        await b.send(a.peer_id, step(1, 4), bytes(8))
    assert await at_a.wait_for(1) == [(b.peer_id, step(1, 4), bytes(8))]
    assert "a firewall is in the way" in caplog.text


async def test_frames_to_oneself_are_handled_in_order_even_when_the_handler_sends(
    nodes: Nodes,
) -> None:
    a = await nodes.start()
    seen: list[int] = []

    async def handle(peer: str, frame: wire.Frame, body: wire.Buffer) -> None:
        assert isinstance(frame, wire.Step)
        assert peer == a.peer_id
        seen.append(frame.step)
        if frame.step < 1000:
            await a.send(a.peer_id, step(frame.step + 1000, 1), body)

    a.on_frame(handle)
    for number in range(100):
        await a.send(a.peer_id, step(number, 1), b"xx")
    await eventually(lambda: len(seen) == 200)
    assert [number for number in seen if number < 1000] == [*range(100)]
    assert [number for number in seen if number >= 1000] == [*range(1000, 1100)]


@pytest.mark.slow
async def test_small_frames_wait_for_a_slow_reader_and_none_is_lost(
    nodes: Nodes, nursery: trio.Nursery
) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    at_b = Collector(b)
    await a.send(b.peer_id, step(0, 0))
    await at_b.wait_for(1)
    at_b.gate = trio.Event()
    total, sent = 4000, 1
    body = bytes(8000)

    async def press() -> None:
        nonlocal sent
        while sent < total:
            await a.send(b.peer_id, step(sent, 4000), body)
            sent += 1

    nursery.start_soon(press)
    await eventually(lambda: sent > 1)
    before = 0
    while sent > before:
        before = sent
        await trio.testing.wait_all_tasks_blocked(0.1)
    assert sent < total / 2
    at_b.gate.set()
    frames = await at_b.wait_for(total)
    assert [frame.step for _, frame, _ in frames if isinstance(frame, wire.Step)] == [*range(total)]


@pytest.mark.slow
async def test_slow_reader_backpressure_does_not_block_other_peers_or_rpc(
    nodes: Nodes, nursery: trio.Nursery
) -> None:
    a = await nodes.start()
    slow, quick = await nodes.start(a), await nodes.start(a)
    at_slow, at_quick = Collector(slow), Collector(quick)
    at_slow.gate = trio.Event()
    sent = 0

    async def press() -> None:
        nonlocal sent
        while sent < 100:
            await a.send(slow.peer_id, step(sent, 1 << 20), bytes(2 << 20))
            sent += 1

    nursery.start_soon(press)
    for number in range(30):
        await a.send(quick.peer_id, step(number, 1000), bytes(2000))
    await at_quick.wait_for(30)
    assert await a.call(slow.peer_id, ECHO, Text("control works"), timeout=5)
    assert sent < 100
    at_slow.gate.set()
    frames = await at_slow.wait_for(100)
    assert [f.step for _, f, _ in frames if isinstance(f, wire.Step)] == [*range(100)]


@pytest.mark.slow
@pytest.mark.parametrize("direct", [True, False], ids=["tls", "libp2p"])
async def test_cancelled_sends_never_corrupt_the_channel(nodes: Nodes, direct: bool) -> None:
    a = await nodes.start(direct=direct)
    b = await nodes.start(a, direct=direct)
    at_b = Collector(b)
    at_b.gate = trio.Event()
    body = bytes(3 << 20)
    for number in range(40):
        with trio.move_on_after(0 if number % 2 else 0.01):
            await a.send(b.peer_id, step(number, len(body) // 2), body)
    at_b.gate.set()
    await a.send(b.peer_id, step(99, 2), b"last")
    await eventually(lambda: bool(at_b.frames) and at_b.frames[-1][2] == b"last")
    numbers = [f.step for _, f, _ in at_b.frames if isinstance(f, wire.Step)]
    assert numbers == sorted(set(numbers))


async def test_a_failing_handler_closes_that_channel_and_the_sender_learns_of_it(
    nodes: Nodes,
) -> None:
    a = await nodes.start()
    b, c = await nodes.start(a), await nodes.start(a)
    at_a = Collector(a)
    await c.send(a.peer_id, step(0, 1), b"cc")

    lost: list[str] = []
    b.on_frames_lost(lost.append)
    await b.send(a.peer_id, wire.Cancel(attempt_id="bad"))
    await eventually(lambda: lost == [a.peer_id])
    await b.send(a.peer_id, step(1, 1), b"bb")
    await c.send(a.peer_id, step(2, 1), b"dd")
    frames = await at_a.wait_for(3)
    assert {body for _, _, body in frames} == {b"bb", b"cc", b"dd"}


async def test_send_fails_while_peer_is_down_and_works_after_its_restart(nodes: Nodes) -> None:
    a = await nodes.start()
    b = await nodes.start(a, seed=60)
    await a.send(b.peer_id, wire.Cancel(attempt_id="first"))
    await nodes.stop(b)
    await eventually(lambda: not a.peers())
    with pytest.raises(PeerUnreachable):
        await a.send(b.peer_id, wire.Cancel(attempt_id="nobody there"))
    again = await nodes.run(nodes.make(a, seed=60))
    at_again = Collector(again)
    await connected(again, a)
    await a.send(again.peer_id, wire.Cancel(attempt_id="second"))
    assert await at_again.wait_for(1) == [(a.peer_id, wire.Cancel(attempt_id="second"), b"")]


async def test_a_frame_beyond_the_limits_is_refused_at_the_sender(nodes: Nodes) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    with pytest.raises(framing.WireError):
        await a.send(b.peer_id, step(0, 1), bytes(framing.Limits().body_bytes + 1))
    assert await a.call(b.peer_id, ECHO, Text("fine"), timeout=5)


async def test_channel_secret_is_single_use_and_bound_to_requesting_peer(nodes: Nodes) -> None:
    """Else frames of others would count as that peer's."""
    a = await nodes.start()
    b = await nodes.start(a)
    thief = await nodes.start(a, b)
    at_a = Collector(a)
    there = await b.call(a.peer_id, channels.OPEN, None, timeout=5)

    async def enter(network: Libp2pNetwork) -> None:
        stream = await network._channels._connect("127.0.0.1", there.port, there)
        with contextlib.suppress(StreamClosed):
            await stream.write(framing.encode(wire.Cancel(attempt_id=network.peer_id)))
            await stream.read(1)

    with trio.fail_after(10):
        await enter(thief)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(enter, b)
            await at_a.wait_for(1)
            nursery.cancel_scope.cancel()
        await enter(b)
    assert at_a.frames == [(b.peer_id, wire.Cancel(attempt_id=b.peer_id), b"")]


async def test_connect_rejects_tls_certificate_other_than_announced(nodes: Nodes) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    there = await b.call(a.peer_id, channels.OPEN, None, timeout=5)
    other = msgspec.structs.replace(there, certificate=b"another one")
    with pytest.raises(ssl.SSLError, match="not the announced one"):
        await b._channels._connect("127.0.0.1", other.port, other)
