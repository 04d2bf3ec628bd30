"""Runs the real `Node`, with default options, on a simulated `Platform`."""

import json
import shutil
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import trio
from msgspec.structs import asdict, replace

from pxd import identity
from pxd.cluster.records import Device
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.daemon.node import Node
from pxd.daemon.node_platform import Platform
from pxd.daemon.startup import load_identity
from pxd.executors.protocol import ModelDescription
from pxd.machine.memory_budget import Ram, assign_memory_offers
from pxd.p2p.transport.noise import peer_id_of
from pxd.planning.machines import find_machine
from pxd.settings import Settings
from pxd.units import GIB
from tests.simulation.executor import Executor
from tests.simulation.kernel import Call, Process
from tests.simulation.models import Tokenizer
from tests.simulation.network import Network
from tests.simulation.scenario import Event
from tests.support.arithmetic import Disk

if TYPE_CHECKING:
    from tests.simulation.household import Household

ASGI_SCOPE = {
    "type": "http",
    "http_version": "1.1",
    "scheme": "http",
    "query_string": b"",
    "client": ("127.0.0.1", 1),
    "server": ("127.0.0.1", 2),
}


class Machine:
    """`hardware` is a name of `pxd plan`. A PC has its GiB of RAM after a colon."""

    def __init__(self, house: "Household", name: str, hardware: str, root: Path) -> None:
        self.name = name
        self.world = house.world
        self.models = house.models
        self.judge = house.judge
        self.lan = house.lan
        chip, _, ram_gib = hardware.partition(":")
        self.devices = make_hypothetical_node(
            name, find_machine(chip), ram_gib=float(ram_gib or 0)
        ).devices
        # Later machines are further away. Otherwise jitter would choose among equal ones.
        self.latency_s = 0.0003 if ram_gib else 0.001 * (1 + len(self.lan))
        self.hidden_state_s = 0.0
        """The time to send a token's hidden state at its real size."""
        self.settings = Settings(data_dir=root / name, name=name)
        self.is_awake = self.is_away = self.is_deaf = False
        self.game_bytes = 0
        self.faults: dict[str, Event] = {}
        """What is wrong with the engines of each model here."""
        self.version = 1
        self.works_until = self.worked_s = 0.0
        self.kv_on_disk: dict[tuple, Disk] = defaultdict(Disk)
        self._clear()

        files = self.settings.files
        identity.prepare_data_dir(files.root)
        if first := next(iter(self.lan.values()), None):
            shutil.copy(first.settings.files.cluster_key, files.cluster_key)
        self.id = peer_id_of(load_identity(self.settings).node_seed)
        files.peers.write_text("[1]")
        self.lan[self.id] = self

    def _clear(self) -> None:
        self.process: Process | None = None
        self.network: Network | None = None
        self.executors: list[Executor] = []
        self.has_started = False

    @property
    def is_up(self) -> bool:
        return self.has_started and self.is_awake

    def reaches(self, other: "Machine") -> bool:
        is_cut = self.is_away or other.is_away or other.is_deaf
        return self is other or (self.is_awake and other.is_awake and not is_cut)

    def talks_with(self, other: "Machine") -> bool:
        ours, theirs = self.network, other.network
        is_refused = ours and theirs and not (ours.admits(theirs) and theirs.admits(ours))
        return self.reaches(other) and other.reaches(self) and not is_refused

    def list_online(self) -> list["Machine"]:
        return [other for other in self.lan.values() if other.is_up and self.talks_with(other)]

    def usable_bytes(self, device: Device) -> int:
        """Return what other programs leave."""
        system_bytes = 600 << 20 if device.has_own_memory else 3 * GIB
        return device.memory - system_bytes - (self.game_bytes if device is self.devices[0] else 0)

    def free_bytes(self, device: Device) -> int:
        held = (executor.held_bytes for executor in self.executors if executor.device is device)
        return self.usable_bytes(device) - sum(held)

    def start(self) -> None:
        self.is_awake = True
        self.process = Process(self.world, self.name, self._main, self._on_exit)

    def take_ticket(self, member: "Machine") -> None:
        """Do to the data directory what `pxd start --join` does, while pxd is stopped."""
        load_identity(replace(self.settings, join=member.node.ticket()))

    def kill(self) -> None:
        if self.process:
            self.process.kill()

    def spawn(self, work: Call, *args: object) -> None:
        """Run a program on this machine. It sleeps and ends with the daemon."""
        self.process.run_sync_soon(trio.lowlevel.spawn_system_task, work, *args)

    async def post(
        self,
        path: str,
        body: object,
        key: str = "",
        on_data: Callable[[bytes], object] = len,
        method: str = "POST",
    ) -> bytes:
        """Call the real ASGI app, as the owner or with an API key. Return the body."""
        headers = {"host": "localhost", "content-type": "application/json"}
        if key:
            headers["authorization"] = f"Bearer {key}"
        else:
            headers["x-pxd-control"] = self.node.control_token
        path, _, query = path.partition("?")
        scope = ASGI_SCOPE | {"method": method, "path": path, "state": {}}
        scope["query_string"] = query.encode()
        scope["headers"] = [(name.encode(), value.encode()) for name, value in headers.items()]
        unread = [{"type": "http.request", "body": json.dumps(body).encode()}]
        sent = []

        async def receive() -> dict:
            return unread.pop() if unread else await trio.sleep_forever()

        async def send(message: dict) -> None:
            sent.append(message)
            on_data(message.get("body", b""))

        await self._app(scope, receive, send)
        assert sent[0]["status"] != 500, sent
        return b"".join(message["body"] for message in sent[1:])

    async def _main(self) -> None:
        memory = _MemoryReader(self)
        async with trio.open_nursery() as nursery:
            platform = Platform(
                network=Network(self),
                serve_http=self._serve_http,
                devices=assign_memory_offers(
                    self.settings, memory.devices, await memory.read_ram(0)
                ),
                software=f"{self.devices[0].kind} {self.version}",
                executors=_Executors(self, nursery),
                tokenizer_type=Tokenizer,
                memory=memory,
                clock=self.world.wall_clock,
                read_cost=self.models.read_cost,
                store_speeds=lambda _: None,
                dry_run_start=_dry_run_start,
            )
            self.node = Node(self.settings, load_identity(self.settings), platform, nursery)
            await self.node.run(self._on_started)

    async def _serve_http(
        self,
        app: Call,
        *_: object,
        shutdown: trio.Event,
        task_status: trio.TaskStatus,
        **__: object,
    ) -> None:
        self._app = app
        task_status.started("http://localhost")
        await shutdown.wait()

    def _on_started(self, _: object) -> None:
        self.has_started = True

    def _on_exit(self, error: BaseException | None) -> None:
        self._clear()
        self.judge.on_exit(self, error)


