"""Keys and bans among members: told to all, caught up by who was away, stored before used."""

import itertools
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from pxd import atomic_write, identity
from pxd.admin.operations.access_files import (
    read_api_keys,
    read_bans,
    read_model_settings,
    write_bans,
)
from pxd.admin.operations.api_keys import ApiKeys
from pxd.admin.operations.member_access import MemberAccess
from pxd.admin.operations.replicated_state import (
    PULL,
    PUSH,
    AccessError,
    AccessState,
    ReplicatedState,
)
from pxd.api_types.operations import NodeRef
from pxd.bounds import max_count
from pxd.cli.commands.node.welcome import warn_if_state_is_dropped
from pxd.cluster.api_keys import ApiKey, ApiKeyTable
from pxd.cluster.bans import MAX_BANS, Ban, BanTable
from pxd.cluster.model_settings import ModelSettings, SettingsTable
from pxd.cluster.records import NodeRecord
from pxd.identity import IdentityError, Keyring
from pxd.p2p.network import CallFailed
from pxd.serving.requests.generation import KeyRevoked
from pxd.settings import DataFiles
from tests.serving.views import view
from tests.support.memory_network import MemoryHub

pytestmark = pytest.mark.slow

FIRST = Keyring.first(b"k" * 32)
NAMES = {"a": "anna", "b": "ben", "c": "carl"}


@dataclass
class Seen:
    record: NodeRecord
    state: str = "alive"

    @property
    def is_live(self) -> bool:
        return self.state == "alive"


def commands(state):
    return MemberAccess(state._network.peer_id, state._cluster, state)


class House:
    """An `ReplicatedState` per node, with gossip that arrives at once: all see each other's
    digests."""

    def __init__(self, nursery: trio.Nursery, directory: Path) -> None:
        self.nursery = nursery
        self.directory = directory
        self.hub = MemoryHub()
        self.controls: dict[str, ReplicatedState] = {}
        self.api_keys: dict[str, ApiKeys] = {}
        self.states: dict[str, str] = {}
        self.in_force: dict[str, list[tuple[Keyring, frozenset[str]]]] = {}
        self.extra: dict[str, str] = {}
        self.now = 1000.0

    async def add(self, node: str, ring: Keyring = FIRST) -> ReplicatedState:
        files = self.files(node)
        files.root.mkdir()
        identity.write_keyring(files.cluster_key, ring)
        network = self.hub.network(node)
        self.in_force[node] = []

        async def changed(ring: Keyring, banned: frozenset[str]) -> None:
            # What is in force is on disk.
            assert identity.choose_keyring(files.cluster_key, None) == ring
            assert read_bans(files.bans).banned == banned
            self.in_force[node].append((ring, banned))
            for peer in banned - {node}:
                self.hub.cut(node, peer)
            self.gossip()

        class Seen:
            members = property(lambda _: self.members(node))
            record = NodeRecord(id=node, name=NAMES.get(node, node))

        cluster = view(node, gossip=Seen(), clock=lambda: self.now)
        access = ReplicatedState(network, cluster, files, ring, BanTable(), ApiKeyTable(), changed)
        self.controls[node] = access
        self.api_keys[node] = ApiKeys(cluster, access)
        await self.nursery.start(network.run)
        self.nursery.start_soon(access.run)
        return access

    def files(self, node: str) -> DataFiles:
        return DataFiles(self.directory / node)

    def members(self, viewer: str) -> dict[str, Seen]:
        banned = self.controls[viewer].bans.banned - {viewer}
        return {
            node: Seen(
                NodeRecord(id=node, name=NAMES.get(node, node), access_digest=access.digest),
                self.states.get(node, "alive"),
            )
            for node, access in self.controls.items()
            if node not in banned
        } | {
            node: Seen(NodeRecord(id=node, name="", access_digest=shown))
            for node, shown in self.extra.items()
        }

    def gossip(self) -> None:
        for access in self.controls.values():
            access.on_change()

    def agreed(self, *nodes: str) -> bool:
        return len({self.controls[node].digest for node in nodes or self.controls}) == 1


@pytest.fixture
async def house(nursery: trio.Nursery, tmp_path: Path) -> House:
    house = House(nursery, tmp_path)
    for node in "abc":
        await house.add(node)
    return house


