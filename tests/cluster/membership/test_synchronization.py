"""Synchronisation that says little where nothing differs, and rumours that are worth none."""

import msgspec
import pytest

from pxd.cluster.membership.anti_entropy import Difference, build_digests, compare_digest
from pxd.cluster.membership.dissemination import SMALL_CLUSTER_SIZE
from pxd.cluster.membership.member_list import DROP_AFTER_S, MemberTable
from pxd.cluster.membership.membership import GOSSIP_FANOUT, Membership
from pxd.cluster.membership.messages import Claim, Digest, GossipDelta, Updates
from pxd.cluster.plans import Epoch
from tests.cluster.single import (
    member,
    membership_of,
    record,
    run_answered,
    sent,
    table_of,
    tell,
    updates,
)
from tests.support.signers import signed

CROWD = [record(f"n{i:03}") for i in range(100)]


def filled(own: str, skip: str = "") -> MemberTable:
    table = table_of(record(own))
    for other in CROWD:
        if other.id not in (own, skip):
            table.merge_record(0.0, other, signed(other))
    return table


def difference(here: MemberTable, there: MemberTable) -> Difference:
    """What `here` has to say and to ask after a digest from `there`."""
    [digest] = build_digests(there)
    return compare_digest(here, there.local_id, digest)


def exchange(one: Membership, other: Membership) -> None:
    """Let each hear what the other one says until both are silent."""
    for _ in range(9):
        for here, there in ((other, one), (one, other)):
            for peer, message in here.take_outbox():
                if peer == there.id:
                    there.receive(16.0, here.id, message)


def test_compare_digest_finds_no_difference_between_equal_tables() -> None:
    assert difference(filled("n000"), filled("n001")) == Difference()


def test_a_digest_costs_few_bytes_per_node() -> None:
    [digest] = build_digests(filled("n000"))
    assert len(msgspec.msgpack.encode(digest)) < 20 * len(CROWD)


@pytest.mark.parametrize("node", ["n000", "n031", "n032", "n077", "n099"])
def test_compare_digest_sends_or_requests_only_the_newer_record(node: str) -> None:
    mine, yours = filled("n050"), filled("n051")
    newer = record(node, version=5)
    mine.merge_record(1.0, newer, signed(newer))
    assert difference(mine, yours) == Difference(records_to_send=[signed(newer)])
    assert difference(yours, mine) == Difference(nodes_to_request=[node])


def test_compare_digest_sends_or_requests_a_missing_node() -> None:
    mine, yours = filled("n050"), filled("n051", skip="n070")
    assert difference(mine, yours) == Difference(records_to_send=[mine.signed_records["n070"]])
    assert difference(yours, mine) == Difference(nodes_to_request=["n070"])


def test_compare_digest_sends_a_dead_claim_only_if_the_peer_lacks_it() -> None:
    mine, yours = filled("n050"), filled("n051")
    mine.mark_gone(1.0, "n010", "dead", 1)
    death = Claim("n010", "dead", 1, "n050")
    assert difference(mine, yours) == Difference(claims_to_send=[death])
    assert difference(yours, mine) == Difference(received_claims=[death])
    yours.mark_gone(2.0, "n010", "dead", 1)
    assert difference(mine, yours) == Difference(received_claims=[Claim("n010", "dead", 1, "n051")])
    # One side forgets sooner than the other.
    mine.drop_expired(1.0 + DROP_AFTER_S)
    assert "n010" not in mine.members
    assert difference(mine, yours) == difference(yours, mine) == Difference()


@pytest.mark.parametrize("bounds", [("n020", "n010"), ("n010", "n010"), ("x", None)])
def test_compare_digest_finds_no_difference_for_an_empty_id_range(
    bounds: tuple[str, str | None],
) -> None:
    after, until = bounds
    made_up = Digest(after=after, until=until, entries=())
    assert compare_digest(filled("n050"), "n051", made_up) == Difference()


