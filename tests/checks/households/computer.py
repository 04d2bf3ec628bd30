"""A simulated computer that runs a real daemon.

It has its own network namespace, home directory, /proc/meminfo and simulated cards. Since these
compute nothing, the daemon's first benchmark is replaced by the speeds of the data sheet.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import httpx
import msgspec
import psutil
from msgspec.structs import replace

from pxd.api_types.status import ClusterStatus
from pxd.cli.commands.node.config_file import save_option
from pxd.cluster.records import LLAMA_CPP, NodeRecord
from pxd.control.hypothetical_nodes import CARD_MARGIN, make_hypothetical_node
from pxd.executors import devices
from pxd.machine.memory_budget import GPU_MARGIN
from pxd.planning.machines import CPU, MachineSpec, find_machine
from pxd.settings import ExecutorChoice, Settings
from tests.checks import netns
from tests.checks.fault_injection.testbed import HTTP_PORT
from tests.simulated_card.card import CPU_INDEX, CardSpeed, Pass, SimulatedCard
from tests.support.processes import wait_ended

NAMES = ("anna", "ben", "carl", "dora", "emil", "fay")
DEADLINE_S = 600.0
SHUTDOWN_S = 90
DEFAULT_RAM_GIB = 32
DESKTOP_BYTES = CARD_MARGIN - GPU_MARGIN
"""What the driver and the desktop hold of a graphics card."""

# `ip netns exec` has made a mount namespace. The first mount hides the other computers' homes.
_ISOLATE = 'mount --bind "$0" "$HOME" && mount --bind "$HOME/meminfo" /proc/meminfo && exec "$@"'


class Failure(Exception):
    """Something that the household would have noticed."""


class Refusal(Failure):
    """The API has answered with an error."""


class Hardware(NamedTuple):
    gpus: list[MachineSpec]
    ram_gib: float


def parse_household(text: str) -> list[Hardware]:
    """Parse a list of GPU[+GPU][:RAM_GIB], such as "rtx-3060:64,m4-16". Raises `ValueError`."""
    machines = [_parse_hardware(machine) for machine in text.split(",")]
    if len(machines) > len(NAMES):
        raise ValueError(f"a household has at most {len(NAMES)} machines")
    return machines


def _parse_hardware(text: str) -> Hardware:
    names, _, ram_gib = text.partition(":")
    gpus = [find_machine(name) for name in names.split("+")]
    if all(gpu.is_card for gpu in gpus):
        return Hardware(gpus, float(ram_gib or DEFAULT_RAM_GIB))
    if len(gpus) > 1:
        raise ValueError(f"{text}: only graphics cards can share a machine")
    if gpus[0].device == "cpu":
        raise ValueError("each machine needs a GPU")
    return Hardware(gpus, gpus[0].memory_gib)


class Computer:
    """One machine of a household. Its methods raise `Failure`."""

    def __init__(
        self,
        root: Path,
        host: netns.Machine,
        hardware: Hardware,
        hub_url: str,
        speedup: float = 1,
        executor: ExecutorChoice = "llama.cpp",
    ) -> None:
        self.name = host.name
        self.host = host
        self._executor = executor
        self.record = _make_record(host.name, hardware, executor)
        self.gpu = self.record.devices[0]
        self._home = root / "homes" / self.name
        self._data_dir = self._home / "pxd"
        self._data_dir.mkdir(mode=0o700, parents=True)
        # All have the same software, so only the first one examines a model.
        (root / "descriptions").mkdir(exist_ok=True)
        (self._data_dir / "descriptions").symlink_to(root / "descriptions")
        self._ram_bytes = int(hardware.ram_gib * 2**30)
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self._home.parent),
            "PXD_DATA_DIR": str(self._home.parent / "pxd"),
            "HF_ENDPOINT": hub_url,
        }
        save_option(self._data_dir, "name", self.name)
        save_option(self._data_dir, "executor", executor)
        # On a busy host, the KV cache takes longer to reach the disk.
        save_option(self._data_dir, "leave-timeout", str(SHUTDOWN_S))
        self._write_meminfo()
        self.card = self._install_cards(root / "cards" / self.name, speedup)
        self.take_from_card(0)
        self._peak_bytes: Counter[int] = Counter()  # by card
        self.num_buffers = 0
        """How many buffers llama.cpp had allocated for stages at the last `check_memory`."""

    def _install_cards(self, directory: Path, speedup: float) -> SimulatedCard:
        settings = Settings(name=self.name, data_dir=self._data_dir, executor=self._executor)
        with patch("pxd.machine.hardware.memory_total", return_value=self._ram_bytes):
            devices._write_cache(settings, self.record.devices)
        (mib, speed), *other_cards = (
            (
                (gpu.memory_limit or gpu.memory) >> 20,
                CardSpeed(gpu.tflops, gpu.bandwidth, CPU.bandwidth),
            )
            for gpu in self.record.devices
            if gpu.kind != "cpu"
        )
        return SimulatedCard(
            directory,
            mib,
            computes=False,
            integrated=not self.gpu.has_own_memory,
            speed=speed,
            reads_weights=False,
            other_cards=other_cards,
            cpu_speed=CardSpeed(CPU.tflops, CPU.bandwidth, CPU.bandwidth),
            speedup=speedup,
        )

    def take_from_card(self, num_bytes: int) -> None:
        """Let another program than the desktop hold this much of the first card."""
        desktop_bytes = DESKTOP_BYTES if self.gpu.has_own_memory else 0
        self.card.take((desktop_bytes + num_bytes) >> 20, desktop_bytes >> 20)

    def start(self, invitation: str | None = None) -> None:
        """Start the daemon with `pxd start`, or with `pxd join` if there is an invitation code."""
        if invitation is None:
            self.pxd("start", "--detach")
        else:
            self.pxd("join", invitation)
        status = self.status()
        [node] = (node for node in status.nodes if node.id == status.self_id)
        if node.devices[0].name != self.gpu.name:
            raise Failure("the daemon has measured its GPU; did pxd's version change meanwhile?")

    def shut_down(self) -> None:
        """End the daemon as the system does before a reboot."""
        daemon = psutil.Process(self._read_daemon_file()["pid"])
        daemon.terminate()
        wait_ended([daemon], SHUTDOWN_S)
        self.power_off()

    def power_off(self) -> None:
        wait_ended(self._signal_all(signal.SIGKILL), DEADLINE_S)

    def sleep(self) -> None:
        """Freeze all processes, and drop all packets from and to other machines."""
        self._signal_all(signal.SIGSTOP)
        self.drop_packets()

    def drop_packets(self) -> None:
        """Lose all traffic with other machines, until `wake`."""
        self.host.nft('incoming iifname != "lo" drop', 'outgoing oifname != "lo" drop')

    def wake(self) -> None:
        self.host.heal()
        self._signal_all(signal.SIGCONT)

    def _signal_all(self, number: int) -> list[psutil.Process]:
        processes = self._processes()
        for process in processes:
            with suppress(psutil.NoSuchProcess):  # Executors end with their daemon.
                process.send_signal(number)
        return processes

    def pxd(self, *arguments: str) -> str:
        """Run a command of pxd on this computer, and return its output."""
        command = self.host.command("sh", "-c", _ISOLATE, str(self._home), sys.executable)
        result = subprocess.run(
            [*command, "-m", "pxd", *arguments],
            env=self._environment | self.card.environment(),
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

    def get(self, path: str) -> Any:
        """Call the daemon's HTTP API as its owner."""
        headers = {"X-Pxd-Control": self._read_daemon_file()["token"]}
        url = f"http://127.0.0.1:{HTTP_PORT}{path}"
        with _request(url, headers, None, self.host.entered) as response:
            return json.loads(response.read())

    def stream_chat(self, body: dict[str, Any], key: str) -> Iterator[dict[str, Any]]:
        """Yield the chunks of a chat completion."""
        body = body | {"stream_options": {"include_usage": True}}
        return self.stream("/v1/chat/completions", body, key)

    def stream(self, path: str, body: dict[str, Any], key: str) -> Iterator[dict[str, Any]]:
        """Yield the server-sent events of a request."""
        return stream_events(f"http://127.0.0.1:{HTTP_PORT}{path}", body, key, self.host.entered)

    def status(self) -> ClusterStatus:
        return msgspec.convert(self.get("/cluster/status"), ClusterStatus)

    def check_memory(self) -> float:
        """Return the largest share of its offer that a device has used. A refused allocation is a
        `Failure`."""
        for event in self.card.new_events():
            if event.name == "refused":
                raise Failure(f"a GPU of {self.name} ran out of memory")
            if event.name == "alloc":
                self._peak_bytes[event.card] = max(self._peak_bytes[event.card], event.detail)
                self.num_buffers += 1
        # The last device has the RAM: it is the CPU, or an integrated GPU.
        *cards, host = self.record.devices
        host_index = CPU_INDEX if cards else 0
        # The peak may be an earlier stage's, so today's RAM must not be added to it.
        bytes_in_use = self._ram_in_use() + self.card.held_bytes(host_index)
        host_bytes = max(bytes_in_use, self._peak_bytes[host_index])
        shares = [
            (self._peak_bytes[index] + card.gguf_overhead) / card.offer
            for index, card in enumerate(cards)
        ]
        return max([host_bytes / host.offer, *shares])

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


