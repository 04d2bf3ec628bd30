"""Serves a real model in two halves, with pxd or llama.cpp's RPC. Each half has a machine: a core,
a network namespace and a home directory."""

import json
import os
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import httpx

from pxd.models.formats.gguf import read_header
from pxd.units import cdiv
from scripts.lib.split_report import COPIES
from tests.checks import netns
from tests.checks.bench.delay import Link, Switch
from tests.checks.fault_injection.testbed import HTTP_PORT
from tests.support.daemon_process import PXD, DaemonProcess
from tests.support.errors import BenchError
from tests.support.processes import Program, is_healthy, is_listening

RPC_PORT = 50052
API_URL = f"http://127.0.0.1:{HTTP_PORT}/v1"
LOAD_TIMEOUT_S = 3600.0
SLOT_TOKENS = 512
"""The KV cache of each of llama-server's slots in a crowd. The longest request fits."""
# `ip netns exec` has made a mount namespace.
_HIDE_FILE = 'mount --bind /dev/null "$0" && exec "$@"'


class Machine(NamedTuple):
    host: netns.Machine
    home: Path
    prefix: list[str]
    """Runs the command that follows it on this machine."""
    core: int


class SplitServer(ABC):
    """Only its first machine has the file, and takes requests. Methods raise `BenchError`."""

    def __init__(self, file: Path, machines: Sequence[Machine]) -> None:
        self.machines = machines
        self.programs: list[Program] = []
        self.urls = [API_URL]
        """Users are divided evenly among these."""
        self.guest_key = "none"
        self.kv_tokens = 0
        """The size of the KV pool. In a session, pxd chooses it, and the others get the same."""
        self._file = file
        self._num_layers: int = read_header(file).setting("block_count")

    @abstractmethod
    def start(self) -> None:
        """Start the programs, without waiting for the model."""

    def load(self) -> None:
        """Begin to load the model for the first time."""
        self.start()

    def stop(self) -> None:
        while self.programs:
            self.programs.pop().stop()

    def save_chat(self) -> Callable[[], object]:
        """Prepare for a restart, and return what restores the chat after it. pxd needs neither."""
        return lambda: None


class PxdServer(SplitServer):
    def read_kv_tokens(self) -> int:
        """Return the size of the loaded model's KV pool, once its head has reported it."""

        def read() -> int | None:
            [model] = _call("GET", "/cluster/status")["models"]
            return sum(pool["total"] * pool["block_tokens"] for pool in model["kv"]) or None

        return self.programs[0].wait_for(read, "reporting its KV pool")

    def form_cluster(self) -> None:
        self._start_daemon(0).wait_for_url()
        self._start_daemon(1, self._run("ticket").strip()).wait_for_url()
        self.guest_key = json.loads(self._run("key", "create", "guest", "--json"))["key"]

    def load(self) -> None:
        self._run("pin", str(self._file))

    def start(self) -> None:
        self._start_daemon(0)
        self._start_daemon(1)

    def _start_daemon(self, index: int, ticket: str = "") -> DaemonProcess:
        host, home, prefix, _ = self.machines[index]
        half = self._num_layers // 2
        layers = f"{half + 1}-" if index else f"1-{half}"
        options = ["--layers", layers, "--devices", "cpu"]
        daemon = DaemonProcess(
            host.name, home / "pxd", home / "pxd.log", options, pxd=[*prefix, *PXD], join=ticket
        )
        self.programs.append(daemon)
        return daemon

    def _run(self, *arguments: str) -> str:
        _, home, prefix, _ = self.machines[0]
        command = [*prefix, *PXD, *arguments, "--data-dir", str(home / "pxd")]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LOAD_TIMEOUT_S)
        if done.returncode:
            raise BenchError(f"`pxd {arguments[0]}` fails: {done.stderr.strip()}")
        return done.stdout


class LlamaServer(SplitServer):
    """Runs llama.cpp's programs, with one thread each."""

    def __init__(self, file: Path, machines: Sequence[Machine], server: str) -> None:
        super().__init__(file, machines)
        self.options = "--spec-default"
        """Those of llama-server that depend on the workload."""
        self._server = server

    def fit_slots(self, users: int) -> None:
        """Give each user one slot from the next start on. Spare slots would slow the server down,
        since only requests in adjacent slots share a pass."""
        # Drafts and prompts that are saved to RAM would cost time, and find nothing.
        self.options = f"--parallel {users} --cache-ram 0"
        self.kv_tokens = users * SLOT_TOKENS

    def _start_server(self, machine: Machine, options: str) -> Program:
        arguments = f"-c {self.kv_tokens} {self.options} {options}".split()
        return self._start_program(machine, self._server, "-m", str(self._file), *arguments)

    def _start_program(self, machine: Machine, path: str, *options: str) -> Program:
        name = Path(path).name
        command = [*machine.prefix, path, *options, "--threads", "1"]
        self.programs.append(Program(name, command, machine.home / f"{name}.log"))
        return self.programs[-1]


