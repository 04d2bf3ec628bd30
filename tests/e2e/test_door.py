"""Keys replaced and nodes kicked on a cluster of real processes, too small for any model."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from pxd.identity import Ticket

from .daemons import Daemon, Status, cluster, wait_for

pytestmark = pytest.mark.slow

IDLE = ("--memory", "0.001")


def control(daemon: Daemon, *arguments: str) -> Any:
    done = daemon.pxd(*arguments, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def names(told: list[dict[str, str]]) -> list[str]:
    return [node["name"] for node in told]


def alive(*names: str) -> Any:
    def check(status: Status) -> bool:
        nodes = {node["name"] for node in status["nodes"] if node["state"] == "alive"}
        return nodes == set(names)

    return check


def key_of(daemon: Daemon) -> bytes:
    return Ticket.parse(daemon.ticket()).key


def wait_key(daemon: Daemon, key: bytes) -> None:
    wait_for(lambda: key_of(daemon) == key, f"{daemon.name} has the new key")


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    root = tmp_path_factory.mktemp("three")
    with cluster(root, ("anna", "ben", "carl"), *IDLE, serving=False) as daemons:
        yield daemons


def test_memory_shortage_is_explained_in_status_and_503_responses(three: list[Daemon]) -> None:
    for daemon in three:
        status = daemon.wait_status(
            lambda status: (
                len(status["nodes"]) == 3
                and status["models"]
                and "more memory" in status["models"][0]["reason"]
            ),
            "the shortage is known",
        )
        [model] = status["models"]
        assert model["state"] == "no_memory"
        assert "iB more memory" in model["reason"]
        response = daemon.chat("What is 17 + 25?")
        assert response.status_code == 503
        assert int(response.headers["retry-after"]) > 0
        assert "iB more memory" in response.json()["error"]["message"]
        assert httpx.get(f"{daemon.url}/readyz").status_code == 503


def test_key_rotation_kick_and_undo_take_effect_on_running_daemons(
    three: list[Daemon], tmp_path: Path
) -> None:
    anna, ben, carl = three
    for daemon in three:
        daemon.wait_status(alive("anna", "ben", "carl"), "all are there")
    processes = [daemon.process.pid for daemon in (anna, ben)]
    first = anna.ticket()

    # One that is off meanwhile comes back with the old key and is given the new one.
    carl.end()
    rotated = control(anna, "cluster-key", "rotate")
    assert (rotated["generation"], rotated["grace"]) == (1, 86400)
    assert names(rotated["confirmations"]["confirmed"]) == ["ben"]
    second = key_of(anna)
    assert second == key_of(ben) != Ticket.parse(first).key
    carl.start()
    wait_key(carl, second)
    for daemon in three:
        daemon.wait_status(alive("anna", "ben", "carl"), "carl is back")

    # Without grace the old key and its tickets end at once, and one who comes late hears so.
    stale = anna.ticket()
    rotated = control(ben, "cluster-key", "rotate", "--grace", "0")
    assert names(rotated["confirmations"]["confirmed"]) == ["anna", "carl"]
    late = Daemon(tmp_path, "late", *IDLE, join=stale)
    try:
        wait_for(lambda: "the cluster's key was replaced" in late.log, "late is told why")
        assert "pxd invite" in late.log
        alone = alive("late")(late.status())
    finally:
        late.end()
    assert alone

    # The kicked one is gone everywhere, at once, and gets neither in nor hold of the key.
    kicked = control(anna, "kick", "--rotate", "carl")
    assert kicked["node"]["id"] == carl.id
    assert names(kicked["rotation"]["confirmations"]["confirmed"]) == ["ben"]
    for daemon in (anna, ben):
        daemon.wait_status(lambda status: len(status["nodes"]) == 2, "carl is gone")
    assert key_of(anna) == key_of(ben) != key_of(carl)
    assert [ban["name"] for ban in control(ben, "kick", "--list")["bans"]] == ["carl"]
    carl.end()
    before = len(carl.log)
    carl.start()
    told = "this machine was kicked out of the cluster"
    wait_for(lambda: carl.log.count(told, before) >= 2, "carl is refused by both")
    [seen] = [node for node in carl.status()["nodes"] if node["name"] == "carl"]
    assert told in seen["problem"]
    assert "pxd kick --undo" in seen["problem"]
    refused = anna.pxd("kick", "anna")
    assert (refused.returncode, "pxd stop" in refused.stderr) == (1, True)

    # With the ban undone, a fresh ticket is all it needs: it is still its cluster's member.
    control(ben, "kick", "--undo", "carl")
    assert control(anna, "kick", "--list") == {"bans": []}
    carl.end()
    carl.join(anna.ticket())
    for daemon in three:
        daemon.wait_status(alive("anna", "ben", "carl"), "all are there again")
    assert key_of(carl) == key_of(anna)
    assert [daemon.process.pid for daemon in (anna, ben)] == processes
    for daemon in three:
        assert "Traceback" not in daemon.log
