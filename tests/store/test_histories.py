"""Random histories of commands and faults, on real stores.

A machine that is away has its own table of names, and takes commands. After each step:
- a model that was complete still is, unless it was removed;
- what a machine could serve alone, it still can, unless `pxd rm` or a lack of room took it, or its
  files failed their test;
- no foreign file has changed.

Once the faults end, every machine has the right bytes of what the plan needs.
"""

import math
import os
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_entry import Phase
from pxd.cluster.partial_copies import apply_fallbacks, is_complete
from pxd.models.errors import ModelError
from pxd.models.shards import read_tensor_spans
from pxd.models.stamps import stamp_of
from pxd.store.core import updates
from pxd.store.core.chunks import mask_of_bytes
from pxd.store.core.manifest import Manifest
from pxd.store.disk.disk import Disk
from pxd.store.disk.hashing import FileHasher
from pxd.store.importers.local import import_path
from tests.models.files import write_random
from tests.store.home import LAYER_BYTES, LAYERS, MODEL, Home, Machine, intact_layers

OTHER = "acme/other"
NUM_STEPS = 50
ROOMY = 100 * LAYER_BYTES
NUM_SEEDS = int(os.environ.get("PXD_TEST_HISTORIES", "8"))
"""`PXD_TEST_HISTORIES=200` runs more histories than the default."""


