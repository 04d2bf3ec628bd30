"""Serves a model with pxd daemons that share one GPU, through the commands that a user types."""

import os
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import msgspec

from pxd.api_types.status import ClusterStatus
from tests.checks.gpu.device import Gpu
from tests.checks.netns import Machine
from tests.support.daemon_process import ON_LOOPBACK, PXD, DaemonProcess
from tests.support.errors import BenchError

COMMAND_TIMEOUT_S = 900


class Daemon:
    """One `pxd start`. Its methods raise `BenchError`."""

    def __init__(
        self,
        data_dir: Path,
        gpu: Gpu,
        options: Sequence[str],
        ticket: str,
        checkout: Path | None,
        host: Machine | None = None,
    ) -> None:
        """`checkout` has another version of pxd to run, and `host` is a network namespace."""
        self._data_dir = data_dir
        self._environment = gpu.environment()
        search_path = [checkout, self._environment.get("PYTHONPATH"), os.environ.get("PYTHONPATH")]
        self._environment["PYTHONPATH"] = os.pathsep.join(map(str, filter(None, search_path)))
        self._pxd = [PXD[0], "-P", *PXD[1:]]  # The current directory must not hide `checkout`.
        address = ON_LOOPBACK
        if host:
            self._pxd = host.command(*self._pxd)
            address = ("--no-mdns", "--listen", f"{host.ip}:0", "--http", "127.0.0.1:0")
        data_dir.parent.mkdir(parents=True, exist_ok=True)
        self.program = DaemonProcess(
            data_dir.name,
            data_dir,
            data_dir.with_name(f"{data_dir.name}.log"),
            [*options, *address, "--leave-timeout", "0"],
            pxd=self._pxd,
            join=ticket,
            environment=self._environment,
        )

    @property
    def url(self) -> str:
        return self.program.wait_for_url()

    def status(self) -> ClusterStatus:
        response = httpx.get(f"{self.url}/cluster/status", timeout=30, trust_env=False)
        return msgspec.json.decode(response.content, type=ClusterStatus)

    def run(self, *arguments: str) -> str:
        """Run a command of pxd against this daemon, and return its output."""
        self.program.wait_for_url()
        done = subprocess.run(
            [*self._pxd, *arguments, "--data-dir", self._data_dir],
            env=os.environ | self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
        )
        if done.returncode:
            raise BenchError(f"`pxd {arguments[0]}` fails: {(done.stdout + done.stderr)[-600:]}")
        return done.stdout.strip()


@contextmanager
def serve(
    directory: Path,
    gpu: Gpu,
    model: Path,
    node_options: Sequence[Sequence[str]],
    settings: Sequence[str] = (),
    checkout: Path | None = None,
    hosts: Sequence[Machine] = (),
) -> Iterator[list[Daemon]]:
    """Start a daemon for each entry of `node_options`, and pin the model with `pxd set`'s
    `settings`. What an earlier start has left in `directory` is used."""
    with ExitStack() as stack:
        daemons: list[Daemon] = []
        for index, options in enumerate(node_options):
            ticket = daemons[0].run("ticket") if daemons else ""
            host = hosts[index] if hosts else None
            daemons.append(Daemon(directory / f"node{index}", gpu, options, ticket, checkout, host))
            stack.callback(daemons[-1].program.stop)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda daemon: daemon.run("pull", str(model)), daemons))
        name = model.name.removesuffix(".gguf")
        if settings:
            daemons[0].run("set", name, *settings)
        daemons[0].run("pin", name)
        yield daemons
