"""All nodes come to agree on who is offline, whatever their clocks say and whenever they start."""

from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio
from trio.testing import MockClock

from pxd.admin.operations.find_node import find_member
from pxd.admin.operations.former_members import RECONNECT_S, FormerMembers
from pxd.admin.operations.replicated_state import AccessError
from pxd.admin.status.former_members import with_former_members
from pxd.cluster.former_members import make_former_member, merge
from pxd.cluster.membership.member_list import Member
from pxd.cluster.records import MAX_FORMER_MEMBERS, NodeRecord
from tests.serving.views import NOW, view


class Observer:
    """A node whose member table a test fills in."""

    def __init__(self, name: str, root: Path, *, skew: float = 0, cluster: bytes = b"c") -> None:
        self.cluster = view(name, clock=lambda: NOW + skew + trio.current_time())
        self.members = self.cluster._gossip.members
        ring, bans = SimpleNamespace(cluster=cluster), SimpleNamespace(banned=set())
        access = SimpleNamespace(ring=ring, bans=bans)
        self.former = FormerMembers(self.cluster, access, root / name)  # type: ignore[arg-type]

    def sees(self, record: NodeRecord, state: str = "alive") -> "Observer":
        member = Member(record, state, trio.current_time(), record.incarnation)  # type: ignore[arg-type]
        self.members[record.id] = member  # type: ignore[index]
        return self

    async def shows(self, after: float = 1) -> dict[str, tuple[str, int]]:
        with trio.move_on_after(after):
            await self.former.run()
        nodes = with_former_members([], self.cluster.record.former_members, self.cluster.now())
        return {each.name: (each.state + "?" * each.unseen, round(each.since)) for each in nodes}


BEN, CARL = NodeRecord(id="B", name="ben", incarnation=3), NodeRecord(id="C", name="carl")


async def test_former_members_persist_and_propagate_until_forgotten_or_back(
    clock: MockClock, tmp_path: Path
) -> None:
    anna = Observer("anna", tmp_path).sees(BEN, "dead").sees(CARL, "left")
    assert await anna.shows(100) == {"ben": ("dead", 100), "carl": ("left", 100)}
    anna = Observer("anna", tmp_path)
    assert await anna.shows() == {"ben": ("dead", 101), "carl": ("left", 101)}
    assert await Observer("anna", tmp_path, cluster=b"other").shows() == {}

    dora = Observer("dora", tmp_path, skew=-3600).sees(anna.cluster.record)
    assert await dora.shows() == {"ben": ("dead", 1), "carl": ("left", 1)}
    with pytest.raises(AccessError, match="anna is not offline"):
        await dora.former.forget("anna")
    await dora.former.forget("ben")
    dora = Observer("dora", tmp_path).sees(anna.cluster.record)
    assert (await dora.shows()).keys() == {"carl"}
    assert await anna.sees(dora.cluster.record).shows() == {"carl": ("left", 105)}

    again = msgspec.structs.replace(BEN, incarnation=4)
    assert (await anna.sees(again).sees(CARL).shows()) == {}
    assert await anna.sees(again, "dead").shows() == {"ben": ("dead", 1)}


async def test_member_unseen_since_restart_is_listed_dead_after_grace_period(
    clock: MockClock, tmp_path: Path
) -> None:
    assert await Observer("anna", tmp_path).sees(BEN).sees(CARL).shows() == {}
    assert await Observer("anna", tmp_path).shows(RECONNECT_S - 1) == {}
    assert await Observer("anna", tmp_path).sees(CARL).shows(20) == {"ben": ("dead?", 20)}


async def test_member_leaving_during_own_shutdown_is_not_recorded_as_left(
    clock: MockClock, tmp_path: Path
) -> None:
    anna = Observer("anna", tmp_path).sees(BEN)
    await anna.shows()
    anna.cluster.update(departure="stop")
    await anna.sees(BEN, "left").shows()
    assert await Observer("anna", tmp_path).shows(20) == {"ben": ("dead?", 20)}


async def test_an_uninstalled_machine_is_forgotten(clock: MockClock, tmp_path: Path) -> None:
    ben = Observer("ben", tmp_path)
    ben.former.ask_to_be_forgotten()
    anna = Observer("anna", tmp_path).sees(ben.cluster.record, "left")
    assert await anna.shows() == {}
    assert anna.cluster.dismissed == {ben.cluster.me}


def test_merge_caps_former_members_and_prefers_dead_to_left() -> None:
    stopped = [
        make_former_member(NodeRecord(id=str(n), name="x"), "left", 0, 9 + n) for n in range(99)
    ]
    kept = merge([make_former_member(BEN, "dead", 3, 1), *stopped], [], (), 999)
    assert len(kept) == MAX_FORMER_MEMBERS
    assert {"B", "98"} <= {each.id for each in kept}


def test_merge_drops_banned_member_and_forgets_reinstalled_one() -> None:
    def at(peer: str, host: int) -> NodeRecord:
        return NodeRecord(id=peer, name="ben", addresses=(f"/ip4/10.0.0.{host}/tcp/1/p2p/{peer}",))

    dead = [make_former_member(at("old", 1), "dead", 0, 1)]
    assert merge(dead, [], {"old"}, 2) == ()
    assert [each.state for each in merge(dead, [at("new", 1)], (), 2)] == ["forgotten"]
    assert [each.state for each in merge(dead, [at("namesake", 2)], (), 2)] == ["dead"]


async def test_find_member_prefers_online_node_among_same_names(tmp_path: Path) -> None:
    anna = Observer("anna", tmp_path).sees(BEN, "dead")
    assert find_member("ben", anna.cluster).id == "B"
    anna.sees(NodeRecord(id="new", name="ben"))
    assert find_member("ben", anna.cluster).id == "new"
