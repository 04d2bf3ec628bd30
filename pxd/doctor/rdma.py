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
from pxd.doctor.firewall import run_command
from pxd.p2p.address.link_ends import is_on_trusted_link, parse_trusted_links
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
    """Query this Mac's Thunderbolt ports and RDMA state. Return None on other systems."""
    on_mac = sys.platform == "darwin"
    if not on_mac:
        return None
    _, ports = await run_command("system_profiler", "SPThunderboltDataType") or (1, "")
    _, status = await run_command("rdma_ctl", "status") or (1, "")
    return RdmaFacts(platform.mac_ver()[0], ports, status, tuple(await active_rdma_devices()))


def check_rdma(
    facts: RdmaFacts | None, trusted: str | None, addresses: Sequence[LocalAddress]
) -> list[Finding]:
    """Report whether RDMA works, or else the next step to make it work.

    Args:
        trusted: The value of `--trusted-link`; None if no daemon runs.
        addresses: This machine's addresses.
    """
    if facts is None:
        return [
            findings.ok("rdma", "not available: pxd uses RDMA only between Macs with Thunderbolt 5")
        ]
    if "enabled" in facts.status.lower():
        return [_check_enabled(facts.active, trusted, addresses)]
    # A free port says "Up to 120 Gb/s"; one in use gives the speed of what is plugged in.
    speeds = re.findall(r"(Up to )?(\d+) Gb/s", facts.ports)
    is_fast = any(int(gbits) >= THUNDERBOLT_5_GBITS for _, gbits in speeds)
    has_free_port = any(up_to for up_to, _ in speeds)
    if not is_fast and has_free_port:
        return [findings.ok("rdma", "RDMA needs Thunderbolt 5, which this Mac does not have")]
    text = "RDMA is off; between Macs it speeds up `--tp`"
    if not is_fast:
        text += ", if they have Thunderbolt 5"
    remedy = "start in macOS Recovery, run `rdma_ctl enable` in Utilities > Terminal, and restart"
    version = tuple(map(int, re.findall(r"\d+", facts.macos)))
    has_rdma_ctl = bool(facts.status)
    if not has_rdma_ctl and version < FIRST_MACOS:
        remedy = f"update to macOS 26.2 or later; then {remedy}"
    return [findings.note("rdma", text, remedy)]


def _check_enabled(
    active: Sequence[str], trusted: str | None, addresses: Sequence[LocalAddress]
) -> Finding:
    if not active:
        remedy = "connect each pair of Macs with a Thunderbolt 5 cable, and enable RDMA on both"
        return findings.note("rdma", "RDMA is on, but no port is active", remedy)
    rdma_addresses = [
        address for address in addresses if address.interface in active and address.ip.version == 4
    ]
    with_address = {address.interface for address in rdma_addresses}
    without_address = [name for name in active if name not in with_address]
    if without_address:
        text = f"RDMA is on, but needs an IPv4 address on {formats.format_list(without_address)}"
        remedy = (
            "in System Settings > Network, make Thunderbolt Bridge inactive, add a service for "
            "the port, and give both ends of each cable a subnet of their own, such as 10.0.0.1 "
            "and 10.0.0.2 with the mask 255.255.255.252"
        )
        return findings.note("rdma", text, remedy)
    links = parse_trusted_links(trusted or "")
    names = formats.format_list(active)
    has_daemon = trusted is not None
    if has_daemon and not any(is_on_trusted_link(links, address) for address in rdma_addresses):
        remedy = (
            "it is neither encrypted nor authenticated; to use it, run this here, and the "
            "equivalent on the other Macs:\n"
            f"pxd config trusted-link {','.join(active)}"
        )
        return findings.note("rdma", f"RDMA works on {names}, but is not trusted", remedy)
    return findings.ok("rdma", f"RDMA over Thunderbolt works on {names}")
