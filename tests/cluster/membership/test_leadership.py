import math
import random

import pytest

from pxd.bounds import MAX_COUNT
from pxd.cluster.membership.leadership import (
    INSTABILITY_WINDOW_S,
    ISOLATED_TIMEOUT_S,
    LEADER_TIMEOUT_S,
    UNSTABLE_TIMEOUT_S,
    LeaderChanged,
    Leadership,
    LeadershipEvent,
    LeftOffice,
    TookOffice,
)
from pxd.cluster.membership.member_list import Member
from pxd.cluster.membership.messages import MemberState
from pxd.cluster.plans import Epoch
from pxd.cluster.records import Device, NodeRecord


class View:
    """A membership view that a test can change at will."""

    def __init__(self) -> None:
        self.members: dict[str, Member] = {}
        self.put("me")

    def put(
        self,
        node: str,
        state: MemberState = "alive",
        *,
        vanished: bool = False,
        **fields: object,
    ) -> None:
        record = NodeRecord(id=node, name=node, **fields)  # type: ignore[arg-type]
        self.members[node] = Member(record, state, 0.0, 0, vanished=vanished)


def leadership(term: int = 0, *, expects_peers: bool = False) -> Leadership:
    machine = Leadership("me", term=term, expects_peers=expects_peers)
    machine.start(0.0)
    return machine


def drive(
    machine: Leadership, view: View, until: float, *, synced: bool = True, since: float = 0.0
) -> list[tuple[float, LeadershipEvent]]:
    """Observe at `since` and then whenever the machine asks for it."""
    events = [(since, event) for event in machine.observe(since, view.members, synced=synced)]
    while machine.next_wakeup <= until:
        now = machine.next_wakeup
        events += [(now, event) for event in machine.observe(now, view.members, synced=synced)]
    return events


def test_a_fresh_node_leads_itself_almost_at_once() -> None:
    machine = leadership()
    events = drive(machine, View(), 10.0, synced=False)
    assert events == [(0.3, LeaderChanged("me", 0)), (0.3, TookOffice("me", 1))]
    assert (machine.seniority, machine.leader_term, machine.in_office) == (1, 1, True)
    assert machine.next_wakeup == math.inf


def test_node_with_expects_peers_delays_electing_itself() -> None:
    machine = leadership(expects_peers=True)
    assert drive(machine, View(), 5.9, synced=False) == []
    assert (6.0, TookOffice("me", 1)) in drive(machine, View(), 10.0, synced=False, since=5.9)


def test_a_newcomer_takes_the_last_seniority_and_does_not_lead() -> None:
    machine, view = leadership(expects_peers=True), View()
    view.put("a", seniority=1, leader_term=4, term=4)
    view.put("b", seniority=7)
    events = drive(machine, view, 10.0)
    assert events == [(0.0, LeaderChanged("a", 4))]
    assert (machine.seniority, machine.term, machine.in_office) == (8, 4, False)


@pytest.mark.parametrize(
    ("rivals", "leader"),
    [
        ({"a": {"seniority": 2}, "b": {"seniority": 3}}, "a"),
        ({"b": {"seniority": 2}, "a": {"seniority": 2}}, "a"),
        ({"a": {"seniority": 2}, "b": {"seniority": 9, "priority": 1}}, "b"),
        ({"a": {"seniority": 2}, "b": {"seniority": 9, "devices": (Device(),)}}, "b"),
        (
            {"a": {"seniority": 2, "priority": 1}, "b": {"seniority": 9, "devices": (Device(),)}},
            "a",
        ),
        ({"a": {"seniority": 0}, "b": {"seniority": 9}}, "b"),
        ({"a": {"seniority": 1, "state": "dead"}, "b": {"seniority": 9}}, "b"),
        ({"a": {"seniority": 1, "state": "suspect"}, "b": {"seniority": 9}}, "a"),
        ({"a": {"seniority": 1, "state": "left"}}, None),
    ],
)
def test_leader_is_chosen_by_priority_devices_seniority_then_id(
    rivals: dict[str, dict[str, object]], leader: str | None
) -> None:
    machine, view = leadership(expects_peers=True), View()
    for node, fields in rivals.items():
        view.put(node, **fields)  # type: ignore[arg-type]
    machine.observe(0.0, view.members, synced=True)
    assert machine.leader == leader


def successor(view: View) -> Leadership:
    """`me`, settled as the second in line behind `a`, who leads term 4."""
    view.put("a", seniority=1, leader_term=4, term=4)
    view.put("b", seniority=3)
    machine = leadership()
    machine.seniority = 2
    machine.observe(0.0, view.members, synced=True)
    return machine


