"""Real daemons that are started, killed, frozen and started again."""

import json
import signal
from collections.abc import Callable, Container, Sequence
from pathlib import Path
from typing import Any

import httpx
import msgspec
import psutil
import trio

from pxd.cluster.records import Device
from tests.checks.bench.bench import say
from tests.checks.fault_injection.served_model import ServedModel
from tests.checks.fault_injection.testbed import NodeEnv
from tests.support.daemon_process import PXD, DaemonProcess
from tests.support.errors import BenchError
from tests.support.processes import Program, executors_among

NAMES = ("ann", "bob", "cat", "dan", "eve", "fay")
RUN_VARIABLE = "PXD_CHAOS"
"""An environment variable that daemons hand on to whatever they start."""

START_S = 90.0
END_S = 60.0
COMMAND_S = 60.0
POLL_S = 0.1
STATUS_S = 5.0

Status = dict[str, Any]


class Node:
    """A daemon that can be restarted; each start is a new `incarnation`.

    `responsive` is true while clients may expect it to respond. `frozen` lists the intervals in
    which it was stopped, on trio's clock; an open one ends at infinity.
    """

    def __init__(self, name: str, root: Path, env: NodeEnv, options: Sequence[str]) -> None:
        self.name = name
        self.env = env
        self.incarnation = 0
        self.responsive = False
        self.frozen: list[tuple[float, float]] = []
        self.id = ""
        self._root = root
        self.options = options
        self._program: Program | None = None

    @property
    def program(self) -> Program:
        if self._program is None:
            raise BenchError(f"{self.name} was never started")
        return self._program

    def launch(self, join: str = "", model: str = "") -> None:
        self.incarnation += 1
        options = ["--open", "--http", self.env.http, "--listen", self.env.listen, *self.options]
        self._program = DaemonProcess(
            self.name,
            self.env.data_dir,
            self.logs[-1],
            [*options, "--model", model] if model else options,
            pxd=[*self.env.prefix, *PXD],
            join=join,
            environment={RUN_VARIABLE: str(self._root)},
        )

    async def start(self, join: str = "", model: str = "", *, unlike: str = "") -> None:
        """Launch it and wait until it responds, with an identity `unlike` that one. Raises
        `BenchError` if it does not."""

        async def up() -> bool:
            status = await self.status()
            self.id = status["self"] if status else self.id
            return status is not None and self.id != unlike

        self.launch(join, model)
        await until(up, f"{self.name} responds", START_S, self.program)
        self.responsive = True

    async def status(self) -> Status | None:
        """Its status of the cluster; None if it does not respond."""
        try:
            # Certificates, which plain HTTP has none of, would take longer to read than this.
            async with httpx.AsyncClient(timeout=STATUS_S, verify=False) as client:
                response = await client.get(f"http://{self.env.http}/cluster/status")
        except httpx.TransportError:
            return None
        found: Status = response.raise_for_status().json()
        return found

    async def command(self, *arguments: str) -> str:
        """What a pxd command against this node prints. Raises `BenchError` with what it says."""
        command = [*self.env.prefix, *PXD, *arguments, "--data-dir", str(self.env.data_dir)]
        with trio.move_on_after(COMMAND_S):
            done = await trio.run_process(
                command, capture_stdout=True, capture_stderr=True, check=False
            )
            if done.returncode:
                raise BenchError(done.stderr.decode(errors="replace").strip())
            return done.stdout.decode().strip()
        raise BenchError(f"`pxd {' '.join(arguments)}` does not end")

    def kill(self) -> None:
        self.responsive = False
        self.program.send(signal.SIGKILL)

    async def leave(self) -> None:
        """Ask the daemon to end; returns when it has. Raises `BenchError` if it does not."""
        self.responsive = False
        self.program.send(signal.SIGTERM)
        await until(self._ended, f"{self.name} ends after SIGTERM", END_S)

    async def _ended(self) -> bool:
        return not self.program.running

    def freeze(self) -> None:
        self.frozen.append((trio.current_time(), float("inf")))
        self.program.send(signal.SIGSTOP)

    def thaw(self) -> None:
        self.program.send(signal.SIGCONT)
        self.frozen[-1] = (self.frozen[-1][0], trio.current_time())

    @property
    def is_frozen(self) -> bool:
        return bool(self.frozen) and self.frozen[-1][1] == float("inf")

    def was_frozen(self, since: float, until: float) -> bool:
        return any(begin < until and since < end for begin, end in self.frozen)

    def executors(self) -> list[psutil.Process]:
        """The oldest first."""
        return sorted(executors_among(self.program.family()), key=lambda process: process.pid)

    @property
    def logs(self) -> list[Path]:
        return [
            self._root / f"{self.name}.{incarnation}.log"
            for incarnation in range(1, self.incarnation + 1)
        ]


async def until(
    condition: Callable[[], Any], what: str, seconds: float, program: Program | None = None
) -> None:
    """Poll. Raises `BenchError` when the time is over, or when the `program` ends before."""
    with trio.move_on_after(seconds):
        while not await condition():
            if program is not None and not program.running:
                raise BenchError(f"{program.name} ended by itself:\n{program.tail()}")
            await trio.sleep(POLL_S)
        return
    raise BenchError(f"not within {seconds:g} s: {what}")


