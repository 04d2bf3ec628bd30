"""Machines with real stores on disks of their own, a local hub, and a network in memory.

Tests make the plans. No executor runs.
"""

import errno
import hashlib
import math
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from pxd.admin.operations.downloads import Downloads
from pxd.admin.operations.remove_model import ModelRemover
from pxd.admin.operations.variants import Variants
from pxd.cluster.former_members import make_former_member
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.plans import Epoch, ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.cluster.records import ModelDemand, NodeRecord
from pxd.models.shards import read_tensor_spans
from pxd.planning.model import Layout
from pxd.serving.model_manager.helper_processes import HelperProcesses
from pxd.serving.model_manager.manager import ModelManager
from pxd.settings import DataFiles
from pxd.store.disk import space, writes
from pxd.store.transfer.transfers import Transfers
from tests.control.leader import description
from tests.models.fake_hub import Hub, local_hub
from tests.models.files import LAYER_KIB, write_random
from tests.serving.views import NOW, Described, Member, view
from tests.support.memory_network import MemoryHub
from tests.support.specs import spec

MODEL = "acme/tiny"
LAYERS = 4
LAYER_BYTES = LAYER_KIB << 10
HALVES = {"anna": (0, 2), "ben": (2, 4)}


class Crash(BaseException):
    """The machine has lost its power."""


class Machine:
    def __init__(self, home: "Home", name: str) -> None:
        self.home = home
        self.name = name
        self.files = DataFiles(home.root / name)
        self.files.root.mkdir()
        self.table = SettingsTable()
        self.capacity = 1 << 30
        self.is_full = False
        """Another program has taken even the reserve."""
        self.writes_until_crash = math.inf
        self.is_online = False
        self.is_away = False
        """It may be on, but reaches no other machine."""
        self.members: dict[str, Member] = {}
        self.removed: set[str] = set()
        """The names whose removal it has heard of."""
        self.num_holes = 0
        self.received = 0
        """Bytes from peers."""
        self.reloaded: list[str] = []
        self.describe = AsyncMock(return_value=description())

    async def start(self) -> None:
        await self.home.nursery.start(self._run)

    async def _run(self, task_status: Any) -> None:
        home = self.home
        home.members[self.name] = Member(NodeRecord(id=self.name, name=self.name, seniority=1))
        self.members[self.name] = home.members[self.name]
        gossip = Described(self.name, self.members, home.notify)
        self.cluster = view(self.name, gossip=gossip, clock=lambda: NOW + trio.current_time())
        self.network = home.network.network(self.name)
        self.writes_until_crash = math.inf
        self._stopped = trio.Event()
        try:
            async with trio.open_nursery() as self.nursery:
                self._build_services()
                self.is_online = True
                home.replicate()
                await self.nursery.start(self.network.run)
                await self.nursery.start(
                    self.manager.run, AsyncMock(side_effect=self.reloaded.append)
                )
                self.nursery.start_soon(self.remover.run)
                task_status.started()
        except* Crash:
            home.num_crashes += 1
        self.is_online = False
        home.members[self.name].state = "dead"
        home.replicate()
        self._stopped.set()

    def _build_services(self) -> None:
        async def set_entry(entry: ModelEntry) -> None:
            self.count_write()
            self.table = self.table.with_entry(entry)
            self.home.replicate()
            await trio.lowlevel.checkpoint()

        async def on_frame(peer: str, frame: Any, body: Any) -> None:
            self.received += len(body)
            self.store.sources.receiver.on_frame(peer, frame, self.home.tamper(peer, bytes(body)))

        async def unload(name: str) -> None:
            cluster.update(demands=(ModelDemand(name, 0, keep_alive_s=0),))

        cluster = self.cluster
        self.store_settings = AsyncMock()
        self.manager = ModelManager(
            self.network,
            cluster,
            self.files,
            self.describe,
            HelperProcesses(cluster),
            set_entry,
            self.store_settings,
            self.change_model_settings,
            self.nursery,
        )
        self.store = self.manager.store
        kv_offload = self.files.kv_offload
        self.downloads = Downloads(self.network, cluster, self.manager.pulls)
        self.variants = Variants(cluster, self, self.manager)
        self.remover = ModelRemover(
            self.network, cluster, self.manager, self.variants, unload, kv_offload
        )
        self.network.on_frame(on_frame)

    async def change_model_settings(self, change: Callable[[SettingsTable], SettingsTable]) -> None:
        self.table = change(self.table)
        self.home.replicate()
        await trio.lowlevel.checkpoint()

    async def stop(self) -> None:
        self.nursery.cancel_scope.cancel()
        await self._stopped.wait()

    def leave(self) -> None:
        self.is_away = True
        self.home.network.cut(self.name, *self.home.machines)
        self.home.replicate()

    def come_back(self) -> None:
        self.is_away = False
        for machine in self.home.machines.values():
            if not machine.is_away:
                self.home.network.heal(self.name, machine.name)
        self.home.replicate()

    def reaches(self, other: "Machine") -> bool:
        return other is self or (other.is_online and not (self.is_away or other.is_away))

    def count_write(self) -> None:
        self.writes_until_crash -= 1
        if self.writes_until_crash < 0:
            raise Crash

    @property
    def used_bytes(self) -> int:
        return space.used_bytes(self.files.store.glob(f"blobs/{'?' * 64}"))

    def copy(self, name: str = MODEL) -> ModelOnDisk:
        copies = (copy for copy in self.cluster.record.models if copy.name == name)
        return next(copies, ModelOnDisk(name))

    async def pull(self, source: object = MODEL, **options: Any) -> str:
        name = (await self.manager.pull(str(source), **options)).name
        with trio.fail_after(300):
            await self.manager.wait_until_pulled(self.table.model_of(name))
        return name

    async def load_alone(self, name: str = MODEL) -> Path:
        """Leave the house, and wait for all layers there."""
        self.leave()
        self.home.on_demand = True
        self.home.place({self.name: (0, LAYERS)}, name)
        await trio.sleep(1)
        return await self.load(name)

    async def load(self, name: str = MODEL) -> Path:
        """Wait for the files of this machine's stage."""
        model = self.cluster.get_model_plan(name)
        [stage] = [stage for stage in model.pipelines[0].stages if stage.node == self.name]
        opened = self.store.open_stage(model, stage, lambda *_: None, reread=False)
        with trio.fail_after(300):
            async with opened as files:
                return files.directory


