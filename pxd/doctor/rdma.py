"""Checks whether a Mac could use RDMA over Thunderbolt, and says what is missing.

The steps are those of MLX's guide to JACCL, in docs/src/usage/distributed.rst there.
"""

import platform
import re
import sys
from collections.abc import Sequence

import msgspec

from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.doctor.firewall import run
from pxd.p2p.address.link_ends import is_declared, parse_trusted_links
from pxd.p2p.address.own_addresses import LocalAddress
from pxd.p2p.address.rdma import active_rdma_devices
from pxd.views import formats

FIRST_MACOS = (26, 2)
THUNDERBOLT_5_GBITS = 80


class RdmaFacts(msgspec.Struct, frozen=True):
    macos: str
    ports: str = ""
    """What `system_profiler SPThunderboltDataType` prints."""
    status: str = ""
    """What `rdma_ctl status` prints; empty if there is no such program."""
    active: tuple[str, ...] = ()
    """The interfaces whose RDMA port is active."""


async def detect() -> RdmaFacts | None:
    """None on other systems."""
    on_mac = sys.platform == "darwin"
    if not on_mac:
        return None
    _, ports = await run("system_profiler", "SPThunderboltDataType") or (1, "")
    _, status = await run("rdma_ctl", "status") or (1, "")
    return RdmaFacts(platform.mac_ver()[0], ports, status, tuple(await active_rdma_devices()))


def rdma(
    facts: RdmaFacts | None, trusted: str | None, among: Sequence[LocalAddress]
) -> list[Finding]:
    """`trusted` is the setting, if a daemon runs. `among` are this machine's addresses."""
    if facts is None:
        return [
            findings.ok("rdma", "not available: pxd uses RDMA only between Macs with Thunderbolt 5")
        ]
    if "enabled" in facts.status.lower():
        return [_enabled(facts.active, trusted, among)]
    # A free port says "Up to 120 Gb/s"; one in use gives the speed of what is plugged in.
    speeds = re.findall(r"(Up to )?(\d+) Gb/s", facts.ports)
    is_fast = any(int(gbits) >= THUNDERBOLT_5_GBITS for _, gbits in speeds)
    if not is_fast and any(is_free for is_free, _ in speeds):
        return [findings.ok("rdma", "RDMA needs Thunderbolt 5, which this Mac does not have")]
    text = "RDMA is off; between Macs it speeds up `--tp`"
    text += "" if is_fast else ", if they have Thunderbolt 5"
    remedy = "start in macOS Recovery, run `rdma_ctl enable` in Utilities > Terminal, and restart"
    version = tuple(map(int, re.findall(r"\d+", facts.macos)))
    if not facts.status and version < FIRST_MACOS:
        remedy = f"update to macOS 26.2 or later; then {remedy}"
    return [findings.note("rdma", text, remedy)]


def _enabled(active: Sequence[str], trusted: str | None, among: Sequence[LocalAddress]) -> Finding:
    if not active:
        remedy = "connect each pair of Macs with a Thunderbolt 5 cable, and enable RDMA on both"
        return findings.note("rdma", "RDMA is on, but no port is active", remedy)
    own = [each for each in among if each.interface in active and each.ip.version == 4]
    if bare := [name for name in active if all(each.interface != name for each in own)]:
        text = f"RDMA is on, but needs an IPv4 address on {formats.listed(bare)}"
        remedy = (
            "in System Settings > Network, make Thunderbolt Bridge inactive, add a service for "
            "the port, and give both ends of each cable a subnet of their own, such as 10.0.0.1 "
            "and 10.0.0.2 with the mask 255.255.255.252"
        )
        return findings.note("rdma", text, remedy)
    links, names = parse_trusted_links(trusted or ""), formats.listed(active)
    if trusted is not None and not any(is_declared(links, each) for each in own):
        remedy = (
            "it is neither encrypted nor authenticated; to use it, run this here, and the "
            "equivalent on the other Macs:\n"
            f"pxd config trusted-link {','.join(active)}"
        )
        return findings.note("rdma", f"RDMA works on {names}, but is not trusted", remedy)
    return findings.ok("rdma", f"RDMA over Thunderbolt works on {names}")