def test_successor_takes_office_at_once_if_the_leader_vanished() -> None:
    view = View()
    machine = successor(view)
    view.put("a", "dead", vanished=True, seniority=1, leader_term=4, term=4)
    events = drive(machine, view, 30.0, since=10.0)
    assert events == [(10.0, LeaderChanged("me", 4)), (10.0, TookOffice("me", 5))]


def test_successor_takes_office_at_once_if_the_leader_left() -> None:
    view = View()
    machine = successor(view)
    view.put("a", "left", seniority=1, leader_term=4, term=4)
    events = drive(machine, view, 30.0, since=10.0)
    assert events == [(10.0, LeaderChanged("me", 4)), (10.0, TookOffice("me", 5))]


def test_leader_that_recovers_in_time_is_not_replaced() -> None:
    view = View()
    machine = successor(view)
    view.put("a", "dead", seniority=1, leader_term=4, term=4)
    back = 10.9 + LEADER_TIMEOUT_S
    drive(machine, view, back, since=10.0)
    view.put("a", "alive", seniority=1, leader_term=4, term=4)
    assert drive(machine, view, 30.0, since=back) == [(back, LeaderChanged("a", 4))]


def test_replaced_leader_does_not_reclaim_office_from_its_successor() -> None:
    machine, view = leadership(), View()
    drive(machine, view, 2.0)
    view.put("z", seniority=5, leader_term=3, term=3)
    events = drive(machine, view, 30.0, since=3.0)
    assert events == [(3.0, LeaderChanged("z", 3)), (3.0, LeftOffice("z", 3))]
    view.put("z", "dead", seniority=5, leader_term=3, term=3)
    events = drive(machine, view, 60.0, since=40.0)
    assert [event for _, event in events] == [LeaderChanged("me", 3), TookOffice("me", 4)]


def test_higher_priority_node_preempts_the_leader() -> None:
    machine, view = leadership(), View()
    drive(machine, view, 2.0)
    view.put("z", seniority=5, priority=1)
    assert drive(machine, view, 30.0, since=3.0)[0] == (3.0, LeaderChanged("z", 1))


def test_lower_ranked_leader_steps_down_after_a_partition_heals() -> None:
    machine, view = leadership(), View()
    drive(machine, view, 1.0)
    assert machine.in_office
    view.put("a", seniority=1, leader_term=1, term=1)
    events = drive(machine, view, 30.0, since=2.0)
    assert events == [(2.0, LeaderChanged("a", 1)), (2.0, LeftOffice("a", 1))]


@pytest.mark.parametrize(
    "rival",
    [
        {"leader_term": 1, "term": 1},
        {"term": 5},
        {"plan": Epoch(1, "z", 8)},
        {"plan": Epoch(9, "me", 8)},
    ],
    ids=["same term", "heard of a term", "plan of same term", "plan of past incarnation"],
)
def test_leader_takes_a_higher_term_on_seeing_a_rival_term(rival: dict[str, object]) -> None:
    machine, view = leadership(), View()
    drive(machine, view, 2.0)
    view.put("z", seniority=5, **rival)  # type: ignore[arg-type]
    events = drive(machine, view, 30.0, since=3.0)
    highest = max(1, *(plan_term(value) for value in rival.values()))
    assert events == [(4.0, TookOffice("me", highest + 1))]


def plan_term(value: object) -> int:
    assert isinstance(value, int | Epoch)
    return value.term if isinstance(value, Epoch) else value


def test_competing_leader_raises_its_term_at_most_once_per_second() -> None:
    """Should two nodes hold themselves for the leader for long, each bids once per second."""
    machine, view = leadership(), View()
    drive(machine, view, 2.0)
    taken = 0
    for step in range(100):
        view.put("z", seniority=5, leader_term=machine.leader_term, term=machine.term)
        events = machine.observe(3.0 + step * 0.1, view.members, synced=True)
        taken += sum(isinstance(event, TookOffice) for event in events)
    assert taken == 9


def test_a_persisted_term_is_never_reused() -> None:
    machine = leadership(term=41)
    assert (0.3, TookOffice("me", 42)) in drive(machine, View(), 1.0, synced=False)


def test_leader_steps_down_once_its_state_is_left() -> None:
    machine, view = leadership(), View()
    drive(machine, view, 1.0)
    view.put("me", "left", seniority=1, leader_term=1, term=1)
    assert machine.observe(2.0, view.members, synced=True) == [
        LeaderChanged(None, 1),
        LeftOffice(None, 1),
    ]


def test_successor_takes_office_at_once_if_the_leader_is_leaving() -> None:
    view = View()
    machine = successor(view)
    view.put("a", seniority=1, leader_term=4, term=4, departure="stop")
    events = drive(machine, view, 30.0, since=10.0)
    assert events == [(10.0, LeaderChanged("me", 4)), (10.0, TookOffice("me", 5))]