class Home:
    def __init__(self, root: Path, nursery: trio.Nursery, hub: Hub) -> None:
        self.root = root.resolve()
        self.nursery = nursery
        self.hub = hub
        self.network = MemoryHub()
        self.members: dict[str, Any] = {}
        self.machines = {name: Machine(self, name) for name in ("anna", "ben", "carl")}
        self.anna, self.ben, self.carl = self.machines.values()
        self.placements: dict[str, dict[str, tuple[int, int]]] = {}
        self.table = SettingsTable()
        """That of the machines at home."""
        self.planned: dict[str, ModelPlan] = {}
        self.on_demand = False
        self.shares_folders = False
        self.layout = Layout(draft_bytes=1)
        self.tamper: Callable[[str, bytes], bytes] = lambda _sender, data: data
        self.num_crashes = 0
        self._num_uploads = 0

    @property
    def online(self) -> list[Machine]:
        return [machine for machine in self.machines.values() if machine.is_online]

    def notify(self) -> None:
        """Do the work of the leader. A machine that is away plans what it runs alone."""
        for machine in self.online:
            table = machine.cluster.effective_settings
            planned = {
                name: ModelPlan(
                    name=name,
                    spec=spec(LAYERS, revision=table.revision_of(name)),
                    pipelines=(PipelinePlan(name, _stages(placement, self.layout)),),
                    on_demand=self.on_demand,
                )
                for name, placement in self.placements.items()
                if not machine.is_away or placement.keys() == {machine.name}
            }
            machine.cluster.plan = Plan(Epoch(1, "anna", 1), tuple(planned.values()))
            machine.cluster.changed.notify()
            if not machine.is_away:
                self.planned = planned

    def replicate(self) -> None:
        """Do the work of gossip."""
        for machine in self.online:
            former = []
            for name, member in self.members.items():
                other = self.machines[name]
                if machine.reaches(other):
                    machine.members[name] = member
                    machine.table = machine.table.merge(other.table)
                else:
                    machine.members[name] = Member(member.record, "dead")
                    former.append(make_former_member(member.record, "dead", 0, 0.0))
            machine.cluster.model_settings = machine.table
            machine.removed |= {entry.name for entry in machine.table.names if not entry.current}
            member = self.members[machine.name]
            member.record = replace(member.record, former_members=tuple(former))
            if not machine.is_away:
                self.table = machine.table
        self.notify()

    def place(self, placement: dict[str, tuple[int, int]], name: str = MODEL) -> None:
        """Plan a model on these layers of these machines, or without any unload it."""
        self.placements[name] = placement
        if not placement:
            del self.placements[name]
        self.replicate()

    async def pin(self, placement: dict[str, tuple[int, int]], source: object = MODEL) -> str:
        name = await self.anna.manager.choose(str(source), [])
        self.place(placement, name)
        for node in placement:
            await self.machines[node].load(name)
        await trio.sleep(1)
        return name

    def upload(self, seed: int = 0, *, note: str = "", shards: int = 1, name: str = MODEL) -> Path:
        """Publish a new commit, after which the earlier ones are gone."""
        self._num_uploads += 1
        directory = write_random(self.root / f"upload{self._num_uploads}", seed=seed, shards=shards)
        (directory / "chat_template.jinja").write_text(f"{{# {note} #}}")
        self.hub.publish(name, directory)
        self.hub.commit = f"{self._num_uploads:040}"
        return directory

    def cache(self, upload: Path) -> Path:
        """Have another program download a commit. Return the snapshot."""
        repository = self.root / "cache" / "models--acme--tiny"
        snapshot = repository / "snapshots" / self.hub.commit
        snapshot.mkdir(parents=True)
        (repository / "blobs").mkdir(exist_ok=True)
        for file in upload.iterdir():
            blob = repository / "blobs" / hashlib.sha256(file.read_bytes()).hexdigest()
            (snapshot / file.name).symlink_to(shutil.copy(file, blob))
        return snapshot

    def machine_at(self, path: Path) -> Machine:
        return self.machines[path.relative_to(self.root).parts[0]]


