import pytest

from pxd.p2p.address.link_ends import LinkEnds, parse_trusted_links
from pxd.p2p.address.own_addresses import LocalAddress, Medium, OwnAddresses
from pxd.wire import LinkEnd

WIFI = LocalAddress("192.168.1.5", "wlan0", "192.168.1.0/24", Medium.WIRELESS)
CABLE = LocalAddress("10.0.0.1", "eth0", "10.0.0.0/24")
TUNNEL = LocalAddress("100.64.0.1", "tailscale0", "100.64.0.1/32", Medium.TUNNEL)


def ends(*among: LocalAddress, trusted: str = "") -> LinkEnds:
    own = OwnAddresses()
    own.interface_addresses = among
    return LinkEnds(own, parse_trusted_links(trusted))


def test_wifi_is_found_also_below_a_tunnel_but_not_within_one_machine() -> None:
    assert ends(WIFI, CABLE).is_wireless(WIFI.host, "192.168.1.6")
    assert not ends(WIFI, CABLE).is_wireless(CABLE.host, "10.0.0.2")
    assert not ends(WIFI).is_wireless(WIFI.host, WIFI.host)
    assert ends(WIFI, TUNNEL).is_wireless(TUNNEL.host, "100.64.0.2")
    assert not ends(WIFI, CABLE, TUNNEL).is_wireless(TUNNEL.host, "100.64.0.2")


async def test_trust_ends_at_a_router_a_proxy_and_the_declared_subnet() -> None:
    here = await ends(CABLE, trusted="eth0").describe(CABLE.host, "10.0.0.9")
    assert here == LinkEnd(False, CABLE.host, "eth0")
    assert await ends(CABLE, trusted="eth0").describe(CABLE.host, "10.0.1.9") == LinkEnd()
    assert await ends(CABLE, trusted="10.0.0.0/30").describe(CABLE.host, "10.0.0.9") == LinkEnd()
    assert LinkEnds.negotiate_trust(here, LinkEnd(host="10.0.0.8"), "10.0.0.9") == (
        LinkEnd(),
        LinkEnd(),
    )


@pytest.mark.parametrize("text", ["10.0.0.1", "0.0.0.0/0", "10.0.0.0/33", "*"])
def test_what_names_no_link_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="neither an interface"):
        parse_trusted_links(text)
