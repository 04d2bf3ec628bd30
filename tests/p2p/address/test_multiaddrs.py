import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.p2p.address.multiaddrs import Address, parse_address, parse_peer_addresses

PEER = "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"
OTHER = "12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq"


@given(
    st.one_of(st.ip_addresses().map(str), st.just("node-7.example")),
    st.integers(1, 65535),
)
def test_address_round_trips_through_str_and_parse_address(host: str, port: int) -> None:
    address = Address(host, port, PEER)
    assert parse_address(str(address)) == address


@given(st.text(max_size=200))
def test_parse_address_rejects_random_text(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not|has no|ends in"):
        parse_address(text)


@pytest.mark.parametrize(
    "text",
    [
        f"/ip4/::1/tcp/1/p2p/{PEER}",
        f"/ip6/127.0.0.1/tcp/1/p2p/{PEER}",
        f"/ip4/127.0.0.1/tcp/0/p2p/{PEER}",
        f"/ip4/127.0.0.1/tcp/65536/p2p/{PEER}",
        f"/ip4/127.0.0.1/udp/1/p2p/{PEER}",
        "/ip4/127.0.0.1/tcp/1/p2p/not-a-peer-id",
        f"/ip4/127.0.0.1/tcp/\u0663/p2p/{PEER}",
        f"/dns4/bad host/tcp/1/p2p/{PEER}",
        f"/dns4/{'a' * 64}/tcp/1/p2p/{PEER}",
        f"/dns4/two..dots/tcp/1/p2p/{PEER}",
        f"/dns4/{'.'.join(['a' * 63] * 4)}/tcp/1/p2p/{PEER}",
        f"/ip6/fe80::1%eth0/tcp/1/p2p/{PEER}",
    ],
)
def test_parse_address_rejects_invalid_host_port_protocol_or_peer_id(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not|has no|ends in"):
        parse_address(text)


def test_parse_peer_addresses_drops_addresses_with_other_peer_id() -> None:
    texts = (f"/ip4/192.0.2.1/tcp/1/p2p/{PEER}", f"/ip4/192.0.2.1/tcp/1/p2p/{OTHER}", "?")
    assert parse_peer_addresses(PEER, texts) == [Address("192.0.2.1", 1, PEER)]


def test_parse_peer_addresses_drops_dns_names_by_default() -> None:
    texts = (f"/dns4/home.example/tcp/1/p2p/{PEER}", f"/ip6/2001:db8::1/tcp/1/p2p/{PEER}")
    assert parse_peer_addresses(PEER, texts) == [Address("2001:db8::1", 1, PEER)]
    assert len(parse_peer_addresses(PEER, texts, max_dns_names=1)) == 2