def _stages(placement: dict[str, tuple[int, int]], layout: Layout) -> tuple[StagePlan, ...]:
    return tuple(StagePlan(node, *layers, layout=layout) for node, layers in placement.items())


def intact_layers(directory: Path, original: Path) -> set[int]:
    """Compare the bytes of each layer, without asking the store."""
    layers = set(range(LAYERS))
    for file in original.glob("*.safetensors"):
        expected = file.read_bytes()
        actual = (directory / file.name).read_bytes() if (directory / file.name).exists() else b""
        for name, (begin, end) in read_tensor_spans(file).items():
            if ".layers." in name and actual[begin:end] != expected[begin:end]:
                layers.discard(int(name.split(".")[2]))
    return layers


def _simulate_disks(home: Home, patch: pytest.MonkeyPatch) -> None:
    def write(name: str, call: Callable[..., None], path: Path, *args: Any, **options: Any) -> None:
        machine = home.machine_at(path)
        machine.count_write()
        machine.num_holes += int(name == "punch_hole")
        if machine.is_full and name in ("replace_file", "write_at"):
            raise OSError(errno.ENOSPC, "No space left on device")
        call(path, *args, **options)

    def room(path: Path) -> int:
        machine = home.machine_at(path)
        return machine.capacity - machine.used_bytes

    find_anywhere = Transfers.find_locally

    async def find_locally(self: Transfers, files: Any) -> bool:
        """The user's folders and the hub's cache are on anna, unless they are shared."""
        can_see = home.shares_folders or self is home.anna.store.sync.transfers
        return can_see and await find_anywhere(self, files)

    for name in ("replace_file", "write_at", "delete", "punch_hole"):
        patch.setattr(writes, name, partial(write, name, getattr(writes, name)))
    patch.setattr("os.fsync", lambda _: None)
    patch.setattr(space, "room", room)
    patch.setattr(Transfers, "find_locally", find_locally)


@asynccontextmanager
async def open_home(root: Path) -> AsyncIterator[Home]:
    """Start anna and ben."""
    with pytest.MonkeyPatch.context() as patch, local_hub({}, patch) as hub:
        patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(root / "cache"))
        patch.setenv("OLLAMA_MODELS", str(root / "ollama"))
        patch.setattr("pxd.store.importers.hub_repository.RETRY_PAUSES_S", ())
        async with trio.open_nursery() as nursery:
            home = Home(root, nursery, hub)
            _simulate_disks(home, patch)
            await home.anna.start()
            await home.ben.start()
            yield home
            nursery.cancel_scope.cancel()
