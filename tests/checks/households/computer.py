"""A simulated computer that runs a real daemon.

It has its own network namespace, home directory, /proc/meminfo and simulated card. Since the card
computes nothing, the daemon's first benchmark is replaced by the speeds of the data sheet.
"""

import json
import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import httpx
import msgspec
import psutil
from msgspec.structs import replace

from pxd.cli.commands.node.config_file import save_option
from pxd.cluster.records import LLAMA_CPP, NodeRecord
from pxd.control.hypothetical_nodes import CARD_MARGIN, make_hypothetical_node
from pxd.executors.client import devices
from pxd.memory_budget import GPU_MARGIN
from pxd.planning.machines import MachineSpec, find_machine
from pxd.settings import Settings
from pxd.views.status_types import ClusterStatus
from tests.checks import netns
from tests.checks.bench.processes import wait_ended
from tests.checks.fault_injection.testbed import HTTP_PORT
from tests.simulated_card.card import CardSpeed, Event, SimulatedCard

DEADLINE_S = 900.0
DEFAULT_RAM_GIB = 32
RAM_GB_PER_S = 55
DESKTOP_BYTES = CARD_MARGIN - GPU_MARGIN
"""What the driver and the desktop hold of a graphics card."""

# `ip netns exec` has made a mount namespace. The first mount hides the other computers' homes.
_ISOLATE = 'mount --bind "$0" "$HOME" && mount --bind "$HOME/meminfo" /proc/meminfo && exec "$@"'


class Failure(Exception):
    """Something that the household would have noticed."""


class Hardware(NamedTuple):
    spec: MachineSpec
    ram_gib: float


def parse_hardware(text: str) -> Hardware:
    """Parse MACHINE[:RAM_GIB], such as "rtx-3060:64". Raises `ValueError`."""
    name, _, ram_gib = text.partition(":")
    spec = find_machine(name)
    if spec.device == "cpu":
        raise ValueError("only GPUs can be simulated")
    if spec.integrated or spec.device == "mlx":
        return Hardware(spec, spec.memory_gib)
    return Hardware(spec, float(ram_gib or DEFAULT_RAM_GIB))


class GpuSetup(NamedTuple):
    """The bytes that a GPU offers, and the layers that it may take."""

    offer: int
    max_layers: int | None = None
    speedup: float = 10
    """How many times faster it is than its data sheet says."""
    reads_weights: bool = True


