"""Checks that the clocks agree: deadlines, logs and certificates depend on them.

An offset is how many seconds a peer's clock is ahead of this machine's. A clock counts as wrong
only if the measurement's uncertainty cannot explain its offset.
"""

import statistics
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

import trio

from pxd.doctor import findings
from pxd.doctor.facts import Peer
from pxd.doctor.findings import Finding
from pxd.p2p.measure.clock_offset import ClockOffset, ClockProber
from pxd.p2p.network import Network, NetworkError
from pxd.views import formats

MAX_PEERS = 16
CALL_TIMEOUT_S = 2.0
MAX_OFFSET_S = 2.0


async def measure_offsets(
    clock: ClockProber, network: Network, peers: Sequence[Peer]
) -> dict[str, ClockOffset]:
    """Compare the clocks of up to `MAX_PEERS` peers with this one's. Returns offsets by name."""
    offsets: dict[str, ClockOffset] = {}

    async def compare_with(peer: Peer) -> None:
        # Other findings report a peer that does not answer.
        with suppress(NetworkError):
            offsets[peer.name] = await clock.compare(network, peer.id, timeout=CALL_TIMEOUT_S)

    async with trio.open_nursery() as nursery:
        for peer in peers[:MAX_PEERS]:
            nursery.start_soon(compare_with, peer)
    return dict(sorted(offsets.items()))


def check_clocks(offsets: Mapping[str, ClockOffset] | None) -> list[Finding]:
    """Warn if the `offsets` from `measure_offsets` show clocks more than `MAX_OFFSET_S` apart."""
    if not offsets:
        return [findings.note("clock", "no other machine reported its time")]
    wrong = {
        name: offset.seconds
        for name, offset in offsets.items()
        if abs(offset.seconds) - offset.uncertainty > MAX_OFFSET_S
    }
    if not wrong:
        max_offset = max(abs(offset.seconds) + offset.uncertainty for offset in offsets.values())
        text = (
            f"the clocks of {len(offsets) + 1} machines agree to within "
            f"{formats.format_duration(max_offset)}"
        )
        return [findings.ok("clock", text)]
    # If most clocks are off in one direction, blame this one. It votes too, with an offset of 0.
    median_offset = statistics.median([0.0, *(offset.seconds for offset in offsets.values())])
    if len(offsets) > 1 and abs(median_offset) > MAX_OFFSET_S:
        text = f"this machine's clock is {_format_offset(-median_offset)} most others"
    else:
        differences = (f"{name} is {_format_offset(offset)}" for name, offset in wrong.items())
        text = f"clocks differ: {formats.format_list(differences)} this machine"
    on_mac = sys.platform == "darwin"
    command = "sudo sntp -sS time.apple.com" if on_mac else "sudo timedatectl set-ntp true"
    remedy = f"fix the wrong clock; on this machine:\n{command}"
    return [findings.warning("clock", text, remedy)]


def _format_offset(offset: float) -> str:
    return f"{formats.format_duration(abs(offset))} {'ahead of' if offset > 0 else 'behind'}"
