"""Measures the bandwidth of a data channel with short and rare bursts of filler.

The sender asks the peer for permission. It then sends rounds of growing size until one takes long
enough to be measured. This neither keeps a slow link busy nor underrates a fast one. The receiver
measures the time from the first frame of a round to its last, which leaves out latency and the
opening of the channel.
"""

import itertools
import os
from collections.abc import Callable
from typing import Annotated

import msgspec
import trio
from cachetools import FIFOCache

from pxd import framing, wire
from pxd.p2p.network import CallFailed, CallTimeout, Method, Network
from pxd.token_bucket import TokenBucket

ROUND_BYTES = (64 << 10, 256 << 10, 1 << 20, 3 << 20)
"""Bytes per round. Together they are the maximum that one measurement sends."""

FRAMES_PER_ROUND = 16
"""Frames per round."""

TARGET_ROUND_S = 0.03
"""A round that takes this long is the last one; the next would take four times as long at most."""

REPLY_TIMEOUT_S = 5.0
MAX_DURATION_S = 12.0
"""Time limit of a measurement. Afterwards the receiver accepts another one."""

MIN_PEER_INTERVAL_S = 60.0
"""The minimum seconds between two measurements by the same peer."""
MIN_GLOBAL_INTERVAL_S = 5.0
"""The minimum average seconds between measurements by any peers."""

MAX_TRACKED_PEERS = 1024
_MIN_ROUND_DURATION_S = 1e-5
"""A lower bound on a round's duration, which avoids a division by zero."""

_MeasurementId = Annotated[int, msgspec.Meta(ge=0, lt=1 << 48)]
"""The id of a measurement, which its sender chooses."""
_RoundIndex = Annotated[int, msgspec.Meta(ge=0, lt=len(ROUND_BYTES))]


class BeginMeasurement(msgspec.Struct, frozen=True):
    """Asks for permission to send a measurement. A refusal is an error."""

    measurement_id: _MeasurementId


class RoundSent(msgspec.Struct, frozen=True):
    """Says that a round is on its way. The response comes once the round has arrived."""

    measurement_id: _MeasurementId
    round: _RoundIndex


class RoundDuration(msgspec.Struct, frozen=True):
    """Seconds from the first frame of the round to the last."""

    seconds: Annotated[float, msgspec.Meta(ge=0, le=MAX_DURATION_S)]


BEGIN: Method[BeginMeasurement, None] = Method(
    "pxd.bandwidth.begin", BeginMeasurement, type(None), limit=256
)
SENT = Method("pxd.bandwidth.sent", RoundSent, RoundDuration, limit=256)


class Interrupted(Exception):
    """This node is busy with requests, so the measurement was not made."""


class _IncomingMeasurement:
    """A measurement by `peer` that this node has accepted."""

    def __init__(self, peer: str, measurement_id: int, deadline: float) -> None:
        self.peer = peer
        self.id = measurement_id
        self.deadline = deadline
        self.arrivals: list[list[float]] = [[] for _ in ROUND_BYTES]
        """The arrival times of each round's frames."""
        self.complete = [trio.Event() for _ in ROUND_BYTES]

    def record_frame(self, round_index: int, now: float) -> None:
        """Record the arrival of a frame. Raises `framing.WireError` for a surplus frame."""
        if self.complete[round_index].is_set():
            raise framing.WireError("more filler than belongs to a measurement")
        self.arrivals[round_index].append(now)
        if len(self.arrivals[round_index]) == FRAMES_PER_ROUND:
            self.complete[round_index].set()

    def round_duration_s(self, round_index: int) -> float:
        """Return the seconds that a complete round took."""
        first, *_, last = self.arrivals[round_index]
        return min(last - first, MAX_DURATION_S)

    def is_running(self, now: float) -> bool:
        """Return whether more rounds of this measurement may arrive."""
        if now >= self.deadline:
            return False
        # The sender does not announce the end, so apply the rule by which it stops.
        for index, round_complete in enumerate(self.complete):
            is_last_round = index == len(ROUND_BYTES) - 1
            if round_complete.is_set() and (
                is_last_round or self.round_duration_s(index) >= TARGET_ROUND_S
            ):
                return False
        return True


