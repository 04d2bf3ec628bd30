"""Single rules of membership, message by message. Whole clusters: test_simulation.py."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.cluster.membership.anti_entropy import build_deltas, build_digests, compare_digest
from pxd.cluster.membership.member_list import DROP_AFTER_S
from pxd.cluster.membership.membership import SYNC_EVERY_S, Membership
from pxd.cluster.membership.messages import (
    MAX_MESSAGE,
    Ack,
    Claim,
    Digest,
    DigestEntry,
    GossipDelta,
    Ping,
    PingRequest,
    Updates,
)
from pxd.cluster.membership.probing import LOST_TIMEOUT_S
from pxd.cluster.records import NodeRecord
from pxd.cluster.reports import StageReport
from tests.cluster.single import (
    kinds,
    left,
    member,
    membership_of,
    record,
    sent,
    table_of,
    tell,
    updates,
)
from tests.support.signers import signed


def test_update_increments_the_version_only_if_the_record_changes() -> None:
    membership = member()
    membership.update(reserved_bytes=5)
    assert membership.record.order == (1, 1)
    membership.update(reserved_bytes=5)
    assert membership.record.order == (1, 1)
    assert kinds(membership) == [("updated", "me")]


@pytest.mark.parametrize("field", ["id", "incarnation", "version"])
def test_update_refuses_id_incarnation_and_version(field: str) -> None:
    with pytest.raises(TypeError, match=field):
        member().update(**{field: 7})


def test_only_newer_records_replace_older_ones() -> None:
    membership = member(record("a", 2, 5, reserved_bytes=1))
    membership.receive(0.0, "a", updates(record("a", 2, 4, reserved_bytes=2)))
    membership.receive(0.0, "a", updates(record("a", 1, 9, reserved_bytes=3)))
    assert membership.members["a"].record.reserved_bytes == 1
    membership.receive(0.0, "a", updates(record("a", 2, 6, reserved_bytes=4)))
    assert membership.members["a"].record.reserved_bytes == 4
    assert kinds(membership) == [("updated", "a")]


def test_suspicion_of_oneself_is_refuted_and_published() -> None:
    membership = member(record("a"))
    tell(membership, Claim("me", "suspect", 1, "a"))
    assert membership.record.incarnation == 2
    assert kinds(membership) == [("refuted", "me")]
    tell(membership, Claim("me", "dead", 1, "a"))
    assert membership.record.incarnation == 2, "that claim is about an incarnation long refuted"
    tell(membership, left("me", 8, "a"))
    assert membership.record.incarnation == 9, (
        "it has said that in an incarnation that it has forgotten"
    )
    membership.tick(1.0)
    gossiped = [
        told
        for _, message in membership.take_outbox()
        if isinstance(message, Ping | GossipDelta)
        for told in message.updates.records
    ]
    assert signed(membership.record) in gossiped


@pytest.mark.parametrize(
    "foreign",
    [record("me", 4, 0), record("me", 1, 7), record("me", 1, 0, reserved_bytes=7)],
    ids=["later incarnation", "later version", "other content"],
)
def test_conflicting_copy_of_own_record_is_refuted_with_a_new_incarnation(
    foreign: NodeRecord,
) -> None:
    membership = member()
    membership.receive(0.0, "a", updates(foreign))
    assert membership.record.incarnation == foreign.incarnation + 1
    assert membership.record.reserved_bytes == 0


def test_receiving_the_unchanged_own_record_keeps_the_incarnation() -> None:
    membership = member()
    membership.receive(0.0, "a", updates(membership.record))
    assert membership.record.incarnation == 1


def test_higher_own_incarnation_in_a_digest_is_fetched_before_refuting() -> None:
    membership = member()
    entry = DigestEntry("me", (6, 0), "alive", 6)
    membership.receive(0.0, "a", Digest(after=None, until=None, entries=(entry,)))
    assert membership.record.incarnation == 1, "anybody can say so"
    ((peer, answer),) = membership.take_outbox()
    assert peer == "a"
    assert isinstance(answer, GossipDelta)
    assert answer.wants == ("me",)
    membership.receive(0.1, "a", updates(record("me", 6)))
    assert membership.record.incarnation == 7


def test_a_suspect_recovers_with_a_greater_incarnation_only() -> None:
    membership = member(record("a", 3))
    tell(membership, Claim("a", "suspect", 3, "b"))
    membership.receive(0.0, "a", updates(record("a", 3, 1, reserved_bytes=9)))
    assert membership.members["a"].state == "suspect"
    assert membership.members["a"].record.reserved_bytes == 9
    membership.receive(0.0, "a", updates(record("a", 4)))
    assert membership.members["a"].state == "alive"
    assert kinds(membership) == [("suspected", "a"), ("updated", "a"), ("recovered", "a")]


def test_dead_claim_from_a_peer_only_marks_the_node_suspect() -> None:
    membership = member(record("a"))
    tell(membership, Claim("a", "dead", 1, "b"))
    assert membership.members["a"].state == "suspect"


def test_claims_of_a_past_incarnation_are_ignored() -> None:
    membership = member(record("a", 3))
    tell(membership, Claim("a", "suspect", 2, "b"), Claim("a", "left", 2, "a"))
    assert membership.members["a"].state == "alive"


def test_left_claim_applies_at_once_and_rejoining_needs_a_new_incarnation() -> None:
    membership = member(record("a"))
    tell(membership, left("a"), now=3.0)
    assert membership.members["a"].state == "left"
    assert membership.members["a"].since == 3.0
    membership.receive(4.0, "b", updates(record("a", 1, 50)))
    assert membership.members["a"].state == "left"
    membership.receive(5.0, "a", updates(record("a", 2)))
    assert membership.members["a"].state == "alive"
    assert kinds(membership) == [("left", "a"), ("joined", "a")]


def test_claims_about_unknown_nodes_are_ignored() -> None:
    membership = member()
    tell(membership, Claim("ghost", "suspect", 1, "b"), Claim("ghost", "dead", 1, "b"))
    assert set(membership.members) == {"me"}


def test_a_dropped_node_stays_away_until_it_shows_a_new_incarnation() -> None:
    membership = member(record("a"))
    tell(membership, left("a"))
    membership.tick(DROP_AFTER_S)
    assert "a" not in membership.members
    membership.take_outbox()
    membership.receive(100.0, "late", updates(record("a", 1, 3)))
    assert "a" not in membership.members
    ((peer, answer),) = membership.take_outbox()
    assert peer == "late"
    assert isinstance(answer, GossipDelta)
    assert answer.updates.claims == (left("a", by="me"),)
    membership.receive(101.0, "a", updates(record("a", 2)))
    assert membership.members["a"].state == "alive"


def test_tombstone_expires_after_tombstone_s(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pxd.cluster.membership.member_list.TOMBSTONE_S", 10.0)
    membership = member(record("a"), record("b"))
    tell(membership, left("a"))
    membership.tick(DROP_AFTER_S)
    tell(membership, left("b"), now=70.0)
    membership.tick(70.0 + DROP_AFTER_S)
    membership.receive(140.0, "late", updates(record("a"), record("b")))
    assert "a" in membership.members
    assert "b" not in membership.members


def test_ack_from_a_peer_that_was_not_pinged_is_ignored() -> None:
    membership = member(record("a"), record("b"), record("c"))
    membership.on_disconnected(0.0, "a")
    pings = sent(membership, Ping)
    assert [peer for peer, _ in pings] == ["a"]
    ping = pings[0][1]
    assert isinstance(ping, Ping)
    membership.receive(0.1, "teller", Ack(seq=ping.seq, updates=Updates()))
    membership.tick(LOST_TIMEOUT_S)
    assert membership.members["a"].state == "suspect"


@pytest.mark.parametrize("witness", ["a", "b"])
def test_direct_or_indirect_ack_keeps_the_target_alive(witness: str) -> None:
    membership = member(record("a"), record("b"))
    membership.on_disconnected(0.0, "a")
    (request,) = sent(membership, PingRequest)
    assert request[0] == "b"
    assert isinstance(request[1], PingRequest)
    membership.receive(0.1, witness, Ack(seq=request[1].seq, updates=Updates()))
    membership.tick(LOST_TIMEOUT_S)
    assert membership.members["a"].state == "alive"


def test_ping_request_is_relayed_and_the_targets_ack_returned() -> None:
    membership = member(record("target"))
    membership.receive(0.0, "asker", PingRequest(seq=77, target="target", updates=Updates()))
    ((peer, ping),) = sent(membership, Ping)
    assert peer == "target"
    assert isinstance(ping, Ping)
    membership.receive(0.1, "liar", Ack(seq=ping.seq, updates=Updates()))
    assert not sent(membership, Ack)
    membership.receive(0.1, "target", Ack(seq=ping.seq, updates=Updates()))
    ((peer, ack),) = sent(membership, Ack)
    assert peer == "asker"
    assert isinstance(ack, Ack)
    assert ack.seq == 77


def test_ack_to_a_suspect_carries_the_suspect_claim() -> None:
    membership = member(record("a"))
    tell(membership, Claim("a", "suspect", 1, "b"))
    membership.take_outbox()
    membership.receive(0.0, "a", Ping(seq=5, updates=Updates()))
    ((_, ack),) = sent(membership, Ack)
    assert isinstance(ack, Ack)
    assert Claim("a", "suspect", 1, "me") in ack.updates.claims


def test_round_trip_times_are_smoothed_and_only_measured_on_connections() -> None:
    membership = member(record("a"))
    assert measured(membership, 1.0, 0.5) is None
    membership.on_connected("a")
    assert measured(membership, 3.0, 0.010) == pytest.approx(0.010)
    assert measured(membership, 5.0, 0.020) == pytest.approx(0.012)


def measured(membership: Membership, now: float, delay: float) -> float | None:
    membership.take_outbox()
    membership.tick(now)
    ((peer, ping),) = sent(membership, Ping)
    assert isinstance(ping, Ping)
    membership.receive(now + delay, peer, Ack(seq=ping.seq, updates=Updates()))
    return membership.members[peer].rtt


def test_leave_notifies_connected_peers_and_then_sends_no_more() -> None:
    membership = member(record("a"), record("b"), record("c"))
    membership.on_connected("a")
    membership.on_connected("b")
    membership.take_outbox()
    membership.leave(1.0)
    goodbyes = membership.take_outbox()
    assert {peer for peer, _ in goodbyes} == {"a", "b"}
    for _, message in goodbyes:
        assert isinstance(message, GossipDelta)
        assert message.updates.claims == (left("me"),)
    assert membership.members["me"].state == "left"
    assert membership.next_wakeup == float("inf")
    membership.receive(2.0, "a", Ping(seq=1, updates=Updates()))
    tell(membership, left("me"), now=2.0)
    membership.tick(3.0)
    assert not membership.take_outbox()
    assert membership.record.incarnation == 1


def test_new_suspect_is_sent_the_suspect_claim_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pxd.cluster.membership.membership.GOSSIP_EVERY_S", 100.0)
    membership = member(record("a"))
    membership.on_disconnected(0.0, "a")
    membership.take_outbox()
    membership.tick(LOST_TIMEOUT_S)
    told = [
        (peer, m.updates.claims)
        for peer, m in sent(membership, GossipDelta)
        if isinstance(m, GossipDelta)
    ]
    assert ("a", (Claim("a", "suspect", 1, "me"),)) in told


def test_local_freeze_extends_the_suspicion_timeout() -> None:
    membership = member(record("a"))
    tell(membership, Claim("a", "suspect", 1, "b"))
    membership.tick(500.0)
    assert membership.members["a"].state == "suspect"
    membership.receive(500.1, "a", updates(record("a", 2)))
    assert membership.members["a"].state == "alive"


def test_local_freeze_is_detected_even_if_a_message_precedes_the_tick() -> None:
    membership = member(record("a"))
    tell(membership, Claim("a", "suspect", 1, "b"))
    membership.receive(500.0, "b", Ping(seq=1, updates=Updates()))
    membership.tick(500.0)
    assert membership.members["a"].state == "suspect"


def test_a_suspect_that_stays_silent_is_dead_in_the_end() -> None:
    membership = member(record("a"))
    tell(membership, Claim("a", "suspect", 1, "b"))
    while membership.next_wakeup <= 7.0:
        membership.tick(membership.next_wakeup)
    assert membership.members["a"].state == "dead"


def digests_to(membership: Membership, peer: str) -> int:
    return sum(receiver == peer for receiver, _ in sent(membership, Digest))


def test_on_connected_sends_a_digest_if_unsynced_unknown_or_reconnected() -> None:
    membership = member(record("a"), record("b"))
    membership.on_connected("a")
    assert digests_to(membership, "a") == 1
    membership.receive(0.0, "a", GossipDelta(updates=Updates()))
    assert not membership.synced
    membership.receive(0.0, "a", GossipDelta(updates=Updates(), is_reply=True))
    assert membership.synced
    membership.on_connected("b")
    assert digests_to(membership, "b") == 0
    membership.on_connected("stranger")
    assert digests_to(membership, "stranger") == 1
    membership.on_disconnected(0.1, "b")
    membership.on_connected("b")
    assert digests_to(membership, "b") == 1


def test_digest_is_resent_to_an_unknown_peer_until_its_record_arrives() -> None:
    membership = member()
    membership.on_connected("stranger")
    membership.take_outbox()
    membership.tick(1.0)
    assert digests_to(membership, "stranger") == 1
    membership.receive(1.5, "stranger", updates(record("stranger")))
    membership.tick(2.0)
    assert digests_to(membership, "stranger") == 0


def test_full_sync_digest_is_sent_periodically() -> None:
    membership = member(record("a"))
    compared = 0
    while membership.next_wakeup <= 10 * SYNC_EVERY_S:
        now = membership.next_wakeup
        membership.tick(now)
        for peer, message in membership.take_outbox():
            if isinstance(message, Ping):
                membership.receive(now, peer, Ack(seq=message.seq, updates=Updates()))
            compared += isinstance(message, Digest)
    assert 9 <= compared <= 11


def test_dead_nodes_still_get_digests_after_being_dropped() -> None:
    membership = member(record("a"))
    tell(membership, Claim("a", "suspect", 1, "b"))
    tried: list[float] = []
    while membership.next_wakeup <= 200.0:
        now = membership.next_wakeup
        membership.tick(now)
        tried += [now for peer, m in membership.take_outbox() if isinstance(m, Digest)]
    assert "a" not in membership.members
    assert max(tried) > 190


def test_digests_and_deltas_of_a_large_table_are_split_at_max_message() -> None:
    stages = tuple(
        StageReport(
            model="m" * 400, pipeline=f"p{i}", start=0, end=9, state="failed", reason="x" * 900
        )
        for i in range(10)
    )
    names = [f"{i:05}{'x' * 120}" for i in range(500)]
    table = table_of(record("me"))
    for name in names:
        known = record(name, stages=stages)
        table.merge_record(0.0, known, signed(known))
        table.mark_suspect(0.0, name)
    empty = table_of(record("other"))
    parts = build_digests(table)
    wants: list[str] = []
    for part in parts:
        assert len(msgspec.msgpack.encode(part)) <= MAX_MESSAGE
        wants += compare_digest(empty, "me", part).nodes_to_request
    assert sorted(wants) == sorted(["me", *names])
    (digest,) = build_digests(empty)
    difference = compare_digest(table, "other", digest)
    answers = list(build_deltas(difference.records_to_send, difference.claims_to_send, wants))
    assert all(len(msgspec.msgpack.encode(answer)) <= MAX_MESSAGE for answer in answers)
    assert {r.node for answer in answers for r in answer.updates.records} == {"me", *names}
    assert {c.node for answer in answers for c in answer.updates.claims} == set(names)
    assert [node for answer in answers for node in answer.wants] == wants


incarnations = st.tuples(st.sampled_from("abc"), st.integers(1, 3), st.integers(0, 3))


@given(st.lists(incarnations, max_size=12), st.randoms(use_true_random=False))
def test_merge_record_is_order_independent(
    heard: list[tuple[str, int, int]], shuffler: object
) -> None:
    def after(order: list[tuple[str, int, int]]) -> dict[str, tuple[NodeRecord, str, int]]:
        table = table_of(record("me"))
        for node, incarnation, version in order:
            known = record(node, incarnation, version)
            table.merge_record(0.0, known, signed(known))
        return {n: (m.record, m.state, m.incarnation) for n, m in table.members.items()}

    shuffled = list(heard)
    shuffler.shuffle(shuffled)  # type: ignore[attr-defined]
    assert after(heard) == after(shuffled)


@given(
    st.lists(st.tuples(st.sampled_from("abcdefg"), st.integers(1, 3), st.integers(0, 2))),
    st.lists(st.tuples(st.sampled_from("abcdefg"), st.integers(1, 3), st.integers(0, 2))),
)
def test_one_exchange_of_digests_makes_two_views_equal(
    mine: list[tuple[str, int, int]], theirs: list[tuple[str, int, int]]
) -> None:
    one, other = membership_of(record("x")), membership_of(record("y"))
    for membership, heard in ((one, mine), (other, theirs)):
        membership.receive(0.0, "teller", updates(*(record(*incarnation) for incarnation in heard)))
        membership.take_outbox()
    one.join("y")
    for _ in range(4):
        for source, target in ((one, other), (other, one)):
            for peer, message in source.take_outbox():
                if peer == target.id:
                    target.receive(0.0, source.id, message)
    assert {n: m.record for n, m in one.members.items()} == {
        n: m.record for n, m in other.members.items()
    }
    assert one.synced


def test_tick_after_a_local_update_is_not_mistaken_for_a_freeze() -> None:
    """The tick that a change calls for comes as late as the change, and excuses nobody."""
    membership = member(record("a"))
    tell(membership, Claim("a", "suspect", 1, "b"))
    for step in range(1, 25):
        now = step * 0.3
        while membership.next_wakeup <= now - 0.001:
            membership.tick(membership.next_wakeup)
        membership.update(reserved_bytes=step)
        membership.tick(now)
    assert membership.members["a"].state == "dead"
