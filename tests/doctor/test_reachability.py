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


def test_choose_peers_prefers_distinct_remote_hosts() -> None:
    twin = peer("evil", "10.0.0.2")
    assert choose_peers([HERE, BEN, twin, CARL]) == [BEN, CARL, twin]
    assert choose_peers([HERE]) == [HERE]
    assert choose_peers([]) == []


def test_check_reach_is_ok_if_all_dial_backs_succeed() -> None:
    asked = [tried(BEN, ("10.0.0.1", "ok", "ok")), tried(CARL, ("10.0.0.1", "ok", "ok"))]
    found = check_reach(facts(BEN, CARL), asked, [])
    assert levels(found) == {"reach": "ok", "data-port": "ok"}
    assert "ben and carl can connect to this machine on port 8471" in found[0].text
    assert is_reachable(asked) is True


def test_check_reach_is_a_note_if_only_some_addresses_fail() -> None:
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
def test_check_reach_is_a_problem_if_no_peer_can_connect(outcome: Outcome, words: str) -> None:
    asked = [tried(BEN, ("10.0.0.1", outcome, outcome)), tried(CARL, ("10.0.0.1", outcome, "ok"))]
    wall = Firewall("ufw", {("tcp", 8471): Obstacle("x", "", is_certain=True)})
    found = only(check_reach(facts(BEN, CARL), asked, [wall]))
    assert found.level == "problem"
    assert f"ben and carl cannot connect to this machine on port 8471: {words}" in found.text
    assert "open TCP 8471 in ufw" in found.remedy
    assert "from ben: 10.0.0.1 (eth0)" in found.details[0]
    assert is_reachable(asked) is False


def test_check_reach_lists_unresponsive_peers_in_the_details() -> None:
    asked = [
        DialBackReport(BEN, (), "no answer within 7 s"),
        tried(CARL, ("10.0.0.1", "timeout", "ok")),
    ]
    found = only(check_reach(facts(BEN, CARL), asked, []))
    assert found.text.startswith("carl cannot connect")
    assert found.details[0] == "from ben: no answer within 7 s"


def test_check_reach_reports_an_address_conflict_as_a_problem() -> None:
    found = only(check_reach(facts(BEN), [tried(BEN, ("10.0.0.1", "other", "ok"))], []))
    assert found.level == "problem"
    assert "another machine has this one's address" in found.remedy


def test_check_reach_warns_if_only_some_peers_can_connect() -> None:
    asked = [tried(BEN, ("10.0.0.1", "ok", "ok")), tried(CARL, ("10.0.0.1", "timeout", "timeout"))]
    found = check_reach(facts(BEN, CARL), asked, [])
    assert levels(found) == {"reach": "warning", "data-port": "ok"}
    assert "but carl cannot" in found[0].text


def test_closed_data_port_is_only_a_warning() -> None:
    asked = [tried(BEN, ("10.0.0.1", "ok", "refused"))]
    found = check_reach(facts(BEN), asked, [])
    assert levels(found) == {"reach": "ok", "data-port": "warning"}
    assert "slower path" in found[1].text
    assert "TCP 8472" in found[1].remedy


def test_data_port_is_judged_only_at_addresses_with_a_working_listen_port() -> None:
    """An open port of somebody else at a dead address says nothing."""
    asked = [tried(BEN, ("10.0.0.1", "ok", "refused"), ("10.8.0.1", "timeout", "ok"))]
    assert levels(check_reach(facts(BEN), asked, []))["data-port"] == "warning"


def test_dial_back_from_the_same_host_leaves_reachability_unknown() -> None:
    asked = [tried(HERE, ("10.0.0.1", "ok", "ok"))]
    found = check_reach(facts(HERE), asked, [])
    assert "no firewall was tested" in found[0].text
    assert is_reachable(asked) is None


def test_check_reach_is_a_note_without_connected_peers() -> None:
    apart = peer("ben", None)
    dead = msgspec.structs.replace(BEN, state="dead")
    for lonely in (facts(), facts(apart), facts(dead)):
        assert only(check_reach(lonely, [], [])).level == "note"
    assert is_reachable([]) is None
    assert is_reachable(None) is None


def test_check_reach_is_a_note_if_all_peers_decline_to_dial_back() -> None:
    asked = [DialBackReport(BEN, (), "too-often: ask again in 5 s"), DialBackReport(CARL, ())]
    found = only(check_reach(facts(BEN, CARL), asked, []))
    assert found.level == "note"
    assert found.details[0] == "from ben: too-often: ask again in 5 s"


def test_check_reach_is_a_note_if_the_dial_back_probe_timed_out() -> None:
    assert only(check_reach(facts(BEN), None, None)).level == "note"
