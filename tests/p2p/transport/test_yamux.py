"""Yamux between two ends in memory, and against a peer that breaks its rules."""

import contextlib
import struct
import tracemalloc

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from pxd.p2p.transport import yamux
from pxd.p2p.transport.yamux import INITIAL_WINDOW, StreamClosed, YamuxStream
from tests.p2p.transport.yamux_ends import Ends, Pipe, pair, refuse


@pytest.fixture
async def ends(nursery: trio.Nursery) -> Ends:
    return Ends(nursery)


async def test_bytes_arrive_in_order_and_the_end_is_seen(ends: Ends) -> None:
    here, there = await ends.stream()
    await here.write(b"hello ")
    await here.write(b"world")
    here.finish()
    assert await there.read(11) == b"hello world"
    assert await there.read_some(1) == b""
    with pytest.raises(StreamClosed):
        await there.read(1)
    with pytest.raises(StreamClosed):
        await here.write(b"more")


@given(st.lists(st.integers(0, 700_000), min_size=1, max_size=4), st.integers(1, 300_000))
@settings(max_examples=15, deadline=None)
def test_concurrent_bidirectional_transfers_of_any_size_arrive_intact(
    sizes: list[int], step: int
) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            ends = Ends(nursery)
            async with trio.open_nursery() as transfers:
                for size in sizes:
                    one, other = await ends.stream()
                    data = bytes(i * 31 % 251 for i in range(97)) * (size // 97 + 1)
                    for source, sink in ((one, other), (other, one)):
                        transfers.start_soon(source.write, data)
                        transfers.start_soon(check, sink, data, step)
            nursery.cancel_scope.cancel()

    async def check(sink: YamuxStream, data: bytes, step: int) -> None:
        got = bytearray()
        while len(got) < len(data):
            got += await sink.read_some(step)
        assert got == data

    trio.run(main)


async def test_unread_stream_blocks_only_its_own_writer(ends: Ends, nursery: trio.Nursery) -> None:
    stuck, _ = await ends.stream()
    nursery.start_soon(stuck.write, bytes(4 << 20))
    await trio.testing.wait_all_tasks_blocked()
    assert len(ends.pipe_a.sent) < 2 * yamux.INITIAL_WINDOW
    free, other = await ends.stream()
    await free.write(b"x" * 100_000)
    assert len(await other.read(100_000)) == 100_000


async def test_many_tiny_frames_take_no_more_memory_than_a_large_one(ends: Ends) -> None:
    _, there = await ends.stream()
    tracemalloc.start()
    try:
        for _ in range(INITIAL_WINDOW):
            there.on_data_header(1)
            there.on_data(b"x")
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 2 * INITIAL_WINDOW
    assert await there.read(INITIAL_WINDOW) == b"x" * INITIAL_WINDOW


async def test_a_cancelled_write_leaves_other_streams_alone(ends: Ends) -> None:
    stuck, its_end = await ends.stream()
    free, other = await ends.stream()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stuck.write, bytes(4 << 20))
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    await free.write(b"fine")
    assert await other.read(4) == b"fine"
    # Nothing is left half sent: the rest follows as the peer reads.
    assert await its_end.read(4 << 20) == bytes(4 << 20)


async def test_write_succeeds_if_peer_resets_stream_after_reading_all_data(ends: Ends) -> None:
    for _ in range(20):
        here, there = await ends.stream()

        async def take(there: YamuxStream = there) -> None:
            await there.read(5)
            there.reset()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(take)
            await here.write(b"hello")


async def test_reset_of_stream_with_queued_data_leaves_other_streams_working(ends: Ends) -> None:
    free, other = await ends.stream()
    late, _ = await ends.stream()
    late._outgoing.append(memoryview(b"late"))
    ends.a.schedule_stream(late)
    # As when the peer's reset arrives before the data has left.
    late.abandon()
    await trio.testing.wait_all_tasks_blocked()
    await free.write(b"fine")
    assert await other.read(4) == b"fine"


async def test_buffered_data_is_readable_after_connection_closes(ends: Ends) -> None:
    here, there = await ends.stream()
    await here.write(b"last words")
    await ends.a.close("done")
    await ends.b.closed.wait()
    assert await there.read(10) == b"last words"
    with pytest.raises(StreamClosed):
        await there.read_some(1)
    assert ends.b.reason == "the peer closed the connection"
    with pytest.raises(StreamClosed):
        ends.b.open_stream()


async def test_more_streams_than_allowed_are_refused(ends: Ends) -> None:
    for _ in range(ends.b.inbound_limit):
        await ends.stream()
    with pytest.raises(StreamClosed):
        await ends.a.open_stream().read_some(1)
    assert not ends.b.closed.is_set()