def test_leader_steps_down_when_it_sets_leaving() -> None:
    machine, view = leadership(), View()
    view.put("b", seniority=2)
    drive(machine, view, 2.0)
    machine.seniority = 1
    drive(machine, view, 5.0, since=2.0)
    assert machine.in_office
    view.put(
        "me", seniority=1, leader_term=machine.leader_term, term=machine.term, departure="stop"
    )
    events = drive(machine, view, 30.0, since=5.0)
    assert events == [
        (5.0, LeaderChanged("b", machine.term)),
        (5.0, LeftOffice("b", machine.term)),
    ]


def test_when_all_are_leaving_nobody_leads() -> None:
    machine, view = leadership(), View()
    drive(machine, view, 1.0)
    view.put("a", seniority=2, departure="stop")
    view.put("me", seniority=1, departure="stop")
    assert machine.observe(2.0, view.members, synced=True)[0] == LeaderChanged(None, 1)


@pytest.mark.parametrize("raised", ["me", "b"])
def test_a_change_of_priority_changes_the_leader_once(raised: str) -> None:
    view = View()
    machine = successor(view)
    view.put(raised, seniority=2 if raised == "me" else 3, priority=1)
    events = drive(machine, view, 30.0, since=10.0)
    assert events[0] == (10.0, LeaderChanged(raised, 4))
    assert events[1:] == ([(11.0, TookOffice("me", 5))] if raised == "me" else [])
    # The one before steps down when it sees the same.
    view.put("a", seniority=1, leader_term=0, term=machine.term)
    assert drive(machine, view, 60.0, since=31.0) == []


def test_restarted_leader_can_be_reelected_with_a_new_term() -> None:
    view = View()
    machine = successor(view)
    machine.seniority = 3
    view.put("b", seniority=2)
    view.put("a", incarnation=2, seniority=0, term=4)
    assert drive(machine, view, 30.0, since=10.0) == [(10.0, LeaderChanged("b", 4))]
    view.put("b", "dead", seniority=2)
    view.put("a", incarnation=2, seniority=1, term=4)
    assert drive(machine, view, 60.0, since=31.0) == [(31.0, LeaderChanged("a", 4))]
    view.put("a", incarnation=2, seniority=1, leader_term=5, term=5)
    drive(machine, view, 61.0, since=60.0)
    assert (machine.leader, machine.term, machine.in_office) == ("a", 5, False)


@pytest.mark.parametrize(
    "absurd", [{"term": MAX_COUNT}, {"leader_term": MAX_COUNT}, {"plan": Epoch(MAX_COUNT, "z", 1)}]
)
def test_terms_above_max_term_are_ignored(absurd: dict[str, object]) -> None:
    machine, view, max_term = leadership(), View(), 1 << 40
    drive(machine, view, 2.0)
    view.put("z", seniority=5, **absurd)  # type: ignore[arg-type]
    for now in range(3, 100):
        assert machine.observe(float(now), view.members, synced=True, max_term=max_term) == []
    assert machine.leader_term == machine.term == 1
    view.put("y", seniority=6, term=max_term)
    machine.observe(100.0, view.members, synced=True, max_term=max_term)
    machine.observe(102.0, view.members, synced=True, max_term=max_term)
    assert machine.leader_term == machine.term == max_term + 1


def test_forged_plan_epoch_makes_the_leader_take_a_new_term() -> None:
    machine, view = leadership(), View()
    drive(machine, view, 2.0)
    view.put("me", plan=Epoch(machine.leader_term, "me", 3), seniority=1)
    drive(machine, view, 4.0, since=3.0)
    assert machine.leader_term == 1
    view.put("z", seniority=5, plan=Epoch(1, "me", MAX_COUNT))
    drive(machine, view, 7.0, since=5.0)
    assert machine.leader_term == machine.term == 2


def test_term_and_seniority_saturate_at_max_count() -> None:
    machine, view = leadership(MAX_COUNT), View()
    view.put("z", seniority=MAX_COUNT)
    drive(machine, view, 10.0)
    assert (machine.term, machine.seniority) == (MAX_COUNT, MAX_COUNT)
    assert machine.leader == "me"


