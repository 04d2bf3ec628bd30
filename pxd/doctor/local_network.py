"""Says what to do if macOS bars pxd from the local network."""

from collections.abc import Sequence

from pxd.doctor import findings
from pxd.doctor.facts import is_virtual_interface
from pxd.doctor.findings import Finding
from pxd.p2p.address.local_network_privacy import LOCAL_NETWORK_DENIED, LOCAL_NETWORK_REMEDY
from pxd.p2p.address.own_addresses import LocalAddress, Medium

_ALLOW = (
    "sudo defaults write \\\n  com.apple.network.local-network \\\n"
    "  Allowed{}LocalNetworkAddresses \\\n  -array {}"
)


def report_denied_access(interfaces: Sequence[LocalAddress]) -> list[Finding]:
    """Report the denial, with the commands that exempt this machine's subnets from it."""
    networks: dict[str, set[str]] = {}
    for interface in interfaces:
        if not is_virtual_interface(interface):
            kind = "WiFi" if interface.medium is Medium.WIRELESS else "Ethernet"
            networks.setdefault(kind, set()).add(interface.network)
    commands = [
        _ALLOW.format(kind, " ".join(sorted(subnets))) for kind, subnets in networks.items()
    ]
    remedy = (
        f"{LOCAL_NETWORK_REMEDY}. If that does not help, open your network to all programs "
        "(macOS 15.5 or "
        "later), and restart the Mac:"
    )
    text = (
        f"{LOCAL_NETWORK_DENIED}, so it can neither find other machines there nor connect to them"
    )
    return [findings.problem("local-network", text, "\n".join([remedy, *commands]))]