class History:
    def __init__(self, home: Home, seed: int) -> None:
        self.home = home
        self.rng = random.Random(seed)
        self.originals: dict[str, tuple[Manifest, Path]] = {}
        self.complete: dict[str, int] = {}
        """The lineage of each name. Of two first pulls that meet, either may be renamed."""
        self.served_alone: dict[tuple[Machine, str], str] = {}
        """The revision with which a machine could last serve a name by itself."""
        self.failed: set[tuple[str, str]] = set()
        self.short_of_room: set[Machine] = set()
        own = self.remember(write_random(home.root / "own", seed=99))
        self.sources = {MODEL: MODEL, OTHER: OTHER, "own": str(own)}
        self.remember(home.upload(1, name=OTHER))
        first = self.remember(home.upload())
        if self.rng.random() < 0.3:
            home.cache(first)
        self.foreign = self.foreign_stamps()

    def remember(self, directory: Path) -> Path:
        manifest = import_path(directory, FileHasher()).manifest
        self.originals[manifest.revision] = manifest, directory
        return directory

    def foreign_stamps(self) -> dict[Path, object]:
        paths = (path for name in ("own", "cache") for path in (self.home.root / name).rglob("*"))
        return {path: stamp_of(path) for path in paths}

    def command(self, machine: Machine, call: Callable[[], Awaitable[object]]) -> None:
        """Run a command beside all else. It may be refused, and it ends with its machine."""

        async def run() -> None:
            with suppress(ChoiceError, ModelError, OSError):
                await call()

        machine.nursery.start_soon(run)

    async def pull(self, machine: Machine, name: str) -> None:
        if name != "own" or machine is self.home.anna:
            name = self.sources[name]
        self.command(machine, lambda: machine.manager.pull(name))

    async def pin(self, machine: Machine, name: str) -> None:
        reached = list(filter(machine.reaches, self.home.online))
        nodes = self.rng.sample(reached, self.rng.randint(1, len(reached)))
        cuts = [0, *sorted(self.rng.sample(range(1, LAYERS), len(nodes) - 1)), LAYERS]
        placement = {node.name: layers for node, layers in zip(nodes, pairwise(cuts), strict=True)}

        async def pin() -> None:
            self.home.place(placement, await machine.manager.choose(name, []))

        self.command(machine, pin)

    async def unpin(self, _machine: Machine, name: str) -> None:
        self.home.place({}, name)

    async def upload(self, _machine: Machine, name: str) -> None:
        # Few seeds, so that revisions and models share files, and old uploads return.
        seed, note = self.rng.randrange(3), self.rng.choice("ab")
        if name != "own":
            self.remember(self.home.upload(seed, note=note, shards=1 + seed % 2, name=name))

    async def update(self, machine: Machine, name: str) -> None:
        await self.upload(machine, name)
        await self.pull(machine, name)

    async def self_test(self, machine: Machine, name: str) -> None:
        entry = machine.table.entry_of(name)
        failure = self.rng.choice(["", "it gives NaN"])
        if entry and is_complete(entry.next, machine.cluster.live_records()):
            if failure:
                self.failed.add((name, entry.next))
            self.command(machine, lambda: machine.store.end_test(name, entry.next, failure))

    async def cancel(self, machine: Machine, name: str) -> None:
        self.command(machine, lambda: machine.manager.pulls.cancel(name))

    async def remove(self, machine: Machine, name: str) -> None:
        self.home.place({}, name)
        self.command(machine, lambda: machine.remover.remove(name))

    async def free_all_copies_at_once(self, _machine: Machine, name: str) -> None:
        for machine in self.home.online:
            self.served_alone.pop((machine, name), None)
            self.short_of_room.add(machine)
            self.command(machine, lambda machine=machine: machine.manager.pulls.free_copy(name))

    async def stop(self, machine: Machine, _name: str) -> None:
        if len(self.home.online) > 1:
            await machine.stop()

    async def join(self, *_: object) -> None:
        for machine in self.home.machines.values():
            if not machine.is_online:
                await machine.start()

    async def travel(self, machine: Machine, _name: str) -> None:
        if machine.is_away:
            machine.come_back()
        else:
            machine.leave()

    async def drop_by(self, machine: Machine, _name: str) -> None:
        """Stay long enough to learn the names, but not to fetch anything."""
        machine.come_back()
        machine.leave()

    async def crash_soon(self, machine: Machine, _name: str) -> None:
        machine.writes_until_crash = self.rng.randrange(30)

    async def resize_disk(self, machine: Machine, _name: str) -> None:
        machine.capacity = self.rng.choice([3, 4, 6, 9, 100, 100]) * LAYER_BYTES
        machine.is_full = self.rng.random() < 0.15

    async def disturb_hub(self, *_: object) -> None:
        hub = self.home.hub
        hub.fails_after = self.rng.choice([None, None, hub.sent + self.rng.randrange(2 << 20)])
        hub.damaged_offset = self.rng.choice([None, self.rng.randrange(LAYER_BYTES, 2 << 20)])

    async def step(self) -> None:
        frequent = [self.pull, self.pin, self.update, self.self_test, self.join, self.resize_disk]
        rare = [self.unpin, self.upload, self.cancel, self.remove, self.free_all_copies_at_once]
        faults = [self.stop, self.crash_soon, self.crash_soon, self.disturb_hub]
        faults += [self.travel, self.travel, self.travel, self.drop_by]
        action = self.rng.choice([*frequent, *frequent, self.pin, *rare, *faults])
        machine = self.rng.choice(self.home.online)
        name = self.rng.choice([MODEL, MODEL, MODEL, OTHER, "own"])
        print(action.__name__, machine.name, name)
        await action(machine, name)
        self.short_of_room |= {each for each in self.home.online if each.capacity < ROOMY}
        await trio.sleep(self.rng.choice([0.01, 0.01, 1, 5]))
        if not self.home.online:
            await self.join()

    def is_on_the_disks(self, revision: str, disks: list[Disk]) -> bool:
        """Whether each byte is right on some disk, and listed there after a restart."""
        manifest, original = self.originals[revision]
        for file in manifest.files:
            blobs = [disk.blobs[file.sha256] for disk in disks if file.sha256 in disk.blobs]
            copies = [(blob.present, blob.path.read_bytes()) for blob in blobs if blob.present]
            expected = (original / file.name).read_bytes()
            tensors = read_tensor_spans(original / file.name) if file.is_weights else {}
            for begin, end in ((0, file.header_size), *tensors.values()):
                listed = (data for mask, data in copies if not mask_of_bytes(begin, end) & ~mask)
                if not any(data[begin:end] == expected[begin:end] for data in listed):
                    return False
        return any(revision in disk.copies for disk in disks)

    def check_alone(self, machine: Machine, disk: Disk) -> None:
        """Compare what a machine could serve if the others went now with what it could before."""
        records = [machine.cluster.record]
        names = tuple(updates.advance(entry, records) for entry in machine.table.names)
        table = apply_fallbacks(replace(machine.table, names=names), records)
        now = {
            entry.name: entry.served
            for entry in table.names
            if is_complete(entry.served, records) and self.is_on_the_disks(entry.served, [disk])
        }
        has_made_room = machine.num_holes > 0 and machine in self.short_of_room
        for (owner, name), revision in list(self.served_alone.items()):
            if owner is not machine or name in now:
                continue
            if table.entry_of(name).is_replacing and len(machine.cluster.live_records()) > 1:
                continue  # Its old files serve only once it is alone.
            is_excused = name in machine.removed or (name, revision) in self.failed
            lacks_room = has_made_room or (
                table.entry_of(name).is_replacing and machine in self.short_of_room
            )
            assert is_excused or lacks_room or machine.is_full, (
                f"{machine.name} has lost {name}: {table.entry_of(name)}"
            )
            del self.served_alone[machine, name]
        self.served_alone |= {(machine, name): revision for name, revision in now.items()}
        machine.removed.clear()
        machine.num_holes = 0
        self.short_of_room.discard(machine)

    def check(self) -> None:
        assert self.foreign_stamps() == self.foreign
        table = self.home.table
        disks = [Disk(machine.files.store) for machine in self.home.machines.values()]
        for disk in disks:
            disk.load()
        for machine, disk in zip(self.home.machines.values(), disks, strict=True):
            for name in machine.removed:
                self.complete.pop(name, None)
            if machine.is_online:
                self.check_alone(machine, disk)
        for entry in table.names:
            if not entry.current:
                continue
            if not self.is_on_the_disks(entry.current, disks):
                assert self.complete.get(entry.name) != entry.lineage, entry
            elif is_complete(
                entry.current, [member.record for member in self.home.members.values()]
            ):
                self.complete[entry.name] = entry.lineage

    async def end_faults(self) -> None:
        home = self.home
        home.hub.fails_after = home.hub.damaged_offset = None
        for machine in home.machines.values():
            machine.capacity = 1 << 30
            machine.is_full = False
            machine.writes_until_crash = math.inf
            machine.come_back()
        await self.join()
        await trio.sleep(45)
        # An unfinished download of files that the hub has dropped needs another pull.
        for name in {MODEL, OTHER} & home.table.sources.keys():
            await home.anna.manager.pull(name)
        await trio.sleep(45)

    async def check_settled(self) -> None:
        home = self.home
        assert all(entry.phase != Phase.FETCHING for entry in home.table.names)
        # Machines that were apart may have given one name to different files.
        assert all(name.startswith(("demo", *self.sources)) for name in home.table.sources)
        for name, placement in home.placements.items():
            _, original = self.originals[home.table.revision_of(name)]
            for node, layers in placement.items():
                directory = await home.machines[node].load(name)
                assert intact_layers(directory, original) >= {*range(*layers)}
                assert home.machines[node].copy(name).proof == "proven"
        named = [revision for entry in home.table.names for revision in entry.revisions]
        files = {file.sha256 for key in named for file in self.originals[key][0].files}
        for machine in home.online:
            assert {path.name[:64] for path in machine.files.store.glob("blobs/*")} <= files


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(NUM_SEEDS))
async def test_complete_model_stays_complete_under_random_commands_and_faults(
    clock: MockClock, home: Home, seed: int
) -> None:
    history = History(home, seed)
    for _ in range(NUM_STEPS):
        await history.step()
        history.check()
    await history.end_faults()
    history.check()
    await history.check_settled()
