"""Multicast: the test of this machine, and who is heard."""

import socket

import msgspec
import pytest
import trio

from pxd.doctor import multicast_probe
from pxd.doctor.facts import list_interfaces
from pxd.doctor.firewall import Firewall
from pxd.doctor.multicast import check_loopback, check_multicast
from pxd.doctor.multicast_probe import MulticastResult
from pxd.p2p.address.own_addresses import LocalAddress
from pxd.settings import Settings

from .fakes import (
    ETH,
    TUNNEL,
    discovered,
    facts,
    heard,
    levels,
    only,
    peer,
    status,
)

GOOD, BAD = MulticastResult(ETH), MulticastResult(ETH, "it did not come back")
BEN = peer("ben", "10.0.0.2")


def test_check_loopback_is_a_problem_only_if_the_probe_failed() -> None:
    assert only(check_loopback([GOOD], [])).level == "ok"
    found = only(check_loopback([BAD], []))
    assert found.level == "problem"
    assert "multicast is blocked on eth0" in found.text
    assert "UDP 5353" in found.remedy
    assert only(check_loopback([], [])).level == "note"
    assert only(check_loopback(None, None)).level == "note"


def test_neighbours_ok_if_the_peer_was_discovered_or_answers_the_probe() -> None:
    good = {"multicast": "ok", "neighbours": "ok"}
    here = facts(BEN, discovered=discovered(heard("ben")))
    assert levels(check_multicast(here, [GOOD], [Firewall("ufw")])) == good
    assert levels(check_multicast(here, [GOOD], None)) == good
    assert (
        levels(check_multicast(facts(BEN), [MulticastResult(ETH, "", ("10.0.0.2",))], [])) == good
    )


def test_discovered_but_now_silent_peer_warns_if_there_is_no_firewall() -> None:
    here = facts(BEN, discovered=discovered(heard("ben")))
    assert levels(check_multicast(here, [GOOD], []))["neighbours"] == "warning"


def test_connected_peer_never_seen_by_mdns_gives_a_warning() -> None:
    found = check_multicast(facts(BEN), [GOOD], [])
    assert levels(found) == {"multicast": "ok", "neighbours": "warning"}
    assert "ben on the same network cannot be found" in found[1].text
    assert "pxd join CODE --at HOST" in found[1].remedy
    own_fault = check_multicast(facts(BEN), [BAD], [])
    assert levels(own_fault) == {"multicast": "problem"}


@pytest.mark.parametrize(
    "other",
    [
        peer("ben", "192.168.7.7"),
        peer("ben", "10.0.0.1", is_local=True),
        peer("ben", "10.0.0.2", state="dead"),
    ],
)
def test_no_warning_for_silent_remote_same_host_or_dead_peers(other: object) -> None:
    found = check_multicast(facts(other), [GOOD], [])  # type: ignore[arg-type]
    assert levels(found).get("neighbours") in (None, "note")


def test_no_neighbour_warning_right_after_startup() -> None:
    young = facts(BEN, status=status(uptime=3.0))
    assert levels(check_multicast(young, [GOOD], []))["neighbours"] == "ok"


def test_check_multicast_notes_that_a_lone_node_found_no_peers() -> None:
    found = check_multicast(facts(), [GOOD], [])
    assert "no other machine with pxd was found on this network" in found[1].text
    assert levels(found)["neighbours"] == "note"


def test_foreign_cluster_is_a_warning_when_alone_and_else_a_note() -> None:
    foreign = discovered(foreign=(heard("evil", "10.0.0.9"),))
    alone = check_multicast(facts(discovered=foreign), [GOOD], [])
    assert levels(alone)["other-clusters"] == "warning"
    assert "at 10.0.0.9" in alone[-1].text
    nowhere = msgspec.structs.replace(heard("evil"), addresses=())
    assert "other-clusters" not in levels(
        check_multicast(facts(discovered=discovered(foreign=(nowhere,))), [GOOD], [])
    )
    together = check_multicast(facts(BEN, discovered=foreign), [GOOD], [])
    assert levels(together)["other-clusters"] == "note"


def test_failed_mdns_is_a_problem_and_disabled_mdns_a_note() -> None:
    broken = check_multicast(facts(discovered=discovered(mdns="no such device")), [GOOD], [])
    assert levels(broken) == {"multicast": "problem"}
    assert "no such device" in broken[-1].text
    settings = Settings(data_dir=facts().settings.data_dir, name="me", mdns=False)
    off = only(check_multicast(facts(BEN, settings=settings), [BAD], []))
    assert (off.level, "--no-mdns" in off.text) == ("note", True)


def test_list_interfaces_omits_loopback_and_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    loopback = LocalAddress("127.0.0.1", "lo", "127.0.0.0/8")
    ipv6 = LocalAddress("fd00::1", "eth0", "fd00::/64")
    monkeypatch.setattr("pxd.doctor.facts.local_addresses", lambda: [loopback, ETH, ipv6])
    assert list_interfaces() == (ETH,)


def test_the_query_is_a_dns_question() -> None:
    packet = multicast_probe.build_query()
    assert packet[4:6] == b"\0\1"
    assert b"\4_pxd\4_tcp\5local\0\0\14\0\1" in packet
    assert len({multicast_probe.build_query()[:2] for _ in range(8)}) > 1


def _loopback_multicast() -> bool:
    """Whether this machine lets multicast out on its loopback interface at all."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
        try:
            probe.sendto(b"", (multicast_probe.GROUP, 9))
        except OSError:
            return False
    return True


@pytest.mark.skipif(not _loopback_multicast(), reason="no multicast on loopback here")
async def test_probe_interfaces_succeeds_on_loopback_and_skips_tunnels(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(multicast_probe, "WAIT_S", 0.3)
    local = LocalAddress("127.0.0.1", "lo", "127.0.0.0/8")
    [loop] = await multicast_probe.probe_interfaces([local, TUNNEL])
    assert (loop.interface, loop.failure) == (local, "")


async def test_probe_interface_reports_failure_for_a_missing_interface() -> None:
    gone = LocalAddress("192.0.2.77", "eth9", "192.0.2.0/24")
    assert (await multicast_probe.probe_interface(gone)).failure


class Void:
    """A socket to which nothing ever comes; counts what is sent."""

    def __init__(self) -> None:
        self.sent = 0

    async def recvfrom(self, _: int) -> tuple[bytes, tuple[str, int]]:
        await trio.sleep_forever()
        raise AssertionError

    async def sendto(self, data: bytes, to: object) -> int:
        self.sent += 1
        return len(data)


async def test_probe_retries_then_fails_if_its_packet_never_loops_back(
    autojump_clock: trio.testing.MockClock,
) -> None:
    void = Void()
    loop = await multicast_probe._exchange(ETH, void, void)  # type: ignore[arg-type]
    assert "did not come back" in loop.failure
    assert void.sent == multicast_probe.TRIES
