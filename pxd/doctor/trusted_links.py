"""Checks that `--trusted-link` names cables of this machine."""

from collections.abc import Sequence

from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.p2p.address.link_ends import is_declared, parse_trusted_links
from pxd.p2p.address.own_addresses import LocalAddress, Medium
from pxd.views import formats


def trusted_links(setting: str, among: Sequence[LocalAddress]) -> list[Finding]:
    """`among` are this machine's addresses. Says nothing if no link is trusted."""
    found = []
    for link in parse_trusted_links(setting):
        own = [each for each in among if is_declared((link,), each)]
        if not own:
            names = sorted({each.interface for each in among if not each.inside})
            text = f"the trusted link {link} has no address here, so it is not used"
            remedy = "plug its cable in and give it an address, or change `pxd config trusted-link`"
            details = (f"this machine has {formats.listed(names)}",) if names else ()
            found.append(findings.warning("trusted", text, remedy, details))
        elif any(each.medium is Medium.WIRELESS for each in own):
            text = f"the trusted link {link} includes Wi-Fi, over which no group is formed"
            remedy = "name only a cable in `pxd config trusted-link`"
            found.append(findings.warning("trusted", text, remedy))
        else:
            text = f"groups may use {link} without encryption, if the other end trusts it, too"
            found.append(findings.ok("trusted", text))
    return found