def stream_events(
    url: str, body: dict[str, Any], key: str, enter_network: Callable = nullcontext
) -> Iterator[dict[str, Any]]:
    """Yield the server-sent events of a request. Raises `Failure`."""
    deadline = time.monotonic() + DEADLINE_S
    headers = {"Authorization": f"Bearer {key}"}
    with _request(url, headers, body | {"stream": True}, enter_network) as response:
        for line in response.iter_lines():
            if time.monotonic() > deadline:  # Keep-alive comments defeat httpx's timeout.
                raise Failure(f"an answer takes more than {DEADLINE_S:g} s")
            if line.startswith("data: {"):
                chunk = json.loads(line.removeprefix("data:"))
                if "error" in chunk:
                    raise Refusal(f"a stream ends with {chunk['error']}")
                yield chunk


@contextmanager
def _request(
    url: str, headers: dict[str, str], body: object, enter_network: Callable
) -> Iterator[httpx.Response]:
    request = httpx.stream(
        "GET" if body is None else "POST",
        url,
        json=body,
        headers=headers,
        timeout=DEADLINE_S,
        trust_env=False,
        verify=False,  # Loading certificates takes longer than most calls.
    )
    with ExitStack() as stack:
        with enter_network():
            response = stack.enter_context(request)
        if response.is_error:
            raise Refusal(f"the API answers {response.status_code}: {response.read().decode()}")
        yield response


