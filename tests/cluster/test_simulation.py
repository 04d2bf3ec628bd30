"""Behaviour of whole clusters in virtual time; see simulator.py."""

import pytest

from pxd.cluster.membership.member_list import DROP_AFTER_S
from tests.cluster.simulator import Simulator

pytestmark = pytest.mark.slow


def settled(size: int, seed: int = 1, **more: object) -> tuple[Simulator, list[str]]:
    simulator = Simulator(seed, **more)  # type: ignore[arg-type]
    names = simulator.cluster(size)
    simulator.run(3)
    simulator.run_until(simulator.agreed, 15)
    return simulator, names


def deaths(simulator: Simulator) -> list[float]:
    return [when for process in simulator.processes.values() for when in process.happened("died")]


def suspicions(simulator: Simulator) -> list[float]:
    return [
        when for process in simulator.processes.values() for when in process.happened("suspected")
    ]


def all_see(simulator: Simulator, node: str, state: str) -> bool:
    return all(
        process.states().get(node) == state
        for name, process in simulator.processes.items()
        if name != node
    )


@pytest.mark.parametrize("size", [1, 2, 3, 10])
def test_nodes_that_join_through_one_find_each_other(size: int) -> None:
    simulator, names = settled(size)
    assert simulator.in_office() == [names[0]]
    assert not suspicions(simulator)


def test_nobody_is_suspected_without_faults() -> None:
    simulator, _ = settled(10)
    simulator.run(120)
    assert not suspicions(simulator)
    assert simulator.agreed()


def test_lossy_links_cause_no_false_deaths() -> None:
    simulator, _ = settled(8, loss=0.05, duplication=0.05, latency=(0.001, 0.2))
    simulator.run(120)
    assert not deaths(simulator)
    simulator.loss = 0.0
    simulator.run_until(simulator.agreed, 20)


@pytest.mark.parametrize("size", [2, 3, 10])
@pytest.mark.parametrize("index", [0, -1], ids=["leader", "follower"])
def test_crashed_node_is_seen_as_dead_by_all_members_within_a_second(size: int, index: int) -> None:
    simulator, names = settled(size)
    simulator.run(20)
    simulator.crash(names[index])
    simulator.run_until(lambda: all_see(simulator, names[index], "dead") and simulator.agreed(), 1)


