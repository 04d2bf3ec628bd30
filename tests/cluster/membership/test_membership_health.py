"""Local health after Lifeguard: nacks, and that whoever is slow is slow to accuse others."""

import pytest

from pxd.cluster.membership.membership import Membership
from pxd.cluster.membership.messages import Ack, Claim, Ping, PingNack, PingRequest, Updates
from pxd.cluster.membership.probing import LOST_TIMEOUT_S, NACK_AFTER_S, PROBE_EVERY_S
from tests.cluster.single import member, record, run, run_answered, sent, tell

EMPTY = Updates()


def worst_health(
    membership: Membership, silent: str, nacking: str, until: float = 6.0, as_: str = ""
) -> int:
    """The worst that is seen while everybody answers at once but `silent`, of whom only those in
    `nacking` say that it does not, each for itself or all as `as_`."""
    worst = 0
    while membership.next_wakeup <= until:
        now = membership.next_wakeup
        membership.tick(now)
        worst = max(worst, membership._prober.health_penalty)
        for peer, message in membership.take_outbox():
            if isinstance(message, Ping) and peer != silent:
                membership.receive(now, peer, Ack(seq=message.seq, updates=EMPTY))
            elif isinstance(message, PingRequest) and peer in nacking:
                membership.receive(now, as_ or peer, PingNack(seq=message.seq, updates=EMPTY))
    return worst


def of_four() -> Membership:
    """`me`, `a`, `b` and `c`, all connected."""
    membership = member(record("a"), record("b"), record("c"))
    for peer in "abc":
        membership.on_connected(peer)
    membership.take_outbox()
    return membership


def test_failed_probe_adds_no_health_penalty_if_all_helpers_nack() -> None:
    membership = of_four()
    assert worst_health(membership, "a", nacking="bc") == 0
    assert membership.members["a"].state != "alive"


def test_each_missing_nack_raises_the_health_penalty() -> None:
    assert worst_health(of_four(), "a", nacking="b") == 1
    assert worst_health(of_four(), "a", nacking="") == 2


def test_disconnected_helpers_add_no_health_penalty() -> None:
    membership = of_four()
    membership.on_disconnected(0.0, "b")
    membership.receive(0.0, "b", Ack(seq=1, updates=EMPTY))
    membership.on_disconnected(0.0, "c")
    membership.receive(0.0, "c", Ack(seq=2, updates=EMPTY))
    assert worst_health(membership, "a", nacking="") == 0


def test_failed_probe_without_helpers_raises_the_health_penalty() -> None:
    membership = member(record("a"))
    membership.on_connected("a")
    assert worst_health(membership, "a", nacking="") >= 1


def test_lost_connection_adds_no_health_penalty() -> None:
    membership = of_four()
    membership.on_disconnected(0.0, "a")
    membership.tick(LOST_TIMEOUT_S)
    assert membership.members["a"].state == "suspect"
    assert membership._prober.health_penalty == 0


def test_health_penalty_rises_when_suspected_and_falls_with_acks() -> None:
    membership = of_four()
    for incarnation in (1, 2):
        tell(membership, Claim("me", "suspect", incarnation, "a"), now=0.1)
    assert membership._prober.health_penalty == 2
    worst_health(membership, "nobody", "", 10.0)
    assert membership._prober.health_penalty == 0


def test_health_penalty_is_capped_at_max_health_penalty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pxd.cluster.membership.probing.MAX_HEALTH_PENALTY", 3)
    monkeypatch.setattr("pxd.cluster.membership.member_list.DROP_AFTER_S", 1e9)
    membership = member(record("a"), record("b"))
    for incarnation in range(1, 4):
        tell(membership, Claim("me", "suspect", incarnation, "a"), now=0.1)
    assert membership._prober.health_penalty == 3
    tell(membership, Claim("me", "suspect", 4, "a"), now=5.1)
    assert membership.record.incarnation == 5
    assert membership._prober.health_penalty == 3


def test_health_penalty_resets_when_no_live_peer_remains() -> None:
    membership = member(record("a"))
    membership.on_connected("a")
    run(membership, 30.0)
    assert membership.members["a"].state == "dead"
    assert membership._prober.health_penalty == 0


@pytest.mark.parametrize("health", [0, 1, 3])
def test_health_penalty_lengthens_the_probe_timeout(
    health: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.cluster.membership.dissemination._REFUTATION_BURST", 9.0)
    membership = of_four()
    for incarnation in range(1, health + 1):
        tell(membership, Claim("me", "suspect", incarnation, "a"), now=0.0)
    while all(member.state == "alive" for member in membership.members.values()):
        now = membership.next_wakeup
        membership.tick(now)
    length = (health + 1) * PROBE_EVERY_S
    assert length <= now <= length + PROBE_EVERY_S, "the first probe comes at random"


def test_helper_nacks_after_a_timeout_and_still_relays_a_late_ack() -> None:
    membership = member(record("target"))
    membership.receive(0.1, "asker", PingRequest(seq=77, target="target", updates=EMPTY))
    ((_, ping),) = sent(membership, Ping)
    assert isinstance(ping, Ping)
    assert membership.next_wakeup <= 0.1 + NACK_AFTER_S
    membership.tick(0.1 + NACK_AFTER_S)
    ((peer, nack),) = sent(membership, PingNack)
    assert peer == "asker"
    assert isinstance(nack, PingNack)
    assert nack.seq == 77
    membership.receive(0.6, "target", Ack(seq=ping.seq, updates=EMPTY))
    ((peer, ack),) = sent(membership, Ack)
    assert peer == "asker", "late is better than never"
    assert isinstance(ack, Ack)
    membership.tick(1.5)
    assert not sent(membership, PingNack)


def test_a_helper_that_was_answered_does_not_nack() -> None:
    membership = member(record("target"))
    membership.receive(0.1, "asker", PingRequest(seq=77, target="target", updates=EMPTY))
    ((_, ping),) = sent(membership, Ping)
    assert isinstance(ping, Ping)
    membership.receive(0.2, "target", Ack(seq=ping.seq, updates=EMPTY))
    membership.take_outbox()
    membership.tick(0.1 + NACK_AFTER_S)
    assert not sent(membership, PingNack)


def test_nack_from_a_peer_that_is_no_helper_is_ignored() -> None:
    assert worst_health(of_four(), "a", nacking="bc", as_="teller") == 2


def test_ping_requests_prefer_connected_helpers() -> None:
    membership = member(*(record(name) for name in "abcdefgh"))
    near = set("bdf")
    for peer in near:
        membership.on_connected(peer)
    membership.on_disconnected(0.0, "a")
    assert {peer for peer, _ in sent(membership, PingRequest)} == near


def test_200_unreachable_members_are_all_suspected_within_30_seconds() -> None:
    ghosts = [record(f"ghost{i}") for i in range(200)]
    membership = member(record("real"), *ghosts)
    membership.on_connected("real")
    run_answered(membership, 30.0, lambda node: node == "real")
    suspected = [m for m in membership.members.values() if m.state in ("suspect", "dead")]
    assert len(suspected) == 200
    run_answered(membership, 90.0, lambda node: node == "real")
    assert {node for node, m in membership.members.items() if m.is_live} == {"me", "real"}


def test_ping_request_for_an_unknown_target_is_nacked_at_once() -> None:
    membership = of_four()
    membership.receive(1.0, "b", PingRequest(seq=7, target="stranger", updates=EMPTY))
    assert [(peer, m.seq) for peer, m in sent(membership, PingNack)] == [("b", 7)]
