"""Starts pxd and its tuned peers on one GPU."""

import json
import random
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import trio

from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.bench.prompts import WORDS, PromptSizer, prompt_text, random_words
from pxd.bench.timed_request import BenchRequest, time_request, user_message
from pxd.bench.warm_up import WarmServer, warm_up
from pxd.cluster.records import LLAMA_CPP
from pxd.executors.environments import resolve_worker_python
from pxd.models.formats.gguf import read_header
from pxd.store.importers.file_names import find_draft_files
from pxd.wire import MAX_MTP_TOKENS
from tests.checks import netns
from tests.checks.bench.bench import say
from tests.checks.bench.delay import Link, Switch
from tests.checks.bench.llama import RPC_SERVERS, find_program
from tests.checks.gpu import daemons
from tests.checks.gpu.daemons import Daemon
from tests.checks.gpu.device import Gpu
from tests.checks.households.computer import stream_events
from tests.support.errors import BenchError
from tests.support.processes import Program, free_port, is_healthy, is_listening

CONTEXT = 32_768
TOKENS_PER_USER = 512
START_TIMEOUT_S = 900


@dataclass
class Server:
    """A server that has answered its first requests."""

    url: str
    file: Path
    api: ChatServer
    sizer: PromptSizer
    load_s: float
    gpu: Gpu
    programs: Sequence[Program]
    daemon: Daemon | None
    """The first of pxd's; None for a peer."""
    _keys: dict[str, str] = field(default_factory=dict)

    @property
    def model(self) -> str:
        return self.file.name.removesuffix(".gguf")

    def processes(self) -> list[psutil.Process]:
        return [process for program in self.programs for process in program.family()]

    def key(self, name: str) -> str:
        """Return an API key. Only pxd tells them apart, and remembers those of earlier starts."""
        if self.daemon and name not in self._keys:
            created = self.daemon.run("key", "create", f"{name}-{time.time_ns():x}", "--json")
            self._keys[name] = json.loads(created)["key"]
        return self._keys.get(name, "none")

    def stream_chat(self, body: dict[str, Any], key: str) -> Iterator[dict[str, Any]]:
        body = body | {"stream_options": {"include_usage": True}}
        return self.stream("/v1/chat/completions", body, key)

    def stream(self, path: str, body: dict[str, Any], key: str) -> Iterator[dict[str, Any]]:
        """Yield the server-sent events of a request."""
        return stream_events(f"{self.url}{path}", body, key)


class Column(NamedTuple):
    """A server of the table, which is written as `KIND[-no-PATH][@DIR]`."""

    kind: str
    disabled: str  # a fast path that pxd runs without
    checkout: str  # the directory of another version of pxd

    @classmethod
    def parse(cls, name: str) -> "Column":
        rest, _, checkout = name.partition("@")
        kind, _, disabled = rest.partition("-no-")
        return cls(kind, disabled, checkout)


class _Started(NamedTuple):
    url: str
    programs: list[Program]
    daemon: Daemon | None = None


class Setup(NamedTuple):
    """What all servers of a table have in common."""

    gpu: Gpu
    model: Path
    directory: Path
    programs: Path | None
    """Where llama.cpp's programs are, if not on the PATH."""
    kv_bits: int = 0
    """0 leaves the choice to each server."""
    llama_options: str = ""
    link: Link | None = None
    """What lies between the two machines of a split; None for the loopback."""
    hosts: Sequence[netns.Machine] = ()
    """Those two, while they exist."""

    @property
    def is_gguf(self) -> bool:
        return not self.model.is_dir()

    def count_layers(self) -> int:
        if self.is_gguf:
            header = read_header(self.model)
            return header.setting("block_count") - (header.setting("nextn_predict_layers") or 0)
        config = json.loads((self.model / "config.json").read_bytes())
        return config.get("text_config", config)["num_hidden_layers"]


@contextmanager
def serve(setup: Setup, name: str, num_users: int) -> Iterator[Server]:
    """Start a server that is tuned for this many users, or for agents if that is 0.

    Raises `BenchError`.
    """
    started = time.monotonic()
    with ExitStack() as stack:
        if setup.link and Column.parse(name).kind in ("pxd2", "rpc"):
            hosts = stack.enter_context(netns.lan(["first", "second"]))
            stack.enter_context(Switch(setup.link)).connect(hosts)
            stack.enter_context(hosts[0].entered())
            setup = setup._replace(hosts=hosts)
        start = {"llama-server": _start_llama, "rpc": _start_rpc, "sglang": _start_sglang}.get(name)
        url, programs, daemon = (start or partial(_start_pxd, name))(setup, num_users, stack)
        try:
            warm = trio.run(warm_up, ChatServer(f"{url}/v1"))
            load_s = time.monotonic() - started
            sizer = _refine_sizer(warm)
        except RequestFailed as error:
            raise BenchError(f"{error}\n{programs[0].tail()}") from error
        yield Server(url, setup.model, warm.server, sizer, load_s, setup.gpu, programs, daemon)


def _refine_sizer(warm: WarmServer) -> PromptSizer:
    """Count the tokens of a long prompt. From the warm-up's short ones, 30,000 could be 32,000."""
    num_words = 3 * len(WORDS)  # It must fit `TOKENS_PER_USER`.
    messages = user_message(prompt_text(random_words(num_words, random.Random())))
    timing = trio.run(time_request, warm.server, BenchRequest(messages=messages, max_tokens=8))
    overhead = warm.sizer.overhead
    return PromptSizer(overhead, ((timing.prompt_tokens or num_words) - overhead) / num_words)