async def _dry_run_start() -> list[str]:
    await trio.sleep(1)
    return []


class _MemoryReader:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.devices = self._measure()

    def _measure(self) -> list[Device]:
        machine = self._machine
        return [
            replace(
                device, free=max(0, machine.free_bytes(device)) if device.has_own_memory else None
            )
            for device in machine.devices
        ]

    async def read_gpus(self, _devices: Sequence[Device]) -> list[Device]:
        await trio.sleep(0.1)
        return self._measure()

    async def read_ram(self, _gpu_weight_bytes: int) -> Ram:
        host = self._machine.devices[-1]
        return Ram(host.memory, self._machine.usable_bytes(host))


class _Executors:
    """Stands in for `ReadyExecutors`."""

    def __init__(self, machine: Machine, nursery: trio.Nursery) -> None:
        self._machine = machine
        self._nursery = nursery

    async def describe(self, path: Path, _variant: object, **_: object) -> ModelDescription:
        await trio.sleep(1)
        cost = self._machine.models.read_cost(path)
        fields = ModelDescription.__struct_fields__
        sizes = {name: value for name, value in asdict(cost).items() if name in fields}
        return ModelDescription(layers=cost.layers, **sizes)

    @asynccontextmanager
    async def open(self, path: Path, device: int, _kind: str) -> AsyncIterator[Executor]:
        async def run() -> None:
            with scope:
                await executor.run()

        scope = trio.CancelScope()
        executor = Executor(self._machine, path, self._machine.devices[device])
        self._machine.executors.append(executor)
        self._nursery.start_soon(run)
        try:
            yield executor
        finally:
            scope.cancel()
            self._machine.executors.remove(executor)

    async def keep_ready(self, _is_wanted: bool) -> None:
        """Executors start at once."""

    def expect_model(self, *_: object) -> None:
        """Executors start at once."""