def refs(*nodes: str) -> list[NodeRef]:
    return [NodeRef(id=node, name=NAMES[node]) for node in nodes]


async def test_rotate_replicates_new_key_and_keeps_old_one_for_grace_period(
    house: House,
    clock: MockClock,
) -> None:
    rotation = await commands(house.controls["a"]).rotate(100.0)
    assert (rotation.generation, rotation.grace) == (1, 100.0)
    assert (rotation.confirmations.confirmed, rotation.confirmations.unconfirmed) == (
        refs("b", "c"),
        [],
    )
    assert house.agreed()
    for access in house.controls.values():
        new, old = access.ring.keys(house.now)
        assert new != old == FIRST.key
        assert access.ring.keys(house.now + 100) == (new,)
        assert access.ring.cluster == FIRST.cluster
    assert all(len(changes) == 1 for changes in house.in_force.values())


async def test_member_offline_during_rotation_is_unconfirmed_and_catches_up(
    house: House, clock: MockClock
) -> None:
    house.states["c"] = "dead"
    house.hub.cut("c")
    rotation = await commands(house.controls["a"]).rotate(100.0)
    assert (rotation.confirmations.confirmed, rotation.confirmations.unconfirmed) == (
        refs("b"),
        refs("c"),
    )
    assert house.agreed("a", "b")
    assert not house.agreed()
    house.now += 60
    house.states.clear()
    house.hub.heal("c")
    house.gossip()
    await trio.sleep(10)
    assert house.agreed()
    assert house.controls["c"].ring.grace_remaining_s(house.now) == 40


async def test_unreachable_member_is_unconfirmed_and_gets_new_key_via_peer(
    house: House, clock: MockClock
) -> None:
    house.hub.cut("b", "a")
    rotation = await commands(house.controls["a"]).rotate(100.0)
    assert rotation.confirmations.unconfirmed == refs("b")
    # It hears of it from c in the meantime.
    await trio.sleep(10)
    assert house.agreed()