def test_firewalled_node_redialing_over_a_slow_link_is_not_declared_dead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As behind a firewall."""
    simulator, names = settled(2, latency=(0.15, 0.2))
    simulator.run(20)
    monkeypatch.setattr("tests.cluster.simulator.DIAL", 1.2)
    simulator.drop_connections()
    simulator.run(0.1)
    simulator.processes[names[0]].vanished(names[1])
    simulator.run(15)
    assert not deaths(simulator)


def test_frozen_node_is_declared_dead_and_rejoins_without_suspecting_peers() -> None:
    simulator, names = settled(5)
    victim = names[2]
    simulator.freeze(victim)
    others = [simulator.processes[name] for name in names if name != victim]
    simulator.run_until(lambda: all(p.states()[victim] == "dead" for p in others), 12)
    simulator.run(20)
    simulator.thaw(victim)
    simulator.run_until(simulator.agreed, 10)
    assert not simulator.processes[victim].happened("suspected")
    assert all(len(process.happened("joined", victim)) == 2 for process in others)


def test_a_short_freeze_costs_no_more_than_a_suspicion() -> None:
    simulator, names = settled(5)
    simulator.freeze(names[2])
    simulator.run(3.5)
    simulator.thaw(names[2])
    simulator.run(15)
    assert suspicions(simulator)
    assert not deaths(simulator)
    assert simulator.agreed()


def test_one_way_link_failure_causes_no_suspicion() -> None:
    simulator, names = settled(5)
    simulator.block(names[1], names[2])
    simulator.run(60)
    assert not suspicions(simulator)


def test_a_lost_connection_between_living_nodes_is_made_again() -> None:
    simulator, _ = settled(2)
    simulator.drop_connections()
    simulator.run(10)
    assert not suspicions(simulator)
    assert simulator.connections()


@pytest.mark.parametrize("size", [2, 10])
def test_leaving_leader_is_noticed_and_replaced_within_about_a_second(size: int) -> None:
    simulator, names = settled(size)
    simulator.leave(names[0])
    rest = [simulator.processes[name] for name in names[1:]]
    simulator.run_until(lambda: all(p.states()[names[0]] == "left" for p in rest), 1)
    simulator.run_until(simulator.agreed, 0.1)
    assert simulator.in_office() == [names[1]]
    simulator.run(30)
    assert not suspicions(simulator)


def test_the_lead_passes_on_once_when_the_leader_dies() -> None:
    simulator, names = settled(6)
    term = simulator.processes[names[1]].leadership.term
    simulator.crash(names[0])
    simulator.run_until(simulator.agreed, 8)
    assert simulator.in_office() == [names[1]]
    simulator.run(30)
    assert {p.leadership.term for p in simulator.processes.values()} == {term + 1}


@pytest.mark.parametrize("pause", [0.2, 2.0, 20.0])
@pytest.mark.parametrize("keep_data", [True, False])
def test_a_restarted_node_is_the_same_member(pause: float, keep_data: bool) -> None:
    simulator, names = settled(5)
    victim = names[3]
    simulator.crash(victim)
    simulator.run(pause)
    simulator.start(victim, names[0], keep_data=keep_data)
    simulator.run_until(simulator.agreed, 10)
    simulator.run(3)
    others = [simulator.processes[name] for name in names if name != victim]
    for process in others:
        returns = 2 if process.happened("died", victim) else 1
        assert len(process.happened("joined", victim)) == returns
        assert process.membership.members[victim].record == (
            simulator.processes[victim].membership.record
        )
    simulator.run(DROP_AFTER_S + 30)
    assert simulator.agreed()


def test_a_leader_that_restarts_does_not_take_the_lead_back() -> None:
    simulator, names = settled(3)
    simulator.crash(names[0])
    simulator.run(10)
    simulator.start(names[0], names[1])
    simulator.run_until(simulator.agreed, 10)
    assert simulator.in_office() == [names[1]]


def test_crashed_and_departed_nodes_are_dropped_and_do_not_reappear() -> None:
    simulator, names = settled(6)
    simulator.crash(names[4])
    simulator.leave(names[5])
    simulator.run(DROP_AFTER_S + 12)
    for process in simulator.processes.values():
        assert set(process.states()) == set(names[:4])
        assert len(process.happened("dropped")) == 2
    simulator.run(DROP_AFTER_S)
    assert all(set(p.states()) == set(names[:4]) for p in simulator.processes.values())


def test_a_member_that_missed_a_death_does_not_bring_the_dead_back() -> None:
    simulator, names = settled(5)
    dead, cut_off, rest = names[4], names[3], names[:3]
    simulator.partition(rest, [cut_off])
    simulator.crash(dead)
    # Frozen as well, so that it still believes the dead alive when it returns.
    simulator.freeze(cut_off)
    simulator.run(DROP_AFTER_S + 12)
    assert all(dead not in simulator.processes[name].states() for name in rest)
    simulator.heal()
    simulator.thaw(cut_off)
    newcomer = simulator.start("newcomer", cut_off)
    simulator.run_until(simulator.agreed, 30)
    assert all(len(simulator.processes[name].happened("joined", dead)) == 1 for name in rest)
    assert dead not in newcomer.live()


@pytest.mark.parametrize("length", [5.0, 30.0, 150.0])
@pytest.mark.parametrize("seed", [1, 2])
def test_healed_partition_converges_on_the_leader_with_the_later_term(
    length: float, seed: int
) -> None:
    simulator, names = settled(7, seed)
    simulator.partition(names[:3], names[3:])
    simulator.run(length)
    if length >= 30:
        assert simulator.in_office() == [names[0], names[3]]
    took = dict.fromkeys(names, 0)
    for name in names:
        took[name] = simulator.processes[name].terms_taken()
    simulator.heal()
    simulator.run_until(simulator.agreed, 60)
    simulator.run(20)
    assert simulator.agreed()
    # The later term goes on: a leader that was followed does not take the lead back.
    [name] = simulator.in_office()
    assert name == (names[3] if length >= 30 else names[0])
    leader = simulator.processes[name].leadership
    assert {p.leadership.term for p in simulator.processes.values()} == {leader.leader_term}
    assert sum(simulator.processes[n].terms_taken() - took[n] for n in names) <= 2


@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("role", ["follower", "leader", "higher-priority"])
@pytest.mark.parametrize("absence", ["cut-off", "asleep"])
@pytest.mark.parametrize("seconds", [40, 120])
def test_node_returning_from_partition_or_sleep_keeps_running_pipelines(
    size: int, role: str, absence: str, seconds: int
) -> None:
    simulator = Simulator(1, latency=(0.001, 0.4), quick=True)
    names = simulator.settled(size)
    laptop = names[0] if role == "leader" else names[-1]
    at_home = [name for name in names if name != laptop]
    if role == "higher-priority":
        simulator.processes[laptop].update(priority=1)
    simulator.run(10)
    simulator.partition(at_home, [laptop])
    if absence == "asleep":
        simulator.freeze(laptop)
    simulator.run(seconds)
    awake = [process for process in simulator.processes.values() if not process.frozen]
    for process in awake:
        del process.adopted_plans[:-1]

    simulator.heal()
    simulator.thaw(laptop)
    simulator.run(30)

    assert len({process.plans.epoch for process in simulator.processes.values()}) == 1
    for process in awake:
        before, *later = process.adopted_plans
        [pipeline] = before.models[0].pipelines
        assert later
        assert all(plan.pipeline(pipeline.id) for plan in later)


@pytest.mark.extended
def test_messages_per_node_do_not_grow_with_the_cluster() -> None:
    def rates(size: int) -> tuple[float, float]:
        simulator, names = settled(size)
        simulator.run(5)
        simulator.sent.clear()
        simulator.run(15)
        assert not suspicions(simulator)
        per_node = [simulator.sent[name] / 15 for name in names]
        return sum(per_node) / size, max(per_node)

    small, _ = rates(10)
    large, busiest = rates(100)
    assert large < 2 * small
    assert busiest < 4 * small


def test_the_same_seed_replays_exactly() -> None:
    def history(seed: int) -> list[object]:
        simulator, names = settled(4, seed, loss=0.1, duplication=0.1)
        simulator.crash(names[1])
        simulator.run(10)
        return [(name, simulator.processes[name].events) for name in names if name != names[1]]

    assert history(3) == history(3)
    assert history(3) != history(4)
