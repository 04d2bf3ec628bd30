"""Starts pxd or llama-server on priced cards of real sizes, with a sparse model of real size."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from pxd.models.catalog import find_catalog_entry
from pxd.planning.model import ModelCost
from tests.checks import netns
from tests.checks.bench.baselines import is_healthy
from tests.checks.bench.bench import say
from tests.checks.bench.processes import Program
from tests.checks.fault_injection.testbed import HTTP_PORT
from tests.checks.households.computer import NAMES, Computer, Hardware, passes_by_device
from tests.simulated_card.card import Pass

MODEL = "priced"
KEYS = ("agent", "guest")
NO_HUB = "http://127.0.0.1:9"


class Home(NamedTuple):
    machines: Sequence[Hardware]
    model: str
    """Its name in the catalog."""
    file: Path
    kv_bits: int

    @property
    def cost(self) -> ModelCost:
        entry = find_catalog_entry(self.model)
        assert entry is not None
        return entry.cost_with_vision(entry.gguf[0]) or entry.cost(entry.gguf[0])


class Server(NamedTuple):
    """Serves `MODEL` on the first of its computers."""

    computers: list[Computer]
    keys: dict[str, str]

    def passes(self, start: float, end: float) -> list[Pass]:
        """Return the passes of the card that was busiest between two `time.monotonic()`."""
        return passes_by_device(self.computers, start, end)[0]

    @contextmanager
    def hurried(self) -> Iterator[None]:
        with ExitStack() as stack:
            for computer in self.computers:
                stack.enter_context(computer.card.hurried())
            yield


@contextmanager
def _open_computers(home: Home) -> Iterator[list[Computer]]:
    with ExitStack() as stack:
        root = Path(stack.enter_context(TemporaryDirectory(dir=home.file.parent.parent)))
        hosts = stack.enter_context(netns.lan(NAMES[: len(home.machines)]))
        computers: list[Computer] = []
        for host, hardware in zip(hosts, home.machines, strict=True):
            computer = Computer(root, host, hardware, NO_HUB)
            stack.callback(computer.power_off)
            computers.append(computer)
        yield computers


@contextmanager
def serve_with_pxd(home: Home) -> Iterator[Server]:
    """Pin the model with default options, and print its plan."""
    with _open_computers(home) as computers:
        owner, *others = computers
        owner.start()
        for computer in others:
            computer.start(owner.pxd_json("invite")["code"])
        for computer in computers:
            computer.pxd("pull", str(home.file))
        owner.pxd("set", MODEL, "--kv-bits", str(home.kv_bits))
        owner.pxd("pin", MODEL)
        for stage in owner.status().models[0].pipelines[0]:
            say(f"  layers {stage.start} to {stage.end}, experts of {stage.host_layers} in RAM")
        say(f"  allocated: {owner.pxd_json('show', MODEL)['layouts'][0]}")
        yield Server(computers, {key: owner.pxd_json("key", "create", key)["key"] for key in KEYS})


@contextmanager
def serve_with_llama_server(home: Home, command: Sequence[str]) -> Iterator[Server]:
    """Run llama-server on the home's only machine."""
    with _open_computers(home) as [owner]:
        # pxd reserves as much for its executor and the vision encoder.
        owner.take_from_card(owner.gpu.gguf_overhead + home.cost.vision_bytes)
        command = [*command, "--model", str(home.file), "--port", str(HTTP_PORT), "--threads", "1"]
        command += ["--gpu-layers", "99", "--fit", "off"]
        if home.kv_bits == 8:
            command += ["-ctk", "q8_0", "-ctv", "q8_0"]
        log = owner.card.directory / "llama-server.log"
        environment = owner.card.llama_server_environment()
        with ExitStack() as stack:
            with owner.host.entered():
                program = Program("llama-server", command, log, environment=environment)
                stack.callback(program.stop)
                program.wait_for(partial(is_healthy, f"http://127.0.0.1:{HTTP_PORT}"), "starting")
            yield Server([owner], dict.fromkeys(KEYS, "none"))
