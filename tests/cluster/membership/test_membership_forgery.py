"""What a member gone bad can say of others, and that none of it counts."""

import hashlib

import msgspec
import pytest

from pxd.bounds import MAX_COUNT
from pxd.cluster.membership.gossip_filter import IgnoredUpdate
from pxd.cluster.membership.member_list import DROP_AFTER_S
from pxd.cluster.membership.membership import Membership
from pxd.cluster.membership.messages import (
    Claim,
    Digest,
    DigestEntry,
    GossipDelta,
    SignedRecord,
    Updates,
)
from pxd.cluster.membership.signing import sign_record
from pxd.cluster.records import NodeRecord
from tests.cluster.single import (
    kinds,
    left,
    member,
    membership_of,
    record,
    run,
    sent,
    tell,
    updates,
)
from tests.support.signers import FakeSigner, signed


class LaterRecord(NodeRecord, frozen=True, kw_only=True):
    """A record of a later version of pxd."""

    invented_later: tuple[str, ...]


def forge(content: NodeRecord, by: str) -> SignedRecord:
    return sign_record(content, FakeSigner(by))


def hear(membership: Membership, *records: SignedRecord, by: str = "bad") -> None:
    membership.receive(1.0, by, GossipDelta(updates=Updates(records=records)))


def test_forged_or_tampered_record_is_ignored_and_reported_once() -> None:
    membership = member(record("a", reserved_bytes=1))
    forgeries = (
        forge(record("a", 1, 1, reserved_bytes=666), by="bad"),
        forge(record("a", 9, 0, reserved_bytes=666), by="bad"),
        msgspec.structs.replace(signed(record("a", reserved_bytes=1)), version=5),
        msgspec.structs.replace(signed(record("a", reserved_bytes=1)), incarnation=5),
        msgspec.structs.replace(
            signed(record("a", 1, 1)),
            content=msgspec.msgpack.encode(record("a", 1, 1, reserved_bytes=666)),
        ),
    )
    for index, forged in enumerate(forgeries):
        hear(membership, forged, by=f"bad{index}")
        hear(membership, forged, by=f"bad{index}")
    assert membership.members["a"].record == record("a", reserved_bytes=1)
    assert kinds(membership) == []
    assert membership.take_ignored() == [
        IgnoredUpdate("forged", f"bad{index}", "a") for index in range(len(forgeries))
    ], "each is found out, and told of once"
    assert not run(membership, 0.5), "nothing of it is passed on"


def test_forged_record_of_an_unknown_node_adds_no_member() -> None:
    membership = member()
    hear(membership, forge(record("ghost"), by="bad"))
    assert set(membership.members) == {"me"}
    assert membership.take_ignored() == [IgnoredUpdate("forged", "bad", "ghost")]


def test_signed_record_containing_another_nodes_id_is_ignored() -> None:
    """`bad` signs a record of `a` in its own name."""
    membership = member(record("a", reserved_bytes=1))
    content = msgspec.msgpack.encode(record("a", 7, reserved_bytes=666))
    own = signed(record("bad", 7))
    relabelled = sign_record(record("bad", 7), Relabelling("bad", content))
    hear(membership, msgspec.structs.replace(relabelled, content=content), own)
    assert membership.members["a"].record.reserved_bytes == 1
    assert membership.members["bad"].record == record("bad", 7)


class Relabelling(FakeSigner):
    """Signs the statement for other content than it was asked for."""

    def __init__(self, node: str, content: bytes) -> None:
        super().__init__(node)
        self._content = content

    def sign(self, statement: bytes) -> bytes:
        return super().sign(statement[:-32] + hashlib.sha256(self._content).digest())


def test_replayed_old_record_is_ignored() -> None:
    membership = member(record("a", 2, 5, reserved_bytes=1))
    hear(
        membership,
        signed(record("a", 2, 4, reserved_bytes=2)),
        signed(record("a", 1, 9, reserved_bytes=3)),
    )
    assert membership.members["a"].record == record("a", 2, 5, reserved_bytes=1)
    tell(membership, left("a", 2))
    hear(membership, signed(record("a", 2, 5, reserved_bytes=1)), signed(record("a", 2, 6)))
    assert membership.members["a"].state == "left"


def test_validly_signed_but_undecodable_record_is_refused() -> None:
    membership = member()
    content = b"\x93nonsense"
    nonsense = sign_record(record("bad"), Relabelling("bad", content))
    hear(membership, msgspec.structs.replace(nonsense, content=content))
    assert set(membership.members) == {"me"}
    assert membership.take_ignored() == [IgnoredUpdate("forged", "bad", "bad")]


def test_record_with_unknown_fields_is_forwarded_unchanged() -> None:
    membership = member(record("b"))
    envelope = signed(
        LaterRecord(id="a", name="a", incarnation=1, reserved_bytes=7, invented_later=("x", "y"))
    )
    hear(membership, envelope, by="a")
    assert membership.members["a"].record.reserved_bytes == 7
    passed_on = [
        told
        for _, _, message in run(membership, 2.0)
        if isinstance(message, GossipDelta)
        for told in message.updates.records
        if told.node == "a"
    ]
    assert passed_on == [envelope]
    membership.receive(2.0, "b", Digest(after=None, until=None, entries=()))
    answers = [
        m for peer, m in membership.take_outbox() if peer == "b" and isinstance(m, GossipDelta)
    ]
    assert envelope in [told for answer in answers for told in answer.updates.records]


