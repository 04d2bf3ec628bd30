"""The nodes' networks and disks, with ways to partition the former and fill the latter.

As root on Linux every node has a network namespace on a common switch, and a small file system for
its data directory. Elsewhere they share loopback and the disk, and some faults are unavailable.
"""

import errno
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

from tests.checks import netns
from tests.checks.fault_injection.schedule import KINDS, Kind
from tests.support.processes import free_port

SUBNET = "10.77.0"
FIRST_HOST = 2
CLIENTS_HOST = 200
HTTP_PORT = 8470
LISTEN_PORT = 8471
DISK_MIB = 16
BALLAST = "ballast"
PIECE_BYTES = 4096
NETWORK_KINDS: tuple[Kind, ...] = ("partition", "reset", "gap", "narrow")


class NodeEnv:
    """Where one node runs. `prefix` goes before its commands; `http` and `listen` are HOST:PORT."""

    def __init__(
        self, data_dir: Path, http: str, listen: str, machine: netns.Machine | None = None
    ) -> None:
        self.data_dir = data_dir
        self.http = http
        self.listen = listen
        self.machine = machine
        self.prefix = machine.command() if machine else []

    def fill(self) -> None:
        """Leave no byte free on the disk with the data directory."""
        with (self.data_dir / BALLAST).open("wb", buffering=0) as ballast:
            try:
                while True:
                    ballast.write(bytes(PIECE_BYTES))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def free(self) -> None:
        (self.data_dir / BALLAST).unlink(missing_ok=True)


class Testbed:
    """`missing` says why some kinds of faults are unavailable here."""

    def __init__(self, envs: Sequence[NodeEnv], missing: dict[Kind, str]) -> None:
        self.envs = envs
        self.missing = missing

    @property
    def kinds(self) -> list[Kind]:
        return [kind for kind in KINDS if kind not in self.missing]

    def part(self, indices: Sequence[int]) -> None:
        """Cut the nodes at these indices off from all others, but not from clients."""
        machines = [env.machine for env in self.envs if env.machine]
        side = [machines[index] for index in indices]
        netns.partition(side, [machine for machine in machines if machine not in side])

    def heal(self) -> None:
        for env in self.envs:
            if env.machine:
                env.machine.heal()


@contextmanager
def testbed(root: Path, names: Sequence[str]) -> Iterator[Testbed]:
    """Makes the data directories below `root`. Clients belong into the context, in this thread."""
    missing: dict[Kind, str] = {}
    with ExitStack() as stack:
        directories = [root / name for name in names]
        for directory in directories:
            directory.mkdir(parents=True)
            if "disk" not in missing and (why := _mount(stack, directory)):
                missing["disk"] = why
        if why := netns.why_not():
            missing |= dict.fromkeys(NETWORK_KINDS, why)
            yield Testbed([on_loopback(directory) for directory in directories], missing)
            return
        network = stack.enter_context(netns.network())
        switch = network.switch("sw", SUBNET)
        machines = [
            network.machine(name, switch, host) for host, name in enumerate(names, FIRST_HOST)
        ]
        for machine in machines:
            machine.send_singly("eth0")
        clients = network.machine("clients", switch, CLIENTS_HOST)
        stack.enter_context(clients.entered())
        yield Testbed([_on(*pair) for pair in zip(directories, machines, strict=True)], missing)


def _on(directory: Path, machine: netns.Machine) -> NodeEnv:
    return NodeEnv(directory, f"{machine.ip}:{HTTP_PORT}", f"*:{LISTEN_PORT}", machine)


def on_loopback(directory: Path) -> NodeEnv:
    return NodeEnv(directory, f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}")


def _mount(stack: ExitStack, directory: Path) -> str:
    """A small disk of its own at the directory; returns why not, empty if it is there."""
    if not psutil.LINUX or os.geteuid() != 0:
        return "a small disk of their own needs root on Linux"
    command = ["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m,mode=700", "none", str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        return f"`mount -t tmpfs` fails: {done.stderr.strip()}"
    # Lazily: a process that is slow to end may have a file open still.
    stack.callback(subprocess.run, ["umount", "--lazy", str(directory)], check=False)
    return ""