def _make_record(name: str, hardware: Hardware, executor: ExecutorChoice) -> NodeRecord:
    """Return the record of an idle machine with only llama.cpp, or with the default engines."""
    record = make_hypothetical_node(name, *hardware.gpus, ram_gib=hardware.ram_gib)
    measured = []
    for index, device in enumerate(record.devices):
        if executor == LLAMA_CPP:
            device = replace(device, executors=(LLAMA_CPP,), overhead=device.gguf_overhead)
        else:
            installed = tuple(kind for kind in device.executors if kind != "sglang")
            device = replace(device, executors=installed)
        if device.kind != "cpu":
            device = replace(
                device,
                name=hardware.gpus[index].name,
                gpu=None if device.kind == "metal" else index,
                memory_limit=0 if device.has_own_memory else device.offer,
            )
        measured.append(device)
    return replace(record, devices=tuple(measured))


def passes_by_device(computers: Iterable[Computer], start: float, end: float) -> list[list[Pass]]:
    """Return the passes between two values of `time.monotonic()`, the busiest device's first."""
    passes = defaultdict(list)
    for computer in computers:
        for one in computer.card.passes(start, end):
            passes[computer.name, one.card].append(one)
    return sorted(passes.values(), key=card_seconds, reverse=True) or [[]]


def card_seconds(passes: Iterable[Pass]) -> float:
    return sum(one.seconds for one in passes)