def _start_pxd(name: str, setup: Setup, num_users: int, stack: ExitStack) -> _Started:
    """Start `pxd` with its defaults, or `pxd2` as two daemons with half of the layers each."""
    kind, disabled, checkout = Column.parse(name)
    common = ["--devices", "cuda:0", "--executor", LLAMA_CPP if setup.is_gguf else "sglang"]
    if disabled:
        common += ["--disable", disabled]
    options = [common]
    if kind == "pxd2":
        layers = setup.count_layers()
        if not setup.gpu.is_simulated:  # Each daemon has a simulated card of its own.
            common += ["--memory", f"{0.45 * setup.gpu.free_bytes() / 2**30:.1f}GB"]
        halves = (f"1-{layers // 2}", f"{layers // 2 + 1}-{layers}")
        options = [[*common, "--layers", half] for half in halves]
    # The crowd's start finds the model imported and checked, as a restart does.
    directory = setup.directory / name.replace("/", "-")
    settings = ["--parallel", str(num_users)] if num_users else ["--unset", "parallel"]
    if setup.kv_bits:
        settings += ["--kv-bits", str(setup.kv_bits)]
    nodes = stack.enter_context(
        daemons.serve(
            directory,
            setup.gpu,
            setup.model,
            options,
            settings,
            Path(checkout) if checkout else None,
            setup.hosts,
        )
    )
    return _Started(nodes[0].url, [node.program for node in nodes], nodes[0])


def _start_program(
    setup: Setup, stack: ExitStack, command: Sequence[object], environment: dict[str, str]
) -> Program:
    name = Path(str(command[0])).name
    say(f"  {name} {' '.join(map(str, command[1:]))}")
    log = setup.directory / f"{name}.log"
    program = Program(name, list(map(str, command)), log, environment=environment)
    stack.callback(program.stop)
    return program


def _llama_environment(setup: Setup, program: str, *, is_part: bool) -> dict[str, str]:
    # The programs may need PyTorch's CUDA libraries, as pxd's own llama.cpp does.
    _, environment = resolve_worker_python(LLAMA_CPP)
    environment |= setup.gpu.environment(for_pxd=False)
    if setup.gpu.is_simulated and is_part:
        # pxd's own llama.cpp, against which the card is linked, has no RPC.
        environment |= {"CARD_PART": "1", "LD_LIBRARY_PATH": str(Path(program).parent)}
    return environment


def _start_llama(
    setup: Setup, num_users: int, stack: ExitStack, split: Sequence[str] = ()
) -> _Started:
    options = f"-c {CONTEXT} -np 4 -kvu"
    if num_users:
        # Each user gets a slot with its own KV cache. No prompt comes twice, so none is saved.
        options = f"-c {TOKENS_PER_USER * num_users} -np {num_users}"
        options += " --cache-ram 0 --ctx-checkpoints 0"
    options += " -ngl all --fit off -b 4096 -ub 2048 --backend-sampling"
    if not split:
        options += " --device CUDA0"  # A build without CUDA then fails, instead of using the CPU.
    if setup.gpu.is_simulated:
        options += " --threads 1"
    if setup.kv_bits == 8:
        options += " -ctk q8_0 -ctv q8_0"
    options += f" {_draft_options(setup.model)} {setup.llama_options}"
    path = find_program(setup.programs, ["llama-server"])
    url = f"http://127.0.0.1:{(port := free_port())}"
    command = [path, "-m", setup.model, "--port", port, *shlex.split(options), *split]
    program = _start_program(
        setup, stack, command, _llama_environment(setup, path, is_part=bool(split))
    )
    program.wait_for(partial(is_healthy, url), "loading", START_TIMEOUT_S)
    return _Started(url, [program])


def _draft_options(file: Path) -> str:
    """Return the options with which llama-server uses the drafter that pxd does."""
    length = f"--spec-draft-n-max {MAX_MTP_TOKENS} --spec-draft-p-min 0"
    if draft_files := find_draft_files(file):
        return f"-md {shlex.quote(str(draft_files[0]))} {length}"
    has_head = read_header(file).setting("nextn_predict_layers")
    return f"--spec-type draft-mtp {length}" if has_head else ""


def _start_rpc(setup: Setup, num_users: int, stack: ExitStack) -> _Started:
    path = find_program(setup.programs, RPC_SERVERS)
    port = free_port()
    host = setup.hosts[1].ip if setup.hosts else "127.0.0.1"
    command = [path, "--host", host, "--port", port, "--device", "CUDA0"]
    environment = _llama_environment(setup, path, is_part=True)
    with setup.hosts[1].entered() if setup.hosts else nullcontext():
        remote = _start_program(setup, stack, command, environment)
    remote.wait_for(partial(is_listening, host, port), "starting")
    # The local device has the last layers, so that no logits cross the link.
    split = ["--rpc", f"{host}:{port}", "--device", "RPC0,CUDA0", "-ts", "1,1"]
    url, programs, _ = _start_llama(setup, num_users, stack, split)
    return _Started(url, [*programs, remote])


def _start_sglang(setup: Setup, num_users: int, stack: ExitStack) -> _Started:
    python, environment = resolve_worker_python("sglang")
    environment |= setup.gpu.environment(for_pxd=False)
    # By default, its process group would listen on the network.
    environment |= {"SGLANG_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
    url = f"http://127.0.0.1:{(port := free_port())}"
    command = [python, "-m", "sglang.launch_server", "--model-path", setup.model, "--port", port]
    # Graphs for larger batches would only lengthen its load.
    command += ["--host", "127.0.0.1", "--cuda-graph-max-bs-decode", max(num_users, 4)]
    program = _start_program(setup, stack, command, environment)
    program.wait_for(partial(is_healthy, url), "loading", START_TIMEOUT_S)
    return _Started(url, [program])