def test_election_is_independent_of_member_order() -> None:
    dice = random.Random(4)
    for _ in range(60):
        view = View()
        one, other = leadership(), leadership()
        for step in range(40):
            node = dice.choice(["a", "b", "c", "d"])
            if node in view.members and dice.random() < 0.2:
                del view.members[node]
            else:
                view.put(
                    node,
                    dice.choice(["alive", "suspect", "dead", "left"]),
                    priority=dice.choice([0, 0, 1]),
                    seniority=dice.choice([0, 1, 2, 3]),
                    leader_term=dice.choice([0, 0, 1, 2, 1 << 22]),
                    departure="stop" if dice.random() < 0.1 else None,
                )
            now = 0.5 * step
            events = one.observe(now, view.members, synced=True)
            shuffled = dict(dice.sample(list(view.members.items()), len(view.members)))
            assert other.observe(now, shuffled, synced=True) == events
            assert (one.leader, one.term, one.leader_term) == (
                other.leader,
                other.term,
                other.leader_term,
            )
            assert one.next_wakeup == other.next_wakeup


def three_leaders() -> tuple[Leadership, View]:
    """ "a" leads, and "b" and "c" would come before this node."""
    machine, view = leadership(), View()
    view.put("me", seniority=4)
    for seniority, node in enumerate("abc", 1):
        view.put(node, seniority=seniority, leader_term=1 if node == "a" else 0, term=1)
    machine.seniority = 4
    drive(machine, view, 1.0)
    assert machine.leader == "a"
    return machine, view


def test_leader_timeout_is_longer_after_a_recent_leader_change() -> None:
    machine, view = three_leaders()
    view.put("a", "dead", seniority=1, leader_term=1)
    events = drive(machine, view, 16.0, since=10.0)
    assert [(when, event.leader) for when, event in events] == [(10.0 + LEADER_TIMEOUT_S, "b")]
    view.put("b", "dead", seniority=2, leader_term=2, term=2)
    assert drive(machine, view, 24.9, since=20.0) == []
    # It is back before anybody has followed it.
    view.put("b", seniority=2, leader_term=2, term=2)
    drive(machine, view, 30.0, since=25.0)
    assert machine.leader == "b"
    # The next silence counts from its own beginning.
    view.put("b", "dead", seniority=2, leader_term=2, term=2)
    events = drive(machine, view, 60.0, since=31.0)
    assert [(when, event.leader) for when, event in events] == [(31.0 + UNSTABLE_TIMEOUT_S, "c")]


def test_a_silent_leader_is_waited_for_longer_when_others_are_silent_too() -> None:
    machine, view = three_leaders()
    view.put("c", "suspect", seniority=3)
    view.put("a", "dead", seniority=1, leader_term=1)
    events = drive(machine, view, 60.0, since=10.0)
    assert [(when, event.leader) for when, event in events] == [(10.0 + UNSTABLE_TIMEOUT_S, "b")]


def test_isolated_timeout_applies_if_all_peers_are_silent() -> None:
    machine, view = three_leaders()
    view.put("b", "suspect", seniority=2)
    view.put("c", "suspect", seniority=3)
    view.put("a", "dead", seniority=1, leader_term=1)
    assert drive(machine, view, 15.0, since=10.0) == []
    # One of them is heard again, which does not make the leader's silence any less doubtful.
    view.put("c", seniority=3)
    events = drive(machine, view, 60.0, since=15.0)
    assert [(when, event.leader) for when, event in events] == [(10.0 + ISOLATED_TIMEOUT_S, "b")]


def test_two_node_cluster_uses_the_normal_leader_timeout() -> None:
    machine, view = leadership(), View()
    view.put("me", seniority=2)
    view.put("a", seniority=1, leader_term=1, term=1)
    machine.seniority = 2
    drive(machine, view, 1.0)
    view.put("a", "dead", seniority=1, leader_term=1)
    assert drive(machine, view, 9.9 + LEADER_TIMEOUT_S, since=10.0) == []
    assert drive(machine, view, 11.0 + LEADER_TIMEOUT_S, since=10.0)
    assert machine.leader == "me"


def test_vanished_leader_is_replaced_at_once_even_after_a_recent_change() -> None:
    machine, view = three_leaders()
    for now, (node, follower) in ((10.0, ("a", "b")), (20.0, ("b", "c"))):
        leads = int(now / 10)
        view.put(node, "dead", vanished=True, seniority=leads, leader_term=leads, term=leads)
        events = drive(machine, view, now, since=now)
        assert [(when, event.leader) for when, event in events] == [(now, follower)]


def test_leader_timeout_returns_to_normal_after_the_instability_window() -> None:
    machine, view = three_leaders()
    view.put("a", "dead", vanished=True, seniority=1, leader_term=1)
    drive(machine, view, 10.0, since=10.0)
    view.put("b", seniority=2, leader_term=2, term=2)
    drive(machine, view, 11.0, since=11.0)
    view.put("b", "dead", seniority=2, leader_term=2, term=2)
    began = 10.0 + INSTABILITY_WINDOW_S
    events = drive(machine, view, 90.0, since=began)
    assert [(when, event.leader) for when, event in events] == [(began + LEADER_TIMEOUT_S, "c")]