class Computer:
    """One machine of a household. Its methods raise `Failure`."""

    def __init__(self, root: Path, host: netns.Machine, hardware: Hardware, hub_url: str) -> None:
        self.name = host.name
        self.host = host
        self.hardware = hardware
        self.record = _record_with_llama_cpp(host.name, hardware)
        self.gpu = self.record.devices[0]
        self._card_directory = root / "cards" / self.name
        self._home = root / "homes" / self.name
        self._data_dir = self._home / "pxd"
        self._data_dir.mkdir(mode=0o700, parents=True)
        self._ram_bytes = int(hardware.ram_gib * 2**30)
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self._home.parent),
            "PXD_DATA_DIR": str(self._home.parent / "pxd"),
            "HF_ENDPOINT": hub_url,
        }
        save_option(self._data_dir, "name", self.name)
        save_option(self._data_dir, "executor", LLAMA_CPP)
        self._write_meminfo()
        self.install_gpu(GpuSetup(self.gpu.offer))

    def install_gpu(self, setup: GpuSetup) -> None:
        """Give the daemon this GPU from its next start on."""
        self.setup = setup
        self._peak_card_bytes = 0
        if self.gpu.has_own_memory:
            card_bytes = setup.offer + CARD_MARGIN
            gpu = replace(self.gpu, memory=card_bytes)
        else:
            card_bytes = setup.offer
            gpu = replace(self.gpu, memory_limit=card_bytes)
        rates = (gpu.tflops, gpu.bandwidth, RAM_GB_PER_S)
        self.card = SimulatedCard(
            self._card_directory,
            card_bytes >> 20,
            computes=False,
            integrated=not gpu.has_own_memory,
            speed=CardSpeed(*(rate * setup.speedup for rate in rates)),
            reads_weights=setup.reads_weights,
        )
        self._environment |= self.card.environment()
        if setup.max_layers is not None:
            save_option(self._data_dir, "max-layers", str(setup.max_layers))
        settings = Settings(name=self.name, data_dir=self._data_dir, executor="llama.cpp")
        with patch("pxd.hardware.memory_total", return_value=self._ram_bytes):
            devices._write_cache(settings, (gpu, *self.record.devices[1:]))

    def start(self, invitation: str | None = None) -> None:
        """Start the daemon with `pxd start`, or with `pxd join` if there is an invitation code."""
        desktop_bytes = DESKTOP_BYTES if self.gpu.has_own_memory else 0
        self.card.take(desktop_bytes >> 20)
        if invitation is None:
            self.pxd("start", "--detach")
        else:
            self.pxd("join", invitation)
        status = self.status()
        [node] = (node for node in status.nodes if node.id == status.self_id)
        if node.devices[0].name != self.gpu.name:
            raise Failure("the daemon has measured its GPU; did pxd's version change meanwhile?")
        # A real driver takes this once an executor uses the GPU.
        self.card.take((desktop_bytes + self.gpu.gguf_overhead) >> 20)

    def power_off(self) -> None:
        """Kill all of the computer's processes."""
        processes = self._processes()
        for process in processes:
            with suppress(psutil.NoSuchProcess):  # Executors end with their daemon.
                process.kill()
        wait_ended(processes, DEADLINE_S)

    def pxd(self, *arguments: str) -> str:
        """Run a command of pxd on this computer, and return its output."""
        command = self.host.command("sh", "-c", _ISOLATE, str(self._home), sys.executable)
        result = subprocess.run(
            [*command, "-m", "pxd", *arguments],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )
        if result.returncode:
            output = (result.stdout + result.stderr)[-600:]
            raise Failure(f"`pxd {' '.join(arguments)}` fails on {self.name}: {output}")
        return result.stdout

    def pxd_json(self, *arguments: str) -> Any:
        return json.loads(self.pxd(*arguments, "--json"))

    def request(self, path: str, body: object = None, key: str = "") -> Any:
        """Call the daemon's HTTP API as a program on this computer; POST if there is a body."""
        headers = {"Authorization": f"Bearer {key}"}
        if not key:
            headers = {"X-Pxd-Control": self._read_daemon_file()["token"]}
        with self.host.entered():
            response = httpx.request(
                "GET" if body is None else "POST",
                f"http://127.0.0.1:{HTTP_PORT}{path}",
                json=body,
                headers=headers,
                timeout=DEADLINE_S,
                trust_env=False,
                verify=False,  # Loading certificates takes longer than most calls.
            )
        if response.is_error:
            raise Failure(f"{self.name} answers {response.status_code}: {response.text[:600]}")
        return response.json()

    def status(self) -> ClusterStatus:
        return msgspec.convert(self.request("/cluster/status"), ClusterStatus)

    def read_card_events(self) -> list[Event]:
        """Return what the card has done since the last call, and update its peak memory."""
        events = self.card.new_events()
        totals = [event.detail for event in events if event.name == "alloc"]
        self._peak_card_bytes = max([self._peak_card_bytes, *totals])
        return events

    def memory_share(self) -> float:
        """Return the used share of the GPU's offer at its peak, or of the RAM's if that is more."""
        card_bytes = self._peak_card_bytes
        ram_bytes = self._ram_in_use()
        if not self.gpu.has_own_memory:
            return (card_bytes + ram_bytes) / self.setup.offer
        card_share = (card_bytes + self.gpu.gguf_overhead) / self.setup.offer
        return max(card_share, ram_bytes / self.record.devices[1].offer)

    def _ram_in_use(self) -> int:
        """Return the bytes of pxd's processes, without mapped files and the card's buffers."""
        total = 0
        for process in self._processes():
            with suppress(FileNotFoundError, ProcessLookupError):
                rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
                # PSS counts the pages that forked workers share only once.
                total += sum(int(kib) << 10 for kib in re.findall(r"Pss_Anon: *(\d+)", rollup))
        return total

    def _processes(self) -> list[psutil.Process]:
        pids = subprocess.check_output(["ip", "netns", "pids", self.host.netns], text=True).split()
        return [
            process
            for process in psutil.process_iter()
            if str(process.pid) in pids and process.pid != os.getpid()
        ]

    def _read_daemon_file(self) -> Any:
        return json.loads((self._data_dir / "daemon.json").read_text())

    def _write_meminfo(self) -> None:
        total_kib = self._ram_bytes >> 10
        free_kib = total_kib * 4 // 5
        sizes = dict.fromkeys(("Buffers", "Cached", "Active", "Inactive", "Shmem"), 0)
        sizes |= {"MemTotal": total_kib, "MemFree": free_kib, "MemAvailable": free_kib}
        lines = [f"{name}: {kib} kB\n" for name, kib in sizes.items()]
        (self._home / "meminfo").write_text("".join(lines))


def _record_with_llama_cpp(name: str, hardware: Hardware) -> NodeRecord:
    """Return the record of an idle machine whose only executor is llama.cpp."""
    record = make_hypothetical_node(name, hardware.spec, ram_gib=hardware.ram_gib)
    gpu, *cpus = (
        replace(device, executors=(LLAMA_CPP,), overhead=device.gguf_overhead)
        for device in record.devices
    )
    gpu = replace(gpu, name=hardware.spec.name, gpu=None if gpu.kind == "metal" else 0)
    return replace(record, devices=(gpu, *cpus))
