"""Five machines on one network that find each other by multicast alone, and what may befall them.

The faults come one after the other over the same cluster, which has to come through all of them.
"""

import json
import secrets
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import httpx
import pytest

from pxd.identity import Ticket
from tests.e2e.questions import FACT, QUESTION
from tests.support.netns import lan, needs_netns, partition

from .daemons import PAUSE_S, Daemon, Status, pipelines, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.alone, needs_netns]

NAMES = ("ann", "bob", "cat", "dan", "eve")


def states(status: Status) -> dict[str, str]:
    return {node["name"]: node["state"] for node in status["nodes"]}


def agreed(daemons: list[Daemon]) -> bool:
    """They see exactly each other, one leader and one plan, which serves."""
    views = [daemon.status() for daemon in daemons]
    names = {daemon.name for daemon in daemons}
    return (
        all({n for n, s in states(view).items() if s == "alive"} == names for view in views)
        and len({(view["leader"], view["epoch"]) for view in views}) == 1
        and views[0]["leader"] in {view["self"] for view in views}
        and bool(pipelines(views[0]))
    )


def leader_of(daemons: list[Daemon]) -> Daemon:
    [leader] = {daemon.status()["leader"] for daemon in daemons}
    return next(daemon for daemon in daemons if daemon.id == leader)


def apart_from_leader(daemons: list[Daemon]) -> tuple[Daemon, list[Daemon]]:
    """One that does not lead, and the others, the leader first. Who leads depends on chance: on who
    was up first, or on peer ids."""
    leader = leader_of(daemons)
    *followers, one = [daemon for daemon in daemons if daemon is not leader]
    return one, [leader, *followers]


def seen_by(daemons: list[Daemon], name: str, wanted: str) -> Callable[[], bool]:
    return lambda: all(states(daemon.status()).get(name) == wanted for daemon in daemons)