def frame(
    kind: int, flags: int, stream: int, length: int, body: bytes = b"", version: int = 0
) -> bytes:
    return struct.pack(">BBHII", version, kind, flags, stream, length) + body


OPEN = frame(yamux.WINDOW_UPDATE, yamux.SYN, 1, 0)


@pytest.mark.parametrize(
    "attack",
    [
        frame(yamux.DATA, 0, 9, 1, version=1),
        frame(7, 0, 1, 0),
        frame(yamux.WINDOW_UPDATE, yamux.SYN, 2, 0),
        frame(yamux.WINDOW_UPDATE, yamux.SYN, 0, 0),
        OPEN + OPEN,
        frame(yamux.DATA, 0, 9, (1 << 32) - 1),
        OPEN + frame(yamux.DATA, 0, 1, yamux.INITIAL_WINDOW + 1),
        OPEN + 2 * frame(yamux.DATA, 0, 1, yamux.INITIAL_WINDOW, bytes(yamux.INITIAL_WINDOW)),
        OPEN + 2 * frame(yamux.WINDOW_UPDATE, 0, 1, (1 << 32) - 1),
        OPEN + frame(yamux.WINDOW_UPDATE, yamux.FIN, 1, 0) + frame(yamux.DATA, 0, 1, 1, b"x"),
    ],
    ids=[
        "unknown version",
        "unknown frame type",
        "a stream id of the wrong side",
        "stream id 0",
        "a stream opened twice",
        "4 GiB for an unknown stream",
        "a frame beyond the window",
        "frames beyond the window",
        "a window beyond all bounds",
        "data after the end",
    ],
)
async def test_protocol_violation_closes_the_connection(attack: bytes) -> None:
    _, victim, near, _ = pair()

    async def keep(stream: YamuxStream) -> None:
        await trio.sleep_forever()

    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(victim.run, keep)
            nursery.start_soon(drain, near)
            await near.write(attack)
            await victim.closed.wait()
    assert "protocol" in victim.reason


async def drain(pipe: Pipe) -> None:
    with contextlib.suppress(trio.EndOfChannel):
        while True:
            await pipe.read()


async def flood(pipe: Pipe, data: bytes, times: int) -> None:
    for _ in range(times):
        await pipe.write(data)


@given(st.binary(max_size=400), st.integers(1, 50))
def test_random_bytes_do_not_crash_the_muxer(data: bytes, step: int) -> None:
    async def main() -> None:
        _, victim, near, _ = pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(victim.run, refuse)
            nursery.start_soon(drain, near)
            for start in range(0, len(data), step):
                with contextlib.suppress(trio.BrokenResourceError):
                    await near.write(data[start : start + step])
            victim.abort("the test is over")

    trio.run(main)


async def test_missed_pings_close_connection_and_fail_pending_write(
    ends: Ends, autojump_clock: MockClock
) -> None:
    stream, _ = await ends.stream()
    await trio.sleep(60)
    assert not ends.a.closed.is_set()
    started = trio.current_time()
    ends.pipe_a.blocked = ends.pipe_b.blocked = True
    with pytest.raises(StreamClosed):
        await stream.write(b"hello?")
    assert "silent" in ends.a.reason
    assert trio.current_time() - started <= yamux.PING_INTERVAL * (yamux.MAX_MISSED_PINGS + 1)


async def test_abort_if_unresponsive_closes_only_a_dead_connection(
    ends: Ends, autojump_clock: MockClock
) -> None:
    await ends.a.abort_if_unresponsive(1.5)
    assert not ends.a.closed.is_set()
    assert not ends.a.is_suspect
    # Anything heard counts, also an answer that is still under way to what was asked before.
    await trio.testing.wait_all_tasks_blocked()
    ends.pipe_a.blocked = ends.pipe_b.blocked = True
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ends.a.abort_if_unresponsive, 1.5)
        await trio.sleep(1)
        assert ends.a.is_suspect
        await ends.a.closed.wait()
    assert "does not answer" in ends.a.reason
    assert not ends.a.was_closed_cleanly


async def test_close_sets_was_closed_cleanly_on_both_ends(ends: Ends) -> None:
    await ends.stream()
    await ends.a.close("enough")
    await ends.b.closed.wait()
    assert ends.a.was_closed_cleanly
    assert ends.b.was_closed_cleanly


async def test_ping_flood_without_reading_replies_closes_the_connection(
    nursery: trio.Nursery,
) -> None:
    _, victim, near, its_pipe = pair()
    its_pipe.blocked = True
    nursery.start_soon(victim.run, refuse)
    pings = frame(yamux.PING, yamux.SYN, 0, 1) * 1000
    with trio.fail_after(5), pytest.raises(trio.BrokenResourceError):
        await flood(near, pings, 10)
    assert victim.closed.is_set()
