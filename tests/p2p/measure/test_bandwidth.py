"""Measuring what a data channel carries: between real nodes, and who refuses what."""

import itertools
import logging

import pytest
import trio

from pxd import wire
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.measure import bandwidth
from pxd.p2p.measure.bandwidth import (
    BEGIN,
    FRAMES_PER_ROUND,
    MIN_PEER_INTERVAL_S,
    ROUND_BYTES,
    SENT,
    BandwidthProber,
    BeginMeasurement,
    RoundSent,
)
from pxd.p2p.network import CallFailed, PeerUnreachable
from tests.p2p.nodes import ECHO, Nodes, Text, eventually


class Measured:
    """A node that others may measure; notes how much filler came."""

    def __init__(self, network: Libp2pNetwork) -> None:
        self.network = network
        self.meter = BandwidthProber(network, lambda: self.busy)
        self.busy = False
        self.bytes = 0
        self.fillers = 0
        network.on_frame(self.handle)

    async def handle(self, peer: str, frame: wire.Frame, body: wire.Buffer) -> None:
        if isinstance(frame, wire.Filler):
            self.meter.on_filler_frame(peer, frame)
            self.bytes += len(body)
            self.fillers += 1


@pytest.fixture(params=[True, False], ids=["tls", "libp2p"])
async def two(nodes: Nodes, request: pytest.FixtureRequest) -> tuple[Measured, Measured]:
    a = await nodes.start(direct=request.param)
    return Measured(a), Measured(await nodes.start(a, direct=request.param))