@pytest.fixture(scope="module")
def five(demo_gguf: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    root = tmp_path_factory.mktemp("lan")
    # A ticket without any address: the key, and nothing that says where the others are.
    ticket = str(Ticket(secrets.token_bytes(32), ()))
    daemons: list[Daemon] = []
    with lan(NAMES) as machines:
        try:
            for name, machine in zip(NAMES, machines, strict=True):
                pinned = () if daemons else ("--model", demo_gguf)
                daemons.append(Daemon(root, name, *pinned, join=ticket, machine=machine))
                assert daemons[0].url
            wait_for(lambda: agreed(daemons), "one cluster of five")
            yield daemons
        finally:
            for daemon in daemons:
                daemon.end()
            for daemon in daemons:
                print(f"----- log of {daemon.name}\n{daemon.log[-3000:]}")


@contextmanager
def clients(daemons: list[Daemon]) -> Iterator[list[str]]:
    """Somebody asks each of these nodes again and again; yields what went wrong."""
    failures: list[str] = []
    over = threading.Event()

    def ask(daemon: Daemon) -> None:
        while not over.is_set():
            try:
                answer = daemon.answer(QUESTION)
            except (AssertionError, httpx.HTTPError) as error:
                failures.append(f"{daemon.name}: {error!r}")
                return
            if answer != FACT:
                failures.append(f"{daemon.name}: {answer!r}")
            over.wait(PAUSE_S)

    threads = [threading.Thread(target=ask, args=(daemon,)) for daemon in daemons]
    for thread in threads:
        thread.start()
    try:
        yield failures
    finally:
        over.set()
        for thread in threads:
            thread.join()


def test_multicast_alone_forms_the_cluster(five: list[Daemon]) -> None:
    for daemon in five:
        assert daemon.answer(QUESTION) == FACT


def check_restart(victim: Daemon, others: list[Daemon]) -> None:
    """A node that restarts at once is one node."""
    before = len(others[0].status()["nodes"])
    victim.signal(signal.SIGKILL)
    victim.process.wait()
    victim.start()
    wait_for(lambda: agreed([victim, *others]), "it is back")
    for daemon in others:
        names = [node["name"] for node in daemon.status()["nodes"]]
        assert names.count(victim.name) == 1
        assert len(names) <= before


def test_a_killed_node_is_seen_dead_and_comes_back(five: list[Daemon]) -> None:
    """Meanwhile another one restarts at once. When the dead are dropped is tested in virtual time,
    and so is a short freeze."""
    victim, others = apart_from_leader(five)
    victim.signal(signal.SIGKILL)
    wait_for(seen_by(others, victim.name, "dead"), "seen dead")
    wait_for(lambda: agreed(others), "four agree")
    check_restart(others[3], others[:3])
    victim.process.wait()
    victim.start()
    wait_for(lambda: agreed(five), "five again")


def test_killed_leader_is_replaced_without_losing_requests_or_pipelines(five: list[Daemon]) -> None:
    leader = leader_of(five)
    others = [daemon for daemon in five if daemon is not leader]
    before = {json.dumps(line) for line in _lines(others[0])}
    with clients(others) as failures:
        leader.signal(signal.SIGKILL)

        def followed() -> bool:
            leaders = {daemon.status()["leader"] for daemon in others}
            return len(leaders) == 1 and leaders <= {daemon.id for daemon in others}

        wait_for(followed, "a new leader")
        wait_for(lambda: agreed(others), "four agree")
    after = {json.dumps(line) for line in _lines(others[0])}
    leader.process.wait()
    leader.start()
    wait_for(lambda: agreed(five), "five again")
    assert leader_of(five) is not leader
    assert not failures
    # The plan goes on without what the dead one held; who came back before may have got a part.
    assert {line for line in before if leader.id not in line} <= after


def _lines(daemon: Daemon) -> list[list[tuple[str, int, int]]]:
    status = daemon.status()
    return [[(s["node"], s["start"], s["end"]) for s in line] for line in pipelines(status)]


def test_both_sides_of_a_partition_answer_and_one_plan_is_left_after_it(
    five: list[Daemon],
) -> None:
    two, three = five[:2], five[2:]
    try:
        with clients(five) as failures:
            partition(
                [d.machine for d in two if d.machine], [d.machine for d in three if d.machine]
            )
            for side in (two, three):
                wait_for(lambda side=side: agreed(side), f"{len(side)} agree")  # type: ignore[misc]
            for daemon in five:
                assert daemon.answer(QUESTION) == FACT
        assert not failures
        # A side agrees on the old plan first. Its leader's own plan may be on its way just now.
        wait_for(lambda: agreed(two) and agreed(three), "both sides still agree")
    finally:
        for daemon in five:
            assert daemon.machine
            daemon.machine.heal()
    wait_for(lambda: agreed(five), "one cluster")


def test_frozen_node_is_declared_dead_and_rejoins_with_the_same_id(five: list[Daemon]) -> None:
    victim, others = apart_from_leader(five)
    identity = victim.id
    victim.signal(signal.SIGSTOP)
    wait_for(seen_by(others, victim.name, "dead"), "seen dead")
    wait_for(lambda: agreed(others), "four agree")
    victim.signal(signal.SIGCONT)
    wait_for(lambda: agreed(five), "five again")
    for daemon in five:
        found = [node["id"] for node in daemon.status()["nodes"] if node["name"] == victim.name]
        assert found == [identity]


@pytest.mark.extended
def test_leader_changes_at_most_once_under_50_percent_packet_loss(five: list[Daemon]) -> None:
    marks = [len(daemon.log) for daemon in five]
    for daemon in five:
        assert daemon.machine
        daemon.machine.lose(50)
    until = time.monotonic() + 20
    try:
        while time.monotonic() < until:
            # Not always the same one: a node that has lost the leader expects the next, which need
            # not take office. Only terms tell who has led.
            assert all(daemon.status()["leader"] for daemon in five)
            time.sleep(PAUSE_S)
    finally:
        for daemon in five:
            assert daemon.machine
            daemon.machine.heal()
    wait_for(lambda: agreed(five), "five agree")
    logs = [daemon.log[mark:] for daemon, mark in zip(five, marks, strict=True)]
    assert sum(log.count("leading the cluster in term") for log in logs) <= 1, logs