class WholeCopies(LlamaServer):
    """A llama-server with the whole model on each core. Both run on the first machine, which has
    the file, so nothing crosses the link."""

    def fit_slots(self, users: int) -> None:
        super().fit_slots(cdiv(users, len(self.machines)))

    def start(self) -> None:
        first = self.machines[0]
        self.urls = []
        for port, machine in enumerate(self.machines, HTTP_PORT):
            on_its_core = [*first.prefix, "taskset", "-c", str(machine.core)]
            place = machine._replace(prefix=on_its_core)
            program = self._start_server(place, f"--port {port} --device none")
            program.wait_for(partial(is_healthy, f"http://127.0.0.1:{port}"), "starting")
            self.urls.append(f"http://127.0.0.1:{port}/v1")


class RpcServer(LlamaServer):
    """With one RPC server, llama-server computes the other half itself. Only with two does it
    overlap the halves' work on a prompt. Either way, no logits cross the link."""

    def __init__(
        self, file: Path, machines: Sequence[Machine], server: str, rpc_server: str, count: int
    ) -> None:
        super().__init__(file, machines, server)
        self._rpc_server = rpc_server
        self._workers = machines[::-1][:count]

    def start(self) -> None:
        for machine in self._workers:
            options = f"--host {machine.host.ip} --port {RPC_PORT} --device CPU --cache"
            program = self._start_program(machine, self._rpc_server, *options.split())
            with machine.host.entered():
                program.wait_for(partial(is_listening, machine.host.ip, RPC_PORT), "starting")
        addresses = ",".join(f"{machine.host.ip}:{RPC_PORT}" for machine in self._workers)
        options = f"--port {HTTP_PORT} --rpc {addresses} --slot-save-path {self.machines[0].home}"
        first_half = self._num_layers // 2
        last_half = self._num_layers - first_half + 1  # `lm_head` counts as a layer.
        if len(self._workers) == 1:
            options += f" --device RPC0 -ngl {last_half} -ot ^(token_embd|output)=CPU"
        else:
            options += f" --device RPC0,RPC1 -ngl all -ts {first_half},{last_half} -ub 128"
        self._start_server(self.machines[0], options)

    def save_chat(self) -> Callable[[], object]:
        """Save all slots. Only the longest is restored, which is the owner's."""

        def act(action: str, slot: int) -> Any:
            return _call("POST", f"/slots/{slot}?action={action}", {"filename": f"slot-{slot}"})

        saved = [act("save", slot["id"]) for slot in _call("GET", "/slots")]
        longest = max(saved, key=lambda result: result["n_saved"])
        return partial(act, "restore", longest["id_slot"])


def _call(method: str, path: str, body: object = None) -> Any:
    """Ask the server in this network namespace, and return its JSON."""
    url = API_URL.removesuffix("/v1") + path
    try:
        response = httpx.request(method, url, json=body, timeout=LOAD_TIMEOUT_S, trust_env=False)
    except httpx.HTTPError as error:
        raise BenchError(f"{path} fails: {error}") from error
    if response.is_error:
        raise BenchError(f"{path} fails: {response.text}")
    return response.json()


@contextmanager
def open_machines(file: Path, link: Link) -> Iterator[list[Machine]]:
    assert sys.platform == "linux"
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        raise BenchError("two machines need two cores")
    with (
        TemporaryDirectory(prefix="pxd-bench-", dir="/var/tmp") as root,  # /tmp may be in RAM.
        netns.lan(["anna", "ben"]) as hosts,
        Switch(link) as switch,
    ):
        switch.connect(hosts)
        machines = []
        for host, core in zip(hosts, cores, strict=False):
            host.sh("sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")  # It would skip the link.
            home = Path(root, host.name)
            home.mkdir()
            variables = [f"HOME={home}", f"LLAMA_CACHE={home}", "PYTHONDONTWRITEBYTECODE="]
            prefix = ["taskset", "-c", str(core), "env", *variables, *host.command()]
            if host is not hosts[0]:
                prefix += ["sh", "-c", _HIDE_FILE, str(file)]
            machines.append(Machine(host, home, prefix, core))
        yield machines


@contextmanager
def open_servers(
    file: Path, link: Link, server: str, rpc_server: str, *, with_copies: bool = False
) -> Iterator[dict[str, SplitServer]]:
    """Yield all servers by name, pxd first. Each has new machines, and has never seen the model."""
    with ExitStack() as stack:
        pxd = PxdServer(file, stack.enter_context(open_machines(file, link)))
        stack.callback(pxd.stop)
        pxd.form_cluster()
        servers: dict[str, SplitServer] = {"pxd": pxd}
        for count, name in enumerate(("one RPC server", "two RPC servers"), 1):
            machines = stack.enter_context(open_machines(file, link))
            servers[name] = RpcServer(file, machines, server, rpc_server, count)
            stack.callback(servers[name].stop)
        if with_copies:
            machines = stack.enter_context(open_machines(file, link))
            servers[COPIES] = WholeCopies(file, machines, server)
            stack.callback(servers[COPIES].stop)
        yield servers
