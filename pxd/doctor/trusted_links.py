"""Checks that `--trusted-link` names cables of this machine."""

from collections.abc import Sequence

from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.p2p.address.link_ends import is_on_trusted_link, parse_trusted_links
from pxd.p2p.address.own_addresses import LocalAddress, Medium
from pxd.views import formats


def check_trusted_links(setting: str, addresses: Sequence[LocalAddress]) -> list[Finding]:
    """Check each link in `setting` against this machine's `addresses`."""
    results = []
    for link in parse_trusted_links(setting):
        on_link = [address for address in addresses if is_on_trusted_link((link,), address)]
        if not on_link:
            names = sorted(
                {address.interface for address in addresses if not address.is_host_internal}
            )
            text = f"the trusted link {link} has no address here, so it is not used"
            remedy = "plug its cable in and give it an address, or change `pxd config trusted-link`"
            details = (f"this machine has {formats.format_list(names)}",) if names else ()
            results.append(findings.warning("trusted", text, remedy, details))
        elif any(address.medium is Medium.WIRELESS for address in on_link):
            text = f"the trusted link {link} includes Wi-Fi, over which no group is formed"
            remedy = "name only a cable in `pxd config trusted-link`"
            results.append(findings.warning("trusted", text, remedy))
        else:
            text = f"groups may use {link} without encryption, if the other end trusts it, too"
            results.append(findings.ok("trusted", text))
    return results
