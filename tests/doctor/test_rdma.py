import pytest

from pxd.doctor.rdma import RdmaFacts, check_rdma
from pxd.doctor.trusted_links import check_trusted_links
from pxd.p2p.address.own_addresses import LocalAddress, Medium
from pxd.p2p.address.rdma import parse_devinfo

AMONG = (
    LocalAddress("192.168.1.5", "en0", "192.168.1.0/24", Medium.WIRELESS),
    LocalAddress("10.0.0.1", "en3", "10.0.0.0/30"),
    LocalAddress("fe80::1", "en4", "fe80::/64"),
)
FAST, SLOW = "Speed: 40 Gb/s\nSpeed: Up to 120 Gb/s", "Speed: Up to 40 Gb/s x1"


@pytest.mark.parametrize(
    ("facts", "trusted", "level", "said"),
    [
        (RdmaFacts("26.2", SLOW, "disabled\n"), "", "ok", "does not have"),
        (RdmaFacts("15.7.1", FAST), "", "note", "update to macOS 26.2"),
        (RdmaFacts("26.3", FAST, "disabled\n"), "", "note", "--tp` start in macOS Recovery"),
        (RdmaFacts("26.3", "Speed: 40 Gb/s", "disabled\n"), "", "note", "if they have Thunderbolt"),
        (RdmaFacts("26.3", FAST, "enabled\n"), "", "note", "no port is active"),
        (RdmaFacts("26.3", FAST, "enabled\n", ("en4",)), "en4", "note", "IPv4 address on en4"),
        (RdmaFacts("26.3", FAST, "enabled\n", ("en3",)), "en0", "note", "config trusted-link en3"),
        (RdmaFacts("26.3", FAST, "enabled\n", ("en3",)), "10.0.0.0/8", "ok", "works on en3"),
    ],
)
def test_the_next_step_to_rdma_is_named(
    facts: RdmaFacts, trusted: str, level: str, said: str
) -> None:
    (found,) = check_rdma(facts, trusted, AMONG)
    assert found.level == level
    assert said in f"{found.text} {found.remedy}"


def test_only_active_ports_count() -> None:
    device = "hca_id:\trdma_{}\n\ttransport:\t\t\tThunderbolt (100)\n\t\t\tstate:\t\t\t{}\n\n"
    output = device.format("en2", "PORT_DOWN (1)") + device.format("en3", "PORT_ACTIVE (4)")
    assert parse_devinfo(output) == {"en3": "rdma_en3"}


def test_a_trusted_link_must_be_a_cable_of_this_machine() -> None:
    found = check_trusted_links("en3, 192.168.0.0/16 eth7", AMONG)
    assert [each.level for each in found] == ["ok", "warning", "warning"]
    assert "Wi-Fi" in found[1].text