class BandwidthProber:
    """Measures, and lets others measure; one measurement at a time, and none while `busy()`.

    The owner passes on the `wire.Filler` frames that arrive.
    """

    def __init__(self, network: Network, busy: Callable[[], bool]) -> None:
        self._network = network
        self._is_busy = busy
        self._measurement_ids = itertools.count(int.from_bytes(os.urandom(4), "big"))
        self._filler = b""
        self._is_measuring = False
        self._incoming: _IncomingMeasurement | None = None
        self._granted_at: FIFOCache[str, float] = FIFOCache(MAX_TRACKED_PEERS)
        self._rate_limiter = TokenBucket(1 / MIN_GLOBAL_INTERVAL_S, burst=2.0)
        network.serve(BEGIN, self._on_begin)
        network.serve(SENT, self._on_sent)

    async def measure(self, peer: str) -> float:
        """Measure the GB/s of payload from this node to `peer`; takes at most `MAX_DURATION_S`.

        Raises `Interrupted`, or `NetworkError` if the peer is busy and refuses.
        """
        if self._is_measuring or self._is_being_measured() or self._is_busy():
            raise Interrupted
        self._is_measuring = True
        try:
            with trio.move_on_after(MAX_DURATION_S):
                return await self._measure(peer)
            raise CallTimeout(f"a measurement of the link to {peer} took over {MAX_DURATION_S:g} s")
        finally:
            self._is_measuring = False

    async def _measure(self, peer: str) -> float:
        # Random bytes, because something on the path may compress.
        if not self._filler:
            self._filler = os.urandom(ROUND_BYTES[-1] // FRAMES_PER_ROUND)
        measurement_id = next(self._measurement_ids)
        begin = BeginMeasurement(measurement_id)
        await self._network.call(peer, BEGIN, begin, timeout=REPLY_TIMEOUT_S)
        gb_per_s = 0.0
        for index, round_bytes in enumerate(ROUND_BYTES):
            body = memoryview(self._filler)[: round_bytes // FRAMES_PER_ROUND]
            # A frame's body must be described as a tensor. The type does not matter here.
            tensor = wire.Tensor("i32", (len(body) // wire.DTYPE_BYTES["i32"],))
            frame = wire.Filler(measurement_id=measurement_id, round=index, tensor=tensor)
            for _ in range(FRAMES_PER_ROUND):
                if self._is_busy():
                    raise Interrupted
                await self._network.send(peer, frame, body)
            sent = RoundSent(measurement_id, index)
            duration = await self._network.call(peer, SENT, sent, timeout=REPLY_TIMEOUT_S)
            # The time that the first frame took is unknown.
            gb_per_s = (
                len(body)
                * (FRAMES_PER_ROUND - 1)
                / max(duration.seconds, _MIN_ROUND_DURATION_S)
                / 1e9
            )
            if duration.seconds >= TARGET_ROUND_S:
                break
        return gb_per_s

    def on_filler_frame(self, peer: str, frame: wire.Filler) -> None:
        """Record a filler frame. Raises `WireError` if no accepted measurement expects it."""
        incoming = self._incoming
        if (
            incoming is None
            or (incoming.peer, incoming.id) != (peer, frame.measurement_id)
            or frame.round >= len(ROUND_BYTES)
            or frame.tensor.nbytes > ROUND_BYTES[frame.round] // FRAMES_PER_ROUND
        ):
            raise framing.WireError("filler that nobody asked for")
        incoming.record_frame(frame.round, trio.current_time())

    def _is_being_measured(self) -> bool:
        return self._incoming is not None and self._incoming.is_running(trio.current_time())

    async def _on_begin(self, peer: str, begin: BeginMeasurement) -> None:
        """Accept a peer's measurement, or raise `CallFailed`: "busy" or "too-often"."""
        now = trio.current_time()
        if self._is_measuring or self._is_being_measured() or self._is_busy():
            raise CallFailed("busy", "this machine is busy")
        since_last_s = now - self._granted_at.get(peer, float("-inf"))
        if since_last_s < MIN_PEER_INTERVAL_S or not self._rate_limiter.take(now):
            raise CallFailed("too-often", "this machine was measured a short while ago")
        self._granted_at[peer] = now
        self._incoming = _IncomingMeasurement(peer, begin.measurement_id, now + MAX_DURATION_S)

    async def _on_sent(self, peer: str, sent: RoundSent) -> RoundDuration:
        incoming = self._incoming
        if incoming is None or (incoming.peer, incoming.id) != (peer, sent.measurement_id):
            raise CallFailed("unknown-measurement", "this machine knows nothing of it")
        with trio.move_on_after(REPLY_TIMEOUT_S):
            await incoming.complete[sent.round].wait()
            return RoundDuration(incoming.round_duration_s(sent.round))
        arrived = len(incoming.arrivals[sent.round])
        raise CallFailed("incomplete", f"{arrived} of {FRAMES_PER_ROUND} frames arrived")
