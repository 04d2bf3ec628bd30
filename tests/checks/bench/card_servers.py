"""Starts pxd, or llama-server and its RPC servers, on priced cards of real sizes, with a sparse
model of real size."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from pxd.cli.commands.node.config_file import save_option
from pxd.models.catalog import find_catalog_entry
from pxd.models.formats.gguf import read_header
from pxd.planning.model import ModelCost
from tests.checks import netns
from tests.checks.bench.bench import say
from tests.checks.bench.delay import LINKS, Switch
from tests.checks.fault_injection.testbed import HTTP_PORT
from tests.checks.households.computer import DEADLINE_S, NAMES, Computer, Hardware, passes_by_device
from tests.simulated_card.card import Pass
from tests.support.processes import Program, is_healthy, is_listening

MODEL = "priced"
KEYS = ("agent", "guest")
NO_HUB = "http://127.0.0.1:9"
RPC_PORT = 50052
RPC_CARD_MIB = 1 << 20
"""llama.cpp's RPC is not held to the machines' memory."""
DRAFT_CHANCE = 0.83
"""That a draft token is right if those before it are. Of three, 70 % are then accepted."""


class Home(NamedTuple):
    machines: Sequence[Hardware]
    model: str
    """Its name in the catalog."""
    file: Path
    kv_bits: int
    links: Sequence[str]
    """Those of `LINKS` to measure. The machines start with the first."""

    @property
    def cost(self) -> ModelCost:
        entry = find_catalog_entry(self.model)
        assert entry is not None
        return entry.cost_with_vision(entry.gguf[0]) or entry.cost(entry.gguf[0])


class Server(NamedTuple):
    """Serves `MODEL` on the first of its computers."""

    computers: list[Computer]
    keys: dict[str, str]
    file: Path
    switch: Switch | None = None
    links: Sequence[str] = ()
    """Empty for one machine."""

    def use_link(self, name: str) -> None:
        assert self.switch is not None
        self.switch.link = LINKS[name]

    def count_layers(self) -> list[int]:
        """Return how many layers pxd has given to each computer."""
        status = self.computers[0].status()
        names = {node.id: node.name for node in status.nodes}
        layers = Counter[str]()
        for stage in status.models[0].pipelines[0]:
            layers[names[stage.node]] += stage.end - stage.start
        return [layers[computer.name] for computer in self.computers]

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
            computer.card.accept_drafts(DRAFT_CHANCE)
            stack.callback(computer.power_off)
            computers.append(computer)
        yield computers


@contextmanager
def _connect(home: Home, computers: list[Computer]) -> Iterator[Server]:
    """Put the home's first link between the computers. The server has no keys yet."""
    if len(computers) == 1:
        yield Server(computers, {}, home.file)
        return
    with Switch(LINKS[home.links[0]]) as switch:
        switch.connect([computer.host for computer in computers])
        yield Server(computers, {}, home.file, switch, home.links)


@contextmanager
def serve_with_pxd(home: Home, *, has_drafts: bool) -> Iterator[Server]:
    """Pin the model with default options, and print its plan."""
    with _open_computers(home) as computers, _connect(home, computers) as server:
        owner, *others = computers
        if not has_drafts:
            for computer in computers:
                save_option(computer._data_dir, "speculate", "off")
        owner.start()
        for computer in others:
            computer.start(owner.pxd_json("invite")["code"])
        for computer in computers:
            computer.pxd("pull", str(home.file))
        owner.pxd("set", MODEL, "--kv-bits", str(home.kv_bits))
        owner.pxd("pin", MODEL)
        status = owner.status()
        gpus = {node.id: node.devices[0].name for node in status.nodes}
        for stage in status.models[0].pipelines[0]:
            layers = f"layers {stage.start} to {stage.end}"
            say(f"  {gpus[stage.node]}: {layers}, experts of {stage.host_layers} in RAM")
        say(f"  allocated: {owner.pxd_json('show', MODEL)['layouts'][0]}")
        for pool in status.models[0].kv:
            if pool.total:  # The first report may lag behind the load.
                say(f"  a KV pool of {pool.total * pool.block_tokens:,} tokens")
        keys = {key: owner.pxd_json("key", "create", key)["key"] for key in KEYS}
        yield server._replace(keys=keys)


@contextmanager
def serve_with_llama_server(
    home: Home, command: Sequence[str], rpc_server: str = "", layers: Sequence[int] = ()
) -> Iterator[Server]:
    """Run llama-server on the home's first machine, and `rpc_server` on the others.

    `layers` has each machine's number. The first gets the last ones, so no logits cross the link.
    """
    with _open_computers(home) as computers, ExitStack() as stack:
        owner, *others = computers
        # pxd reserves as much for its executor and the vision encoder.
        owner.take_from_card(owner.gpu.gguf_overhead + home.cost.vision_bytes)
        command = [*command, "--model", str(home.file), "--port", str(HTTP_PORT)]
        command += ["--gpu-layers", "99", "--fit", "off"]
        if home.kv_bits == 8:
            command += ["-ctk", "q8_0", "-ctv", "q8_0"]
        environment = {}
        if others:
            environment = {
                "CARD_PART": "1",
                "CARD_MIB": str(RPC_CARD_MIB),
                "LD_LIBRARY_PATH": str(Path(rpc_server).parent),  # pxd's llama.cpp has no RPC.
            }
            command += ["--rpc", ",".join(f"{other.host.ip}:{RPC_PORT}" for other in others)]
            command += ["--tensor-split", _format_tensor_split(home, layers)]

        def start(computer: Computer, command: Sequence[str], is_ready: Callable[[], Any]) -> None:
            name = Path(command[0]).name
            log = computer.card.directory / f"{name}.log"
            variables = computer.card.llama_server_environment() | environment
            with computer.host.entered():
                program = Program(name, [*command, "--threads", "1"], log, environment=variables)
                stack.callback(program.stop)
                program.wait_for(is_ready, "starting", DEADLINE_S)

        for other in others:
            options = ["--host", other.host.ip, "--port", str(RPC_PORT), "--device", "Vulkan0"]
            start(other, [rpc_server, *options], partial(is_listening, other.host.ip, RPC_PORT))
        start(owner, command, partial(is_healthy, f"http://127.0.0.1:{HTTP_PORT}"))
        # Only now, as llama-server has sent the weights to its RPC servers.
        with _connect(home, computers) as server:
            yield server._replace(keys=dict.fromkeys(KEYS, "none"))
            stack.close()  # They cannot end in good order without their link.


def _format_tensor_split(home: Home, layers: Sequence[int]) -> str:
    """llama.cpp lists RPC servers first, and counts `lm_head` and an MTP head as layers."""
    _, *remote = layers
    num_blocks = read_header(home.file).setting("block_count")
    return ",".join(map(str, [*remote, num_blocks + 1 - sum(remote)]))