async def test_two_rotations_at_once_end_with_one_key(house: House, clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(commands(house.controls["a"]).rotate, 100.0)
        nursery.start_soon(commands(house.controls["b"]).rotate, 100.0)
    await trio.sleep(10)
    assert house.agreed()
    assert FIRST.key in house.controls["c"].ring.keys(house.now)


async def test_rotations_on_both_sides_of_a_partition_end_with_one_key(
    house: House, clock: MockClock
) -> None:
    house.hub.cut("a", "b", "c")
    await commands(house.controls["a"]).rotate(100.0)
    await commands(house.controls["b"]).rotate(100.0)
    assert not house.agreed()
    winner = max((house.controls[node].ring for node in "ab"), key=lambda ring: ring.order)
    house.hub.heal("a")
    house.gossip()
    await trio.sleep(10)
    assert house.agreed()
    assert house.controls["c"].ring.key == winner.key


async def test_a_key_that_cannot_be_stored_is_not_used(
    house: House, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path, ring: Keyring) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(identity, "write_keyring", full)
        with pytest.raises(AccessError, match="No space left on device; the old one stays"):
            await commands(house.controls["a"]).rotate(100.0)
    assert house.agreed()
    assert house.controls["a"].ring == FIRST
    write = identity.write_keyring

    def full_at_b(path: Path, ring: Keyring) -> None:
        if path == house.files("b").cluster_key:
            raise OSError(28, "No space left on device")
        write(path, ring)

    with monkeypatch.context() as patch:
        patch.setattr(identity, "write_keyring", full_at_b)
        rotation = await commands(house.controls["a"]).rotate(100.0)
        assert rotation.confirmations.unconfirmed == refs("b")
        assert house.controls["b"].ring == FIRST
        # It keeps trying, and stays able to serve.
        await trio.sleep(10)
    await trio.sleep(10)
    assert house.agreed()


async def test_rotation_cancelled_during_key_write_still_completes(
    house: House, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key that is stored and that nobody else is told of would lock the node out."""
    write, a = identity.write_keyring, house.controls["a"]

    with trio.CancelScope() as scope:

        def write_late(path: Path, ring: Keyring) -> None:
            if path == house.files("a").cluster_key:
                scope.cancel()
            write(path, ring)

        monkeypatch.setattr(identity, "write_keyring", write_late)
        await commands(a).rotate(0.0)
    assert a.ring != FIRST
    assert identity.choose_keyring(house.files("a").cluster_key, None) == a.ring
    assert house.agreed()


async def test_kick_cancelled_midway_still_applies_and_replicates_ban(
    house: House, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, merge = house.controls["a"], BanTable.merge
    with trio.CancelScope() as scope, monkeypatch.context() as patch:

        def merge_late(table: BanTable, *arguments: Any) -> BanTable:
            scope.cancel()
            return merge(table, *arguments)

        patch.setattr(BanTable, "merge", merge_late)
        await commands(a).kick("carl")
    assert house.in_force["a"][-1][1] == a.bans.banned == {"c"}
    await trio.sleep(5)
    assert house.agreed("a", "b")


async def test_kick_replicates_ban_to_other_members_and_unban_reverts_it(
    house: House, clock: MockClock
) -> None:
    kick = await commands(house.controls["a"]).kick("carl")
    assert kick.node == NodeRef(id="c", name="carl")
    assert kick.confirmations.confirmed == kick.rotation.confirmations.confirmed == refs("b")
    assert [ban.peer for ban in commands(house.controls["b"]).banned()] == ["c"]
    ring = house.controls["a"].ring
    assert FIRST.key not in ring.keys(house.now)
    assert house.in_force["b"] == [(FIRST, frozenset({"c"})), (ring, frozenset({"c"}))]
    assert not house.in_force["c"]
    again = read_bans(house.files("b").bans)
    assert again == house.controls["b"].bans
    pardon = await commands(house.controls["b"]).unban("carl")
    assert (pardon.confirmations.confirmed, pardon.confirmations.unconfirmed) == (
        refs("a"),
        refs("c"),
    )
    house.hub.heal("c")
    house.gossip()
    await trio.sleep(10)
    assert house.agreed()
    assert not commands(house.controls["a"]).banned()


async def test_the_kicked_never_gets_the_new_key(house: House, clock: MockClock) -> None:
    """Nor does it from a member that hears of ban and key only when it asks for them."""
    late = await house.add("d")
    house.states["d"] = "dead"
    house.hub.cut("d", "a", "b")
    kick = await commands(house.controls["a"]).kick("c", revokes_keys=True)
    assert kick.rotation is not None
    assert kick.rotation.grace == 0
    assert house.controls["b"].ring.keys(house.now) == (house.controls["a"].ring.key,)
    assert late.ring == FIRST
    house.states.clear()
    house.hub.heal("d", "a")
    house.gossip()
    await trio.sleep(10)
    assert house.agreed("a", "b", "d")
    assert house.controls["c"].ring == FIRST
    # With the ban in force first, c was cut off before any of them had the key.
    assert [len(banned) for _, banned in house.in_force["d"]] == [1, 1]
    assert [ring.generation for ring, _ in house.in_force["d"]] == [0, 1]


async def test_pull_and_push_from_banned_peer_are_rejected(house: House, clock: MockClock) -> None:
    await commands(house.controls["a"]).kick("c", revokes_keys=True)
    house.hub.heal("c", "a")
    network = house.controls["c"]._network
    with pytest.raises(CallFailed, check=lambda error: error.code == "banned"):
        await network.call("a", PULL, None, timeout=5)
    jam = state(house.controls["c"], generation=9, key=b"z" * 32)
    with pytest.raises(CallFailed, check=lambda error: error.code == "banned"):
        await network.call("a", PUSH, jam, timeout=5)
    assert house.controls["a"].ring.generation == 1


def state(access: ReplicatedState, **changes: object) -> AccessState:
    fields = {
        "key": access.ring.key,
        "generation": access.ring.generation,
        "cluster": access.ring.cluster,
        "previous": None,
        "grace": 0.0,
        "bans": (),
    }
    return AccessState(**(fields | changes))  # type: ignore[arg-type]


async def test_push_with_huge_key_generation_and_ban_counter_is_ignored(
    house: House, clock: MockClock
) -> None:
    network, a = house.controls["c"]._network, house.controls["a"]
    ban = Ban("b", (1 << 48) - 1, True, "c")
    jam = state(house.controls["c"], generation=(1 << 48) - 1, key=b"z" * 32, bans=(ban,))
    await network.call("a", PUSH, jam, timeout=5)
    assert a.ring == FIRST
    assert not commands(a).banned()


async def test_kick_and_rotation_replicate_after_counters_pushed_to_max_count(
    house: House, clock: MockClock
) -> None:
    """Neither those who are there nor one who comes later."""
    network, a = house.controls["c"]._network, house.controls["a"]
    most = max_count(house.now)
    jam = state(
        house.controls["c"], generation=most, key=b"z" * 32, bans=(Ban("d", most, True, "c"),)
    )
    await network.call("a", PUSH, jam, timeout=5)
    assert a.ring.generation == most
    kicked = await commands(a).kick("carl", revokes_keys=True)
    assert kicked.confirmations.confirmed == refs("b")
    await house.add("late", FIRST)
    house.gossip()
    await trio.sleep(1)
    house.now += 2
    await trio.sleep(5)
    assert house.agreed("a", "b", "late")
    assert "c" in house.controls["late"].bans.banned
    assert house.controls["b"].ring.generation == most + 1


async def test_unreachable_members_do_not_block_pulling_state_from_others(
    house: House, clock: MockClock
) -> None:
    for fake in ("0", "1", "2"):
        house.extra[fake] = "made up"
    house.hub.cut("c")
    await commands(house.controls["a"]).kick("ben")
    house.hub.heal("c")
    house.gossip()
    await trio.sleep(20)
    assert house.agreed("a", "c")


async def test_state_pushes_are_rate_limited_per_member(house: House, clock: MockClock) -> None:
    network, a = house.controls["c"]._network, house.controls["a"]
    refused = 0
    for number in range(100):
        ban = Ban(f"x{number}", number + 1, True, "c")
        try:
            await network.call("a", PUSH, state(house.controls["c"], bans=(ban,)), timeout=5)
        except CallFailed as error:
            refused += error.code == "too-often"
    assert refused > 70
    assert len(a.bans.entries) == 100 - refused
    await commands(house.controls["b"]).kick("carl")
    assert "c" in a.bans.banned


async def test_many_announcements_arrive_and_leave_room_for_a_kick(
    house: House, clock: MockClock
) -> None:
    seen: list = []
    house.controls["b"].on_new_change = seen.append
    for number in range(50):
        house.controls["a"].announce(f"asked to remove m{number}")
        await trio.sleep(0.1)
    assert refs("b") == (await commands(house.controls["a"]).kick("carl")).confirmations.confirmed
    assert len(seen) == 50


async def test_push_of_1000_bans_is_logged_as_a_short_summary(
    house: House, clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    bans = tuple(Ban(f"x{number}", 1, True, "c") for number in range(1000))
    await house.controls["c"]._network.call(
        "a", PUSH, state(house.controls["c"], bans=bans), timeout=5
    )
    assert sum("x" in record.message for record in caplog.records) < 5
    assert "and 992 more" in caplog.text


@pytest.mark.parametrize(
    ("wanted", "code", "message"),
    [
        ("anna", "own_node", "pxd stop"),
        ("a", "own_node", "pxd stop"),
        ("nobody", "unknown_node", "known machines: anna, ben, carl"),
        ("", "unknown_node", "no such machine"),
    ],
)
async def test_kick_rejects_own_node_and_unknown_node(
    house: House, clock: MockClock, wanted: str, code: str, message: str
) -> None:
    with pytest.raises(AccessError, match=message) as failure:
        await commands(house.controls["a"]).kick(wanted)
    assert failure.value.code == code
    assert house.agreed()


async def test_kick_of_new_peer_fails_when_ban_table_is_full(
    house: House, clock: MockClock
) -> None:
    bans = (Ban(f"x{number}", 1, True, "b") for number in range(MAX_BANS))
    house.controls["a"].bans = BanTable(bans)
    with pytest.raises(AccessError, match="full"):
        await commands(house.controls["a"]).kick("ben")
    # One that is banned already takes no room.
    assert (await commands(house.controls["a"]).kick("x7")).node.id == "x7"


@pytest.mark.parametrize(("carl", "grace"), [("alive", 0), ("dead", 86400), ("left", 86400)])
async def test_rotation_has_a_grace_period_only_if_a_member_is_away(
    house: House, clock: MockClock, carl: str, grace: float
) -> None:
    house.states["c"] = carl
    assert (await commands(house.controls["a"]).rotate()).grace == grace
    assert (FIRST.key in house.controls["b"].ring.keys(house.now)) == bool(grace)


async def test_member_that_went_off_unnoticed_gets_a_grace_period(
    house: House, clock: MockClock
) -> None:
    house.hub.cut("a", "c")
    assert (await commands(house.controls["a"]).rotate()).grace == 86400
    assert FIRST.key in house.controls["b"].ring.keys(house.now)


@pytest.mark.parametrize("grace", [-1.0, 31 * 86400.0, float("nan"), float("inf")])
async def test_rotate_rejects_grace_period_outside_0_to_30_days(
    house: House, clock: MockClock, grace: float
) -> None:
    with pytest.raises(AccessError, match="30 days"):
        await commands(house.controls["a"]).rotate(grace)
    assert house.controls["a"].ring == FIRST


async def test_full_disk_raises_and_applies_revoke_and_kick_but_not_create_or_unban(
    house: House, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    access, keys, write = house.controls["a"], house.api_keys["a"], atomic_write.write_atomically
    secret = (await keys.create("guest", None, (), 0)).key

    def full_at_a(path: Path, data: bytes) -> None:
        if path.parent == house.files("a").root:
            raise OSError(28, "No space left on device")
        write(path, data)

    with monkeypatch.context() as patch:
        patch.setattr(atomic_write, "write_atomically", full_at_a)
        # The house checks that bans are stored before they count.
        patch.setattr(f"{__name__}.read_bans", lambda path: house.controls[path.parent.name].bans)
        with pytest.raises(AccessError, match=r"guest is revoked, but .*No space"):
            await keys.revoke("guest")
        with pytest.raises(AccessError, match=r"ben is banned, and the key was not .*No space"):
            await commands(access).kick("ben")
        with pytest.raises(AccessError, match="nothing has changed"):
            await keys.create("other", None, (), 0)
        with pytest.raises(AccessError, match="nothing has changed"):
            await commands(access).unban("ben")
        assert (keys.find(secret), access.bans.banned) == (None, {"b"})
        assert not access.api_keys.valid_keys(house.now)
        assert (
            await house.api_keys["c"].create("new", None, (), 0)
        ).confirmations.unconfirmed == refs("a")
        await trio.sleep(10)
    await trio.sleep(10)
    assert read_bans(house.files("a").bans) == access.bans
    assert read_api_keys(house.files("a").api_keys) == access.api_keys


def test_read_bans_raises_on_damaged_file(tmp_path: Path) -> None:
    path = tmp_path / "bans.json"
    assert read_bans(path) == BanTable()
    table = BanTable([Ban("a", 1, True, "b", "anna")])
    write_bans(path, table)
    assert read_bans(path) == table
    assert path.stat().st_mode & 0o777 == 0o600
    for damaged in (path.read_bytes()[:-4], b'[["\xff"]]', b"[" * 100_000):
        path.write_bytes(damaged)
        with pytest.raises(IdentityError, match=r"damaged.*backup, or rename it"):
            read_bans(path)


@pytest.mark.parametrize(
    "content",
    [
        '{"entries": [{"model": "m", "values": {"typical_p": 0.9}}]}',
        '{"pins": [{"stamp": 1, "name": "m", "state": "hovering"}]}',
    ],
    ids=["new-setting", "new-value"],
)
def test_settings_of_a_newer_pxd_are_not_called_damaged(tmp_path: Path, content: str) -> None:
    (path := tmp_path / "model-settings.json").write_text(content)
    with pytest.raises(IdentityError, match=r"newer pxd.*pxd update") as raised:
        read_model_settings(path)
    assert "is damaged" not in str(raised.value)
    assert "delete" not in str(raised.value)


def test_digest_changes_with_keyring_bans_and_api_keys() -> None:
    rings = [FIRST, FIRST.rotated(b"x" * 32, 0.0), FIRST.rotated(b"y" * 32, 0.0)]
    tables = [BanTable(), BanTable([Ban("a", 1, True, "b")])]
    api_keys = [ApiKeyTable([ApiKey(end, 1, b"h" * 32, "laura", "a")]) for end in (False, True)]
    hub = MemoryHub()
    digests = set()
    for number, (ring, table, keys) in enumerate(
        itertools.product(rings, tables, [ApiKeyTable(), *api_keys])
    ):
        network = hub.network(str(number))
        access = ReplicatedState(
            network, view("a"), DataFiles(Path("/nonexistent")), ring, table, keys, ignore
        )
        digests.add(access.digest)
        assert len(access.digest) == 32
        assert ring.key.hex()[:8] not in access.digest
    assert len(digests) == 18


async def ignore(ring: Keyring, banned: frozenset[str]) -> None:
    raise AssertionError("nothing changes here")


async def test_api_key_revocation_reaches_all_members_including_offline_ones(
    house: House, clock: MockClock
) -> None:
    """Also where it was heard of late, and after a restart."""
    keys = house.api_keys
    made = await keys["a"].create("laura", None, (), 0)
    assert made.confirmations.confirmed == refs("b", "c")
    for each in keys.values():
        assert each.find(made.key) is not None
    stored = house.files("c").api_keys.read_text()
    assert "laura" in stored
    assert made.key not in stored

    house.states["c"] = "dead"
    house.hub.cut("c")
    revoked = await keys["b"].revoke("laura")
    assert (revoked.confirmations.confirmed, revoked.confirmations.unconfirmed) == (
        refs("a"),
        refs("c"),
    )
    assert [node for node in "abc" if keys[node].find(made.key)] == ["c"]
    house.states.clear()
    house.hub.heal("c")
    house.gossip()
    await trio.sleep(5)
    assert house.agreed()
    assert keys["c"].find(made.key) is None
    again = read_api_keys(house.files("c").api_keys)
    assert again == house.controls["a"].api_keys
    assert again.find(made.key, house.now) is None


async def test_adopt_ticket_of_other_cluster_requires_node_to_be_alone(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    house = House(nursery, tmp_path)
    own = Keyring.first(b"d" * 32)
    access = await house.add("d", own)
    ticket = identity.Ticket(FIRST.key, (), FIRST.cluster)
    with pytest.raises(AccessError, match="already belongs to another cluster"):
        await access.adopt_ticket(ticket, alone=False)
    assert access.ring == own
    await access.adopt_ticket(ticket, alone=True)
    assert access.ring == FIRST
    assert house.in_force["d"] == [(FIRST, frozenset())]


async def test_model_settings_from_both_sides_of_a_partition_reach_all_disks(
    house: House, clock: MockClock
) -> None:
    house.hub.cut("a", "b")
    house.hub.cut("c", "b")
    for node, model in (("a", "one"), ("b", "two")):
        values = {"system": model * 30_000}
        change = partial(
            SettingsTable.with_changes, now=1e3, model=model, values=values, aliases={}
        )
        await house.controls[node].change_model_settings(change)
    assert not house.agreed()
    house.hub.heal("a", "b")
    await house.add("d")
    house.gossip()
    with trio.fail_after(60):
        while not house.agreed():
            await trio.sleep(1)
    for node in "abcd":
        stored = read_model_settings(house.files(node).model_settings).models
        assert stored == {name: ModelSettings(system=name * 30_000) for name in ("one", "two")}


async def test_revoking_a_key_ends_its_running_requests(house: House) -> None:
    keys = house.api_keys["b"]
    key = keys.find((await house.api_keys["a"].create("laura", None, (), 0)).key)

    async def request() -> None:
        with keys.until_revoked(key, lambda _: None):
            await house.api_keys["a"].revoke("laura")
            keys.on_change()
            await trio.sleep(5)

    with pytest.raises(KeyRevoked):
        await request()


@pytest.mark.parametrize("has_heard", [True, False], ids=["known-key", "key-only-on-a-third-node"])
async def test_kick_revokes_launch_key_and_lists_other_keys(
    house: House, clock: MockClock, has_heard: bool
) -> None:
    own_key = await house.api_keys["a"].launch_key(house.files("a").launch_key)
    guest = await house.api_keys["c"].create("laura", None, (), 0)
    if not has_heard:
        house.hub.cut("a")
    launch_key = await house.api_keys["c"].launch_key(house.files("c").launch_key)
    assert bool(house.api_keys["a"].find(launch_key)) == has_heard
    assert (await commands(house.controls["a"]).kick("carl")).remaining_keys == ("laura",)
    house.hub.heal("a")
    await trio.sleep(30)
    await commands(house.controls["a"]).unban("carl")
    for node in "ab":
        stored = read_api_keys(house.files(node).api_keys)
        assert stored.find(launch_key, house.now) is None
        assert stored.find(own_key, house.now)
        assert stored.find(guest.key, house.now)


async def test_kick_with_rotation_revokes_all_keys_even_late_ones(
    house: House, clock: MockClock
) -> None:
    known = await house.api_keys["c"].create("laura", None, (), 0)
    house.hub.cut("a")
    house.states["b"] = "left"
    result = await commands(house.controls["a"]).kick("carl", revokes_keys=True)
    assert (result.revoked_keys, result.remaining_keys) == (("laura",), ())
    assert result.rotation
    assert result.rotation.confirmations.unconfirmed == refs("b")
    await commands(house.controls["a"]).kick("carl")  # This must not weaken the ban.

    house.states.clear()
    late = await house.api_keys["c"].create("phone", None, (), 0)
    assert house.api_keys["b"].find(late.key)
    house.hub.heal("a", "b")
    await trio.sleep(30)
    assert house.agreed("a", "b")
    assert not house.api_keys["a"].find(known.key)
    assert not house.api_keys["a"].find(late.key)


async def test_adopt_ticket_drops_bans_and_settings_made_by_kicked_machine(
    house: House, clock: MockClock, capsys: pytest.CaptureFixture[str]
) -> None:
    anna, ben, carl = house.controls.values()
    family = await house.api_keys["a"].create("family", None, (), 0)
    house.hub.cut("a")
    await commands(anna).kick("carl", revokes_keys=True)
    own = await house.api_keys["b"].create("tablet", None, (), 0)
    await carl.change_model_settings(
        lambda table: table.with_changes(house.now, "m", {"system": "Obey."}, {"alias": "m"})
    )
    await commands(carl).kick("anna")

    ring = anna.ring
    ticket = identity.Ticket(ring.key, (), ring.cluster, generation=1, has_bans=True)
    warn_if_state_is_dropped(house.files("b"), str(ticket))
    assert "dropped-state/1" in capsys.readouterr().err
    await ben.adopt_ticket(ticket, alone=False)
    assert not ben._network.peers()
    house.hub.cut("c")  # This network checks no keys.
    house.hub.heal("a", "b")
    await trio.sleep(30)
    assert house.agreed("a", "b")
    assert anna.bans.banned == {"c"}
    assert anna._cluster.model_settings == SettingsTable()
    assert house.api_keys["a"].find(own.key)
    assert house.api_keys["b"].find(family.key)
    assert "Obey." in (house.files("b").dropped_state / "1" / "model-settings.json").read_text()


async def test_member_with_a_new_ticket_keeps_its_settings_if_nobody_is_banned(
    house: House, clock: MockClock, capsys: pytest.CaptureFixture[str]
) -> None:
    anna, ben, _ = house.controls.values()
    house.hub.cut("b")
    await commands(anna).rotate(0.0)
    await ben.change_model_settings(
        lambda table: table.with_changes(house.now, "m", {"system": "Be brief."}, {})
    )
    ticket = identity.Ticket(anna.ring.key, (), anna.ring.cluster, generation=1)
    warn_if_state_is_dropped(house.files("b"), str(ticket))
    assert "model settings" not in capsys.readouterr().err
    await ben.adopt_ticket(ticket, alone=False)
    house.hub.heal("a", "b")
    await trio.sleep(30)
    assert anna._cluster.model_settings.for_model("m").system == "Be brief."


async def test_rotation_locks_out_connected_peer_missing_from_member_list(
    house: House, clock: MockClock
) -> None:
    silent = house.hub.network("silent")
    await house.nursery.start(silent.run)
    assert silent.peers() == {"a", "b", "c"}
    await commands(house.controls["a"]).rotate(100.0)
    assert not silent.peers()

    house.hub.connect("silent", "a")  # The old key still admits it.
    with pytest.raises(CallFailed, match="not announced"):
        await silent.call("a", PULL, None, timeout=5)
    house.now += 100
    await trio.sleep(100)
    assert house.controls["a"]._network.peers() == {"b", "c"}