def test_digest_exchange_syncs_newer_records_and_claims() -> None:
    one, other = (member(*CROWD, node=node) for node in ("me", "you"))
    for here, there in ((one, other), (other, one)):
        here.receive(
            0.0, "teller", GossipDelta(updates=Updates((there._table.signed_records[there.id],)))
        )
    changed, lost = record("n003", version=9), record("n090")
    one.receive(0.0, "teller", updates(changed))
    one.take_outbox()
    tell(other, Claim(lost.id, "suspect", 1, "teller"))
    run_answered(other, 15.0)
    assert other.members[lost.id].state == "dead"
    other.take_outbox()
    one.join(other.id)
    exchange(one, other)
    assert one.synced
    assert other.members["n003"].record == changed
    assert one.members[lost.id].state == "suspect"


def test_sync_delivers_a_suspect_claim_with_the_newer_record_it_needs() -> None:
    one, other = member(record("a", 3)), member(record("a", 4), node="you")
    claim = Claim("a", "suspect", 4, "b")
    tell(one, claim)
    assert one.members["a"].state == "alive", "anybody can say so"
    tell(other, claim)
    other.join(one.id)
    exchange(one, other)
    assert one.members["a"].record == record("a", 4)
    assert one.members["a"].state == "suspect"


@pytest.mark.parametrize(("crowd", "told"), [(20, True), (100, False)])
def test_followers_gossip_term_and_plan_changes_only_in_small_clusters(
    crowd: int, told: bool
) -> None:
    membership = member(*CROWD[:crowd])
    run_answered(membership, 5.0)
    membership.update(term=3)
    membership.update(plan=Epoch(3, "n000", 1))
    assert tells_of(membership, 8.0) == told
    # What matters brings the echo along.
    membership.update(reserved_bytes=7)
    assert tells_of(membership, 30.0)
    assert membership.record.plan == Epoch(3, "n000", 1)


def test_leader_gossips_its_own_plan_epoch_even_in_a_large_cluster() -> None:
    membership = member(*CROWD)
    run_answered(membership, 5.0)
    membership.update(plan=Epoch(3, "me", 1))
    assert tells_of(membership, 8.0)


def test_sync_reply_is_regossiped_only_for_new_incarnations() -> None:
    membership = member(*CROWD)
    membership.synced = True
    run_answered(membership, 5.0)
    newer = signed(record("n003", version=4))
    membership.receive(5.0, "n001", GossipDelta(updates=Updates((newer,)), is_reply=True))
    assert not tells_of(membership, 7.0, "n003")
    reborn = signed(record("n003", incarnation=2))
    membership.receive(7.0, "n001", GossipDelta(updates=Updates((reborn,)), is_reply=True))
    assert tells_of(membership, 9.0, "n003")


def test_newcomer_to_a_large_cluster_does_not_regossip_all_records() -> None:
    newcomer = membership_of(record("new"))
    newcomer.on_connected("n000")
    everybody = tuple(signed(each) for each in CROWD)
    newcomer.receive(0.1, "n000", GossipDelta(updates=Updates(everybody), is_reply=True))
    assert len(newcomer.members) == 1 + len(CROWD)
    told = {
        signed_record.node
        for _, _, message in run_answered(newcomer, 5.0)
        if isinstance(message, GossipDelta)
        for signed_record in message.updates.records
    }
    assert len(told) <= SMALL_CLUSTER_SIZE + 1


def test_newcomer_sends_digests_to_only_gossip_fanout_peers() -> None:
    newcomer = membership_of(record("new"))
    for other in CROWD:
        newcomer.on_connected(other.id)
    assert len({peer for peer, _ in sent(newcomer, Digest)}) == GOSSIP_FANOUT


def tells_of(membership: Membership, until: float, node: str = "me") -> bool:
    return any(
        node in {signed_record.node for signed_record in message.updates.records}
        for _, _, message in run_answered(membership, until)
        if isinstance(message, GossipDelta)
    )