class Cluster:
    """`capacities` limit how many eighths of the model each node holds. The nodes at the
    indices `tight` offer hardly more memory than they need; the first cannot be one.

    `crashed` lists the daemons that exited by themselves.
    """

    def __init__(
        self,
        root: Path,
        envs: Sequence[NodeEnv],
        capacities: Sequence[int],
        options: Sequence[str] = (),
        served: ServedModel | None = None,
        tight: Container[int] = (),
    ) -> None:
        self.root = root
        self.served = served or ServedModel()
        # The same on all nodes, or completions might differ in near ties.
        options = ["--executor", self.served.executor, *options]
        self.nodes: list[Node] = []
        for name, env, eighths in zip(NAMES, envs, capacities, strict=False):
            own = ["--max-layers", str(self.served.part(eighths))]
            self.nodes.append(Node(name, root, env, [*own, *options]))
        self._tight = [node for index, node in enumerate(self.nodes) if index in tight]
        self.crashed: list[str] = []

    async def start(self) -> None:
        first, *others = self.nodes
        await first.start(model=self.served.name)
        # The machine is the same for all of them, so only the first one measures it.
        hardware = (first.env.data_dir / "hardware.json").read_bytes()
        device = msgspec.convert(json.loads(hardware)["value"]["devices"][0], Device)
        for node in self._tight:
            node.options = [*node.options, "--memory", str(self.served.min_memory_gib(device))]
        ticket = await first.command("ticket")
        async with trio.open_nursery() as nursery:
            for node in others:
                (node.env.data_dir / "hardware.json").write_bytes(hardware)
                nursery.start_soon(node.start, ticket)
        # Every node is to hold layers, so that a fault anywhere hits something.
        await until(self._has_model, "the model is pinned", COMMAND_S)
        await first.command("set", self.served.short_name, "--replicas", "all", "--no-wait")

    async def _has_model(self) -> bool:
        status = await self.nodes[0].status()
        return bool(status and status["models"])

    async def watch(self) -> None:
        """Record daemons that exit by themselves, and restart them."""
        while True:
            await trio.sleep(POLL_S)
            for node in self.nodes:
                if node.responsive and not node.program.running:
                    node.responsive = False
                    self.crashed.append(f"{node.name} ended by itself:\n{node.program.tail()}")
                    say(f"    {self.crashed[-1]}")
                    try:
                        await node.start()
                    except BenchError as error:
                        self.crashed.append(str(error))

    async def settle(self, seconds: float) -> str:
        """Wait until all see each other and serve; returns the remaining problem, or an empty
        string."""
        problem = ""
        with trio.move_on_after(seconds):
            while problem := await self._problem():
                await trio.sleep(POLL_S)
        return problem

    async def _problem(self) -> str:
        for node in self.nodes:
            status = await node.status()
            if status is None:
                return f"{node.name} does not respond"
            if found := self._unsettled(status):
                return f"{node.name} says: {found}"
        return ""

    def _unsettled(self, status: Status) -> str:
        alive = {node["id"]: node for node in status["nodes"] if node["state"] == "alive"}
        missing = [node.name for node in self.nodes if node.id not in alive]
        if missing or len(status["nodes"]) != len(self.nodes):
            return f"{len(status['nodes'])} nodes known, {', '.join(missing) or 'none'} not alive"
        for node in alive.values():
            states = {stage["state"] for stage in node["stages"]}
            if states != {"ready"}:
                return f"{node['name']} has stages {', '.join(sorted(states)) or 'none'}"
        models = [(model["name"], model["state"]) for model in status["models"]]
        wanted = [(self.served.short_name, "serving")]
        return "" if models == wanted else f"models are {models}"

    @property
    def awake(self) -> list[Node]:
        return [node for node in self.nodes if node.responsive and not node.is_frozen]

    async def status(self) -> Status | None:
        """The status from the first node that responds."""
        for node in self.awake:
            if status := await node.status():
                return status
        return None

    async def roles(self, node: Node) -> str:
        """Describe the node's roles, such as leader or head; empty if it has none or they are
        unknown."""
        status = await self.status()
        if status is None:
            return ""
        found = ["leader"] if status["leader"] == node.id else []
        for model in status["models"]:
            for number, line in enumerate(model["pipelines"], 1):
                positions = [
                    position for position, stage in enumerate(line) if stage["node"] == node.id
                ]
                found += [_part(position, len(line)) + f" of {number}" for position in positions]
        return ", ".join(found)

    def stop(self) -> None:
        started = [node for node in self.nodes if node.incarnation]
        for node in started:
            # All at once: none of them has to take over from another.
            node.program.send(signal.SIGTERM)
        for node in started:
            node.program.stop()

    def recoveries(self) -> int:
        """How many times a request was resumed after a failure, according to the logs."""
        words = "resumed after a failure"
        logs = [log for node in self.nodes for log in node.logs]
        return sum(log.read_text(errors="replace").count(words) for log in logs)


def _part(position: int, stages: int) -> str:
    if stages == 1:
        return "all"
    return "head" if position == 0 else "tail" if position == stages - 1 else "middle"
