import pytest

from pxd.cluster.membership.messages import Ack, Claim, GossipDelta, PingRequest, Updates
from pxd.cluster.membership.suspicion import Suspicion
from tests.cluster.single import member, record, run_answered


@pytest.fixture(autouse=True)
def spread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Twice as long if nobody shares it, so that the difference shows."""
    monkeypatch.setattr("pxd.cluster.membership.suspicion.MAX_TIMEOUT_FACTOR", 2.0)


def length(members: int, *accusers: str) -> float:
    suspicion = Suspicion(started=100.0)
    for accuser in accusers:
        suspicion.confirm(accuser)
    return suspicion.deadline(members) - 100.0


def test_suspicion_timeout_grows_with_log_of_cluster_size() -> None:
    assert length(10, "a", "b", "c") == pytest.approx(3.0)
    assert length(100, "a", "b", "c") == pytest.approx(6.0)
    assert length(1000, "a", "b", "c") == pytest.approx(9.0)


def test_confirmations_shorten_the_suspicion_timeout() -> None:
    assert length(10, "a") == pytest.approx(6.0)
    assert 3.0 < length(10, "a", "b") < 6.0
    assert length(10, "a", "b", "c") == pytest.approx(3.0)


def test_repeated_confirmations_from_one_peer_count_once() -> None:
    assert length(10, "a", "a", "a", "a") == length(10, "a")


def test_suspicion_timeout_is_six_seconds_with_two_or_three_members() -> None:
    assert length(2, "a") == length(3, "a") == length(3, "a", "b") == pytest.approx(6.0)


def test_confirm_returns_false_for_duplicate_or_surplus_confirmations() -> None:
    suspicion = Suspicion(started=0.0)
    assert [suspicion.confirm(accuser) for accuser in "abbcd"] == [
        True,
        True,
        False,
        True,
        False,
    ]


def others(node: str) -> bool:
    return node != "a"


@pytest.mark.parametrize("refused_at", [1.1, 1.8])
def test_refused_connection_and_failed_probe_mark_a_node_vanished(refused_at: float) -> None:
    membership = member(record("a"), *(record(f"n{i}") for i in range(6)))
    run_answered(membership, 1.0)
    membership.on_connected("a")
    membership.on_disconnected(1.0, "a")
    run_answered(membership, refused_at, others)
    assert membership.members["a"].is_live
    membership.on_connection_refused(refused_at, "a")
    assert membership.members["a"].is_live == (refused_at < 1.5)
    run_answered(membership, max(refused_at, 1.51), others)
    assert membership.members["a"].state == "dead"
    assert membership.members["a"].vanished


def test_silent_node_dies_after_the_timeout_and_is_not_marked_vanished() -> None:
    membership = member(record("a"), *(record(f"n{i}") for i in range(6)))
    membership.on_connected("a")
    membership.on_disconnected(1.0, "a")
    run_answered(membership, 3.4, others)
    assert membership.members["a"].state == "suspect"
    run_answered(membership, 8.0, others)
    assert membership.members["a"].state == "dead"
    assert not membership.members["a"].vanished


def test_indirect_ack_overrides_a_refused_connection() -> None:
    membership = member(record("a"), *(record(f"n{i}") for i in range(6)))
    membership.on_disconnected(0.0, "a")
    membership.on_connection_refused(0.0, "a")
    helper, request = next(e for e in membership.take_outbox() if isinstance(e[1], PingRequest))
    membership.receive(0.0, helper, Ack(seq=request.seq, updates=Updates()))
    run_answered(membership, 10.0)
    assert membership.members["a"].state == "alive"
    # Once it has answered, that is no evidence any more: neither with a member's word, nor with
    # a later silence.
    membership.on_connection_refused(10.0, "a")
    accusation = Updates(claims=(Claim("a", "dead", membership.members["a"].incarnation, "n0"),))
    membership.receive(10.0, "n0", GossipDelta(updates=accusation))
    run_answered(membership, 12.9, others)
    assert membership.members["a"].state == "suspect"


def test_probe_started_after_a_local_freeze_is_not_delayed() -> None:
    membership = member(record("a"), *(record(f"n{i}") for i in range(6)))
    membership.on_connected("a")
    run_answered(membership, 3.0)
    # Frozen for a minute; the first thing that it hears is that a connection is gone.
    membership.on_disconnected(63.0, "a")
    membership.tick(63.0)
    run_answered(membership, 65.0, others)
    assert membership.members["a"].state == "suspect"
