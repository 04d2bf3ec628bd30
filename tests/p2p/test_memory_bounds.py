"""What one peer can make a node hold, be it a stranger or a member: bounded, whatever it opens."""

import tracemalloc

import pytest
import trio

from pxd import framing, wire
from pxd.p2p import rpc_calls
from pxd.p2p.connect import key_proof
from pxd.p2p.connect.host import ADMISSION_TIMEOUT_S, MAX_STREAMS_BEFORE_PROOF
from pxd.p2p.data_channel.tls import FrameStream
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.network import CallFailed, Method
from pxd.p2p.transport.multistream import select_protocol
from pxd.p2p.transport.yamux import ACK, PING
from tests.p2p.data_channel.frames import Collector, step
from tests.p2p.nodes import Nodes, eventually
from tests.p2p.stranger import dial_as_stranger

pytestmark = pytest.mark.slow

BLOB = Method("test.blob", bytes, type(None))


def tasks() -> int:
    return trio.lowlevel.current_statistics().tasks_living


async def test_streams_reset_by_unauthenticated_peer_leak_no_tasks(nodes: Nodes) -> None:
    a = await nodes.start()
    async with trio.open_nursery() as nursery:
        muxer = await dial_as_stranger(nursery, a)
        await select_protocol(key_proof.PROTOCOL, muxer.open_stream())
        before = tasks()
        for _ in range(20):
            for _ in range(50):
                muxer.open_stream().reset()
            await trio.sleep(0.01)
        with trio.move_on_after(1):
            while tasks() < before + 100:
                await trio.sleep(0.01)
        assert tasks() < before + 50
        nursery.cancel_scope.cancel()


async def test_unauthenticated_peer_is_limited_to_max_streams_before_proof(nodes: Nodes) -> None:
    a = await nodes.start()
    async with trio.open_nursery() as nursery:
        muxer = await dial_as_stranger(nursery, a)
        for _ in range(5):
            muxer.open_stream()
        await eventually(lambda: len(muxer._streams) == MAX_STREAMS_BEFORE_PROOF)
        [inside] = a._host._connections
        assert len(inside.muxer._streams) == MAX_STREAMS_BEFORE_PROOF
        nursery.cancel_scope.cancel()


async def test_unauthenticated_peer_is_disconnected_beyond_byte_limit(nodes: Nodes) -> None:
    """Else it could keep this node parsing until its time is up."""
    a = await nodes.start()
    async with trio.open_nursery() as nursery:
        muxer = await dial_as_stranger(nursery, a)
        await eventually(lambda: bool(a._host._connections))
        [inside] = a._host._connections
        with trio.fail_after(ADMISSION_TIMEOUT_S):
            while not muxer.closed.is_set():
                for _ in range(500):
                    muxer.send_control_frame(PING, ACK, 0)
                await trio.sleep(0.001)
        assert "more than it may send yet" in inside.muxer.reason
        nursery.cancel_scope.cancel()


async def test_rpc_calls_beyond_max_bytes_in_flight_are_rejected_as_busy(nodes: Nodes) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    gate = trio.Event()

    async def slow(_peer: str, _request: bytes) -> None:
        await gate.wait()

    a.serve(BLOB, slow)
    blob = bytes(rpc_calls.MESSAGE_LIMIT - 100)
    codes: list[str] = []

    async def call() -> None:
        try:
            await b.call(a.peer_id, BLOB, blob, timeout=60)
        except CallFailed as error:
            codes.append(error.code)
            if len(codes) == 4:
                gate.set()
        else:
            codes.append("ok")

    count = rpc_calls.MAX_BYTES_IN_FLIGHT // len(blob) + 4
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(call)
    assert (codes.count("busy"), codes.count("ok")) == (4, count - 4)


async def data_stream(source: Libp2pNetwork, target: Libp2pNetwork) -> FrameStream:
    """A data channel beside the one that `source` may have."""
    session = source._sessions.get(target.peer_id)
    assert session
    return await source._channels._open_direct(session)


async def test_extra_data_channels_do_not_pile_up_tasks_while_handler_blocks(nodes: Nodes) -> None:
    """While a frame is handled, none is read from other channels of the peer."""
    a = await nodes.start()
    b = await nodes.start(a)
    at_a = Collector(a)
    at_a.gate = trio.Event()
    frame, body = step(1, 1 << 20), bytes(2 << 20)
    await b.send(a.peer_id, frame, body)
    await eventually(lambda: bool(a._inbox._latest_channels))
    before = tasks()
    for _ in range(20):
        stream = await data_stream(b, a)
        with trio.move_on_after(0.2):
            await stream.write(framing.encode(frame, len(body)), body)
    assert tasks() < before + 20
    at_a.gate.set()
    last = await data_stream(b, a)
    await last.write(framing.encode(wire.Cancel(attempt_id="last")))
    await eventually(lambda: at_a.frames[-1][1] == wire.Cancel(attempt_id="last"))


@pytest.mark.parametrize("direct", [True, False], ids=["tls", "libp2p"])
async def test_unwanted_frame_body_is_discarded_without_buffering(
    nodes: Nodes, direct: bool
) -> None:
    a = await nodes.start(direct=direct)
    b = await nodes.start(a, direct=direct)
    at_a = Collector(a)
    a.on_frame(at_a.handle, lambda peer, frame: frame != step(1, 32 << 20))
    tracemalloc.start()
    try:
        await b.send(a.peer_id, step(1, 32 << 20), bytes(64 << 20))
        await b.send(a.peer_id, step(2, 1), b"ok")
        assert await at_a.wait_for(2) == [
            (b.peer_id, step(1, 32 << 20), b""),
            (b.peer_id, step(2, 1), b"ok"),
        ]
        _, most = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # Once at the sender.
    assert most < 96 << 20