def filler(
    number: int, round_: int = 0, size: int = ROUND_BYTES[0] // FRAMES_PER_ROUND
) -> wire.Filler:
    return wire.Filler(measurement_id=number, round=round_, tensor=wire.Tensor("i32", (size // 4,)))


async def test_measure_returns_bandwidth_with_bounded_traffic_and_rate_limit(
    two: tuple[Measured, Measured],
) -> None:
    a, b = two
    assert await a.meter.measure(b.network.peer_id) > 0
    assert ROUND_BYTES[0] <= b.bytes <= sum(ROUND_BYTES)
    # Soon again it is refused, while the other direction is another matter.
    with pytest.raises(CallFailed, check=lambda error: error.code == "too-often"):
        await a.meter.measure(b.network.peer_id)
    assert await b.meter.measure(a.network.peer_id) > 0


async def test_measure_stops_after_first_round_on_slow_link(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bandwidth, "TARGET_ROUND_S", 0.0)
    a = Measured(await nodes.start())
    b = Measured(await nodes.start(a.network))
    assert await a.meter.measure(b.network.peer_id) > 0
    assert b.bytes == ROUND_BYTES[0]


async def test_measure_fails_while_either_end_is_busy(
    two: tuple[Measured, Measured],
) -> None:
    a, b = two
    b.busy = True
    with pytest.raises(CallFailed, check=lambda error: error.code == "busy"):
        await a.meter.measure(b.network.peer_id)
    b.busy, a.busy = False, True
    with pytest.raises(bandwidth.Interrupted):
        await a.meter.measure(b.network.peer_id)
    a.busy = False
    # Work that comes up meanwhile ends it before the next frame.
    real_send = a.network.send

    async def send(peer: str, frame: wire.Frame, body: wire.Buffer = b"") -> None:
        await real_send(peer, frame, body)
        a.busy = True

    a.network.send = send  # type: ignore[method-assign]
    with pytest.raises(bandwidth.Interrupted):
        await a.meter.measure(b.network.peer_id)
    await eventually(lambda: b.fillers == 1)
    a.busy = False
    # To b it seems to go on still.
    with pytest.raises(bandwidth.Interrupted):
        await b.meter.measure(a.network.peer_id)


async def test_concurrent_measurement_by_second_peer_is_rejected_as_busy(nodes: Nodes) -> None:
    a = Measured(await nodes.start())
    b = Measured(await nodes.start(a.network))
    c = await nodes.start(a.network)
    await b.network.call(a.network.peer_id, BEGIN, BeginMeasurement(1), timeout=5)
    with pytest.raises(CallFailed, check=lambda error: error.code == "busy"):
        await c.call(a.network.peer_id, BEGIN, BeginMeasurement(1), timeout=5)


async def test_unsolicited_or_excess_filler_frame_closes_data_channel(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    a = Measured(await nodes.start())
    b = await nodes.start(a.network)
    lost: list[str] = []
    b.on_frames_lost(lost.append)

    async def send_until_refused(*frames: wire.Filler) -> int:
        """How many of the frames were taken."""
        before, refused = a.fillers, len(lost)
        caplog.clear()
        for frame in frames:
            try:
                await b.send(a.network.peer_id, frame, bytes(frame.tensor.nbytes))
            except PeerUnreachable:
                break
        else:
            await eventually(lambda: len(lost) > refused)
        await eventually(lambda: "closing the data channel" in caplog.text)
        return a.fillers - before

    with caplog.at_level(logging.WARNING, "pxd.p2p"):
        assert await send_until_refused(filler(7)) == 0
        await b.call(a.network.peer_id, BEGIN, BeginMeasurement(7), timeout=5)
        assert (
            await send_until_refused(*[filler(7)] * FRAMES_PER_ROUND, filler(7)) == FRAMES_PER_ROUND
        )
        assert (
            await send_until_refused(filler(7, 1, size=ROUND_BYTES[1] // FRAMES_PER_ROUND + 4)) == 0
        )
        assert await send_until_refused(filler(8)) == 0
        assert await send_until_refused(filler(7, round_=len(ROUND_BYTES))) == 0
    # It costs the channel, not the connection.
    assert await b.call(a.network.peer_id, ECHO, Text("hi"), timeout=5) == Text("hi")


async def test_round_sent_call_times_out_when_filler_frames_are_missing(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bandwidth, "REPLY_TIMEOUT_S", 0.2)
    a = Measured(await nodes.start())
    b = await nodes.start(a.network)
    with pytest.raises(CallFailed, check=lambda error: error.code == "unknown-measurement"):
        await b.call(a.network.peer_id, SENT, RoundSent(1, 0), timeout=5)
    await b.call(a.network.peer_id, BEGIN, BeginMeasurement(1), timeout=5)
    await b.send(a.network.peer_id, filler(1), bytes(filler(1).tensor.nbytes))
    with pytest.raises(CallFailed, match=f"1 of {FRAMES_PER_ROUND}"):
        await b.call(a.network.peer_id, SENT, RoundSent(1, 0), timeout=5)


async def test_measurements_are_rate_limited_globally_and_per_peer(
    autojump_clock: trio.testing.MockClock,
) -> None:
    class Nowhere:
        peer_id = "me"

        def serve(self, method: object, handler: object) -> None:
            pass

    meter = BandwidthProber(Nowhere(), lambda: False)  # type: ignore[arg-type]
    granted: list[tuple[float, str]] = []
    for second in range(600):
        for peer in range(50):
            try:
                await meter._on_begin(f"peer{peer}", BeginMeasurement(second))
            except CallFailed:
                continue
            granted.append((trio.current_time(), f"peer{peer}"))
            for index, size in enumerate(ROUND_BYTES):
                for _ in range(FRAMES_PER_ROUND):
                    meter.on_filler_frame(
                        f"peer{peer}", filler(second, index, size // FRAMES_PER_ROUND)
                    )
        await trio.sleep(1)
    assert (
        600 / bandwidth.MIN_GLOBAL_INTERVAL_S - 2
        <= len(granted)
        <= 600 / bandwidth.MIN_GLOBAL_INTERVAL_S + 2
    )
    for peer in {name for _, name in granted}:
        times = [time for time, name in granted if name == peer]
        gaps = [later - sooner for sooner, later in itertools.pairwise(times)]
        assert all(gap >= MIN_PEER_INTERVAL_S for gap in gaps)
