"""pxd daemons on this machine, each with a data directory and ports of its own."""

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import httpx

from tests.checks.bench.client import Client, Prompts, Result
from tests.support.daemon_process import ON_LOOPBACK, DaemonProcess
from tests.support.errors import BenchError

PXD = ("-m", "pxd")


class Node:
    """One `pxd start`."""

    # The machine is the same for all of them, so only the first one measures it.
    _hardware: ClassVar[bytes] = b""

    def __init__(
        self, root: Path, name: str, options: Sequence[str], *, join: str = "",
        launcher: Sequence[str] = PXD,
    ) -> None:  # fmt: skip
        """What an earlier node of that name left in `root` is used."""
        self.data_dir = root / name
        self.data_dir.mkdir(parents=True, exist_ok=True)
        log = root / f"{name}.log"
        log.unlink(missing_ok=True)
        if Node._hardware:
            (self.data_dir / "hardware.json").write_bytes(Node._hardware)
        # Like the baselines, unless `options` say otherwise.
        options = ["--executor", "mlx", *options, "--leave-timeout", "0", *ON_LOOPBACK]
        pxd = [sys.executable, *launcher]
        self.program = DaemonProcess(name, self.data_dir, log, options, pxd=pxd, join=join)

    def url(self) -> str:
        url = self.program.wait_for_url()
        with suppress(FileNotFoundError):  # A machine without memory measures nothing.
            Node._hardware = Node._hardware or (self.data_dir / "hardware.json").read_bytes()
        return url

    def status(self) -> dict[str, Any]:
        return dict(httpx.get(f"{self.url()}/cluster/status", timeout=30).json())

    def kv_tokens(self) -> int:
        """Return the size of the loaded model's KV pool, once its head has reported it."""

        def reported() -> int | None:
            pools = [pool for model in self.status()["models"] for pool in model["kv"]]
            return sum(pool["total"] * pool["block_tokens"] for pool in pools) or None

        return self.program.wait_for(reported, "reporting its KV pool")

    def command(self, *arguments: str) -> str:
        """What a pxd command against this node prints."""
        command = [sys.executable, *PXD, *arguments, "--data-dir", str(self.data_dir)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
        if done.returncode:
            raise BenchError(f"pxd {' '.join(arguments)[:80]}: {done.stderr.strip()}")
        return done.stdout.strip()

    @cached_property
    def _client(self) -> Client:
        return Client(self.url())

    def generate(self, prompts: Prompts, tokens: int) -> Result:
        return self._client.generate(prompts, tokens)


class Cluster:
    """Nodes that serve one model as one pipeline."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = list(nodes)
        self.stages: list[tuple[int, int]] = []

    def wait(self) -> None:
        """Until all nodes say that all of them together serve the model."""
        for node in self.nodes:
            stages = node.program.wait_for(lambda node=node: self._served(node), "serving")  # type: ignore[misc]
            self.stages = [(stage["start"], stage["end"]) for stage in stages]
        self.ask_head()

    def ask_head(self) -> None:
        """From now on, ask the node that now has the first stage of the first pipeline."""
        wanted = self.nodes[0].status()["models"][0]["pipelines"][0][0]["node"]
        self._asked = next(node for node in self.nodes if node.status()["self"] == wanted)

    def generate(self, prompts: Prompts, tokens: int) -> Result:
        """Ask the node with the head."""
        return self._asked.generate(prompts, tokens)

    def url(self) -> str:
        """Of the node with the head."""
        return self._asked.url()

    def _served(self, node: Node) -> list[dict[str, Any]] | None:
        pipeline = _pipeline(node.status())
        complete = len(pipeline) == len(self.nodes)
        return pipeline if complete and all(s["state"] == "ready" for s in pipeline) else None


def _pipeline(status: dict[str, Any]) -> list[dict[str, Any]]:
    for model in status["models"]:
        if model["state"] == "serving" and len(model["pipelines"]) == 1:
            stages: list[dict[str, Any]] = model["pipelines"][0]
            return stages
    return []


def split_options(model: Path, layers: int, nodes: int) -> list[str]:
    """Options that limit each node's layers so that the model needs exactly `nodes` nodes."""
    options = ["--model", str(model)]
    if nodes > 1:
        options += ["--max-layers", str((layers - 1) // (nodes - 1))]
    return options


@contextmanager
def cluster(
    root: Path, model: Path, layers: int, count: int, *,
    options: Sequence[str] = (), launcher: Sequence[str] = PXD,
) -> Iterator[Cluster]:  # fmt: skip
    """`count` daemons that serve `model` together, on loopback.

    What an earlier cluster left in `root` is used.
    """
    with ExitStack() as stack:
        given = [*split_options(model, layers, count), *options]
        found = Cluster(started_nodes(stack, root, count, given, launcher=launcher))
        found.wait()
        yield found


def started_nodes(
    stack: ExitStack, root: Path, count: int, options: Sequence[str], *,
    launcher: Sequence[str] = PXD,
) -> list[Node]:  # fmt: skip
    """Start the daemons of a `cluster`, which `stack` stops."""
    nodes: list[Node] = []
    ticket = ""
    for index in range(count):
        node = Node(root, f"node{index}", options, join=ticket, launcher=launcher)
        stack.callback(node.program.stop)
        nodes.append(node)
        if index == 0:
            node.url()
            ticket = node.command("ticket") if count > 1 else ""
    return nodes
