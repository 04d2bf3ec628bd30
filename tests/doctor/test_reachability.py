"""What is said of other nodes' attempts to connect."""

import msgspec
import pytest

from pxd.doctor.facts import Peer
from pxd.doctor.firewall import Firewall
from pxd.doctor.firewall_rules import Obstacle
from pxd.doctor.reachability import DialBackReport, check_reach, choose_peers, is_reachable
from pxd.p2p.nat.dial_back import DialResult, Outcome
from tests.doctor.fakes import ETH, TUNNEL, address, facts, levels, only, peer

BEN, CARL = peer("ben", "10.0.0.2"), peer("carl", "10.0.0.3")
HERE = peer("dora", "10.0.0.1", is_local=True)


def tried(who: Peer, *results: tuple[str, Outcome, Outcome]) -> DialBackReport:
    dialled = (DialResult(address("me", host), listen, data) for host, listen, data in results)
    return DialBackReport(who, tuple(dialled))


def test_others_on_different_machines_are_asked_first() -> None:
    twin = peer("evil", "10.0.0.2")
    assert choose_peers([HERE, BEN, twin, CARL]) == [BEN, CARL, twin]
    assert choose_peers([HERE]) == [HERE]
    assert choose_peers([]) == []


def test_all_is_well() -> None:
    asked = [tried(BEN, ("10.0.0.1", "ok", "ok")), tried(CARL, ("10.0.0.1", "ok", "ok"))]
    found = check_reach(facts(BEN, CARL), asked, [])
    assert levels(found) == {"reach": "ok", "data-port": "ok"}
    assert "ben and carl can connect to this machine on port 8471" in found[0].text
    assert is_reachable(asked) is True


def test_some_addresses_fail() -> None:
    here = facts(BEN, interfaces=(ETH, TUNNEL))
    asked = [tried(BEN, ("10.0.0.1", "ok", "ok"), ("10.8.0.1", "timeout", "timeout"))]
    first, data = check_reach(here, asked, [])
    assert (first.level, data.level) == ("note", "ok")
    assert "not on every address, but one is enough" in first.text
    assert first.details == ("from ben: 10.0.0.1 (eth0) works, 10.8.0.1 (wg0) no response",)


@pytest.mark.parametrize(
    ("outcome", "words"),
    [("timeout", "no response"), ("refused", "refused"), ("unreachable", "no r")],
)
def test_nobody_can_connect(outcome: Outcome, words: str) -> None:
    asked = [tried(BEN, ("10.0.0.1", outcome, outcome)), tried(CARL, ("10.0.0.1", outcome, "ok"))]
    wall = Firewall("ufw", {("tcp", 8471): Obstacle("x", "", is_certain=True)})
    found = only(check_reach(facts(BEN, CARL), asked, [wall]))
    assert found.level == "problem"
    assert f"ben and carl cannot connect to this machine on port 8471: {words}" in found.text
    assert "open TCP 8471 in ufw" in found.remedy
    assert "from ben: 10.0.0.1 (eth0)" in found.details[0]
    assert is_reachable(asked) is False


def test_who_did_not_respond_is_listed_beside_those_who_tried() -> None:
    asked = [
        DialBackReport(BEN, (), "no answer within 7 s"),
        tried(CARL, ("10.0.0.1", "timeout", "ok")),
    ]
    found = only(check_reach(facts(BEN, CARL), asked, []))
    assert found.text.startswith("carl cannot connect")
    assert found.details[0] == "from ben: no answer within 7 s"


def test_another_node_has_the_address() -> None:
    found = only(check_reach(facts(BEN), [tried(BEN, ("10.0.0.1", "other", "ok"))], []))
    assert found.level == "problem"
    assert "another machine has this one's address" in found.remedy


def test_only_some_can_connect() -> None:
    asked = [tried(BEN, ("10.0.0.1", "ok", "ok")), tried(CARL, ("10.0.0.1", "timeout", "timeout"))]
    found = check_reach(facts(BEN, CARL), asked, [])
    assert levels(found) == {"reach": "warning", "data-port": "ok"}
    assert "but carl cannot" in found[0].text


def test_only_the_data_port_is_shut() -> None:
    asked = [tried(BEN, ("10.0.0.1", "ok", "refused"))]
    found = check_reach(facts(BEN), asked, [])
    assert levels(found) == {"reach": "ok", "data-port": "warning"}
    assert "slower path" in found[1].text
    assert "TCP 8472" in found[1].remedy


def test_the_data_port_counts_where_the_listen_port_works() -> None:
    """An open port of somebody else at a dead address says nothing."""
    asked = [tried(BEN, ("10.0.0.1", "ok", "refused"), ("10.8.0.1", "timeout", "ok"))]
    assert levels(check_reach(facts(BEN), asked, []))["data-port"] == "warning"


def test_nodes_on_this_machine_say_nothing_of_firewalls() -> None:
    asked = [tried(HERE, ("10.0.0.1", "ok", "ok"))]
    found = check_reach(facts(HERE), asked, [])
    assert "no firewall was tested" in found[0].text
    assert is_reachable(asked) is None


def test_nobody_to_ask() -> None:
    apart = peer("ben", None)
    dead = msgspec.structs.replace(BEN, state="dead")
    for lonely in (facts(), facts(apart), facts(dead)):
        assert only(check_reach(lonely, [], [])).level == "note"
    assert is_reachable([]) is None
    assert is_reachable(None) is None


def test_nobody_would_try() -> None:
    asked = [DialBackReport(BEN, (), "too-often: ask again in 5 s"), DialBackReport(CARL, ())]
    found = only(check_reach(facts(BEN, CARL), asked, []))
    assert found.level == "note"
    assert found.details[0] == "from ben: too-often: ask again in 5 s"


def test_responses_that_came_too_late() -> None:
    assert only(check_reach(facts(BEN), None, None)).level == "note"
