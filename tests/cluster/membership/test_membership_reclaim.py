"""A machine that returns under a new identity takes the place of its dead one."""

import pytest

from pxd.cluster.membership.member_list import DROP_AFTER_S
from pxd.cluster.membership.membership import Membership
from pxd.cluster.membership.messages import Claim
from pxd.cluster.records import NodeRecord
from tests.cluster.single import kinds, left, member, membership_of, record, run, tell, updates


def at(node: str, *places: str, incarnation: int = 1) -> NodeRecord:
    addresses = tuple(f"/ip4/{place.replace(':', '/tcp/')}/p2p/{node}" for place in places)
    return record(node, incarnation, addresses=addresses)


def kill(membership: Membership, node: str) -> None:
    incarnation = membership.members[node].record.incarnation
    tell(membership, Claim(node, "suspect", incarnation, "b"))
    while membership.members.get(node) and membership.members[node].is_live:
        membership.tick(membership.next_wakeup)


@pytest.mark.parametrize("place", ["192.0.2.7:8471", "127.0.0.1:8471"])
def test_dead_node_is_dropped_when_a_new_node_has_its_address(place: str) -> None:
    membership = member(at("old", "198.51.100.1:1", place))
    kill(membership, "old")
    membership.take_events()
    membership.receive(5.0, "teller", updates(at("new", place, "203.0.113.1:2")))
    assert set(membership.members) == {"me", "new"}
    assert kinds(membership) == [("joined", "new"), ("dropped", "old")]
    membership.receive(6.0, "teller", updates(at("old", place)))
    assert "old" not in membership.members, "there is a tombstone"
    membership.receive(6.0, "old", updates(at("old", place, incarnation=2)))
    assert membership.members["old"].state == "alive", "a later incarnation is still welcome"


def test_node_sharing_a_live_nodes_address_is_dropped_once_it_dies() -> None:
    membership = member(at("old", "192.0.2.7:8471"), at("new", "192.0.2.7:8471"))
    assert membership.members["old"].state == "alive", "nobody alive is touched"
    tell(membership, Claim("old", "suspect", 1, "b"))
    membership.receive(0.1, "new", updates(at("new", "192.0.2.7:8471", incarnation=2)))
    assert membership.members["old"].state == "suspect", "nor a suspect"
    membership.take_events()
    kill(membership, "old")
    assert set(membership.members) == {"me", "new"}
    assert [event for event in kinds(membership) if event[1] == "old"] == [
        ("died", "old"),
        ("dropped", "old"),
    ]


def test_dead_node_at_the_local_nodes_address_is_dropped() -> None:
    membership = membership_of(at("me", "192.0.2.7:8471"))
    membership.receive(0.0, "teller", updates(at("old", "192.0.2.7:8471")))
    kill(membership, "old")
    assert set(membership.members) == {"me"}


def test_dead_node_is_dropped_when_a_member_later_gains_its_address() -> None:
    membership = member(at("old", "192.0.2.7:8471"), record("new"))
    kill(membership, "old")
    assert "old" in membership.members
    membership.receive(5.0, "new", updates(at("new", "192.0.2.7:8471", incarnation=2)))
    assert "old" not in membership.members


@pytest.mark.parametrize(
    "addresses",
    [
        ("/ip4/192.0.2.7/tcp/8472/p2p/new",),
        ("/ip4/192.0.2.8/tcp/8471/p2p/new",),
        ("/ip4/192.0.2.7/tcp/8471/p2p/relay/p2p-circuit/p2p/new",),
        ("/ip4/192.0.2.7/tcp/8471/p2p/old",),
        ("/ip4/192.0.2.7/tcp/8471", "nonsense", "/"),
        (),
    ],
    ids=["port", "host", "relayed", "somebody else's", "nonsense", "none"],
)
def test_different_relayed_or_invalid_address_does_not_drop_a_dead_node(
    addresses: tuple[str, ...],
) -> None:
    membership = member(at("old", "192.0.2.7:8471"))
    kill(membership, "old")
    membership.receive(5.0, "teller", updates(record("new", addresses=addresses)))
    assert membership.members["old"].state == "dead"


def test_node_that_left_is_not_dropped_when_its_address_is_reused() -> None:
    membership = member(at("old", "192.0.2.7:8471"))
    tell(membership, left("old"))
    membership.receive(5.0, "teller", updates(at("new", "192.0.2.7:8471")))
    assert membership.members["old"].state == "left"


def test_departed_node_does_not_replace_a_dead_one_at_its_address() -> None:
    membership = member(at("one", "192.0.2.7:8471"), at("two", "192.0.2.7:8471"))
    tell(membership, left("two"))
    kill(membership, "one")
    assert membership.members["one"].state == "dead"
    run(membership, 2 * DROP_AFTER_S)
    assert set(membership.members) == {"me"}


def test_one_live_node_replaces_all_the_dead_at_its_address() -> None:
    crowd = [f"n{index:03}" for index in range(100)]
    membership = member(*(at(node, "192.0.2.7:8471") for node in crowd), record("other"))
    for node in crowd:
        tell(membership, Claim(node, "suspect", 1, "b"))
    run(membership, 10.0)
    assert len(membership.members) == 3, "the last one there has not been replaced yet"
    membership.receive(10.0, "teller", updates(at("new", "192.0.2.7:8471")))
    assert set(membership.members) == {"me", "other", "new"}