@pytest.mark.parametrize(
    "claim",
    [
        Claim("a", "left", 1, "a"),
        Claim("a", "left", 1, "a", b"x" * 64),
        Claim("a", "left", 1, "a", left("bad").proof),
        Claim("a", "left", 2, "a", left("a", 1).proof),
        Claim("a", "left", 1, "a", signed(record("a")).signature),
    ],
    ids=["unsigned", "nonsense", "somebody else's", "of another incarnation", "of something else"],
)
def test_left_claim_without_a_valid_proof_is_ignored(claim: Claim) -> None:
    membership = member(record("a"))
    tell(membership, claim, by="bad")
    entry = DigestEntry("a", (1, 0), "left", claim.incarnation, claim.proof)
    membership.receive(1.0, "bad", Digest(after=None, until=None, entries=(entry,)))
    assert membership.members["a"].state == "alive"
    assert not [
        told
        for _, _, message in run(membership, 2.0)
        if isinstance(message, GossipDelta)
        for told in message.updates.claims
        if told.state == "left"
    ]


def test_left_claim_is_forwarded_with_its_proof() -> None:
    membership = member(record("a"), record("b"))
    tell(membership, left("a"))
    gossip = [
        told
        for _, peer, message in run(membership, 2.0)
        if isinstance(message, GossipDelta) and peer == "b"
        for told in message.updates.claims
        if told.state == "left"
    ]
    assert gossip == [left("a")]
    entry = DigestEntry("a", (1, 0), "alive", 1)
    membership.receive(2.0, "b", Digest(after=None, until=None, entries=(entry,)))
    answers = [m for _, m in sent(membership, GossipDelta) if isinstance(m, GossipDelta)]
    assert left("a", by="me") in [told for answer in answers for told in answer.updates.claims]
    membership.join("b")
    ((_, digest),) = sent(membership, Digest)
    other = member(record("a"), record("b"), node="b")
    other.receive(2.0, "me", digest)
    assert other.members["a"].state == "left"


def test_claims_about_a_future_incarnation_are_ignored() -> None:
    membership = member(record("a", 3))
    for incarnation in (4, MAX_COUNT):
        tell(membership, Claim("a", "suspect", incarnation, "bad"), by="bad")
        tell(membership, Claim("a", "dead", incarnation, "bad"), by="bad")
    assert membership.members["a"].state == "alive"
    assert kinds(membership) == []


@pytest.mark.parametrize("state", ["suspect", "dead", "left"])
@pytest.mark.parametrize("incarnation", [2, MAX_COUNT])
def test_unproven_claims_about_a_future_own_incarnation_are_not_refuted(
    state: str, incarnation: int
) -> None:
    membership = member(record("a"))
    tell(membership, Claim("me", state, incarnation, "bad"), by="bad")  # type: ignore[arg-type]
    tell(membership, Claim("me", state, incarnation, "bad", b"x" * 104), by="bad")  # type: ignore[arg-type]
    hear(membership, forge(record("me", incarnation), by="bad"))
    entry = DigestEntry("me", (incarnation, 7), "dead", incarnation)
    membership.receive(0.1, "bad", Digest(after=None, until=None, entries=(entry,)))
    run(membership, 3.0)
    assert membership.record == record("me")
    tell(membership, Claim("me", "suspect", 1, "a"), now=3.0)
    assert membership.record.incarnation == 2, "suspicion of this incarnation is another matter"


def test_incarnation_and_version_saturate_at_max_count() -> None:
    membership = membership_of(record("me", MAX_COUNT))
    tell(membership, Claim("me", "suspect", MAX_COUNT, "a"))
    assert membership.record.order == (MAX_COUNT, 1)
    last = membership_of(record("me", MAX_COUNT, MAX_COUNT))
    tell(last, Claim("me", "suspect", MAX_COUNT, "a"))
    last.update(reserved_bytes=7)
    assert last.record.order == (MAX_COUNT, MAX_COUNT)
    assert run(last, 5.0) == [], "there is nobody to talk to, and nothing to be done"


def test_dropped_node_with_a_reset_incarnation_can_rejoin() -> None:
    """All that others keep of it is that it died, and the proof that it lived that long."""
    others = member(record("a", 10, 3))
    tell(others, Claim("a", "suspect", 10, "b"))
    run(others, DROP_AFTER_S + 10)
    assert "a" not in others.members
    returned = membership_of(record("a", 2))
    returned.join("me")
    talk(returned, others, now=80.0)
    assert returned.record.incarnation == 11
    returned.join("me")
    talk(returned, others, now=81.0)
    assert others.members["a"].state == "alive"


def talk(one: Membership, other: Membership, now: float) -> None:
    for _ in range(4):
        for source, target in ((one, other), (other, one)):
            for peer, message in source.take_outbox():
                if peer == target.id:
                    target.receive(now, source.id, message)


def test_refutations_of_false_suspicion_are_limited_to_one_per_second() -> None:
    membership = member(record("a"))
    for step in range(1000):
        now = step / 100
        tell(membership, Claim("me", "suspect", membership.record.incarnation, "bad"), now=now)
        while membership.next_wakeup <= now:
            membership.tick(membership.next_wakeup)
    assert 10 <= membership.record.incarnation <= 14
    run(membership, 12.0)
    before = membership.record.incarnation
    run(membership, 20.0)
    assert membership.record.incarnation == before


def test_validly_signed_record_is_accepted_from_any_peer() -> None:
    membership = member(record("a"))
    membership.receive(1.0, "bad", updates(record("a", 1, 1, reserved_bytes=4)))
    assert membership.members["a"].record.reserved_bytes == 4
