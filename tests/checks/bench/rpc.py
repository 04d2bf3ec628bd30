"""A real model in two halves, with a core for each: pxd beside llama.cpp's RPC.

No setup of RPC is the fastest at everything. So each gets a trial of each load, and the winner then
takes turns with pxd.
"""

import math
import signal
import statistics
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

from pxd.models.formats.gguf import read_header
from tests.checks.bench.bench import Load, alternate, prompts, say
from tests.checks.bench.client import Client
from tests.checks.bench.nodes import cluster
from tests.checks.bench.report import number
from tests.support.errors import BenchError
from tests.support.processes import Program, free_port, is_healthy

STREAMS = 4
RESPONSE = Load(prompt=80, output=128)
WARM_UP = Load(prompt=80, output=4)


class Setup(NamedTuple):
    """With one RPC server, llama-server computes the other half itself. Only with two does it
    overlap the halves, in chunks of `-ub` tokens."""

    num_servers: int
    options: str = ""

    def __str__(self) -> str:
        servers = "one server" if self.num_servers == 1 else "two servers"
        return f"{servers} {self.options}".strip()


TENSOR_PARALLEL = Setup(2, "-sm tensor")
SETUPS = (Setup(1), Setup(2, "-ub 128"), TENSOR_PARALLEL)


class Case(NamedTuple):
    name: str
    streams: int
    load: Load

    def measure(self, client: Client, run: int) -> float:
        """Return tokens per second. Only the time of several streams includes their prompts."""
        texts = prompts(self.name, run, self.streams, self.load.prompt)
        result = client.generate(texts, self.load.output)
        if self.load.output == 1:
            return self.load.prompt / result.ttft_s
        return result.tokens_per_s if self.streams > 1 else 1 / result.token_s


class Baseline(NamedTuple):
    """Its programs are frozen between measurements, so that they take no time from the others."""

    client: Client
    programs: list[Program]

    def measure(self, case: Case, run: int) -> float:
        for program in self.programs:
            program.thaw()
        speed = case.measure(self.client, run)
        for program in self.programs:
            program.freeze()
        return speed


def compare_with_rpc(
    file: Path, server: str, rpc_server: str, *, long: int, rounds: int, quick: bool
) -> None:
    """Print every run, and then a table in Markdown. Raises `BenchError`."""
    response = WARM_UP if quick else RESPONSE
    cases = [Case(f"A prompt of {long:,} tokens", 1, Load(long, 1))] if long else []
    cases.append(Case(f"One response of {response.output} tokens", 1, response))
    cases.append(Case(f"{STREAMS} such responses at once", STREAMS, response))
    warm_up = Case("warm-up", 1, WARM_UP)
    context = max(2048, 2 * long)
    layers = read_header(file).setting("block_count")
    options = ["--executor", "llama.cpp", "--devices", "cpu", "--speculate", "off"]
    options += ["--max-layers", str(math.ceil(layers / 2))]
    options += ["--kv-offload", "0"]  # It would write to the disk during RPC's turns.
    command = [server, "--model", str(file), "--cache-ram", "0", "--parallel", str(STREAMS)]
    # In one pool for all slots, a response would also pay for the KV of the others.
    command += ["--ctx-size", str(STREAMS * context)]
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-bench-")))
        baselines = {}
        for setup in SETUPS:
            say(f"starting RPC with {setup}")
            try:
                with ExitStack() as starting:
                    baseline = _start(starting, root, setup, command, rpc_server, layers)
                    baseline.measure(warm_up, 0)
                    stack.push(starting.pop_all())
                baselines[setup] = baseline
            except BenchError as error:
                if setup != TENSOR_PARALLEL:  # Only that is not for all models.
                    raise
                print(f"RPC with {setup} is left out: {error}")
        say("starting pxd")
        nodes = stack.enter_context(cluster(root, file, layers, 2, options=options, cores=2))
        ours = Client(nodes.url(), cached=False)
        warm_up.measure(ours, 0)
        print(f"\n{file.name}, layers {nodes.stages}, tokens/s")
        rows = [_compare(case, ours, baselines, rounds) for case in cases]
    print("\n| Tokens/s: median (range) | pxd | llama.cpp RPC |\n| --- | --- | --- |")
    print("\n".join(rows))


def _compare(case: Case, ours: Client, baselines: Mapping[Setup, Baseline], rounds: int) -> str:
    """Print the runs, and return the table's row."""
    print(case.name, flush=True)
    trials = {setup: baseline.measure(case, -1) for setup, baseline in baselines.items()}
    for setup, speed in trials.items():
        print(f"  trial of RPC with {setup}: {number(speed)}", flush=True)
    best = max(trials, key=trials.__getitem__)
    sides = alternate(rounds, partial(case.measure, ours), partial(baselines[best].measure, case))
    for name, speeds in zip(("pxd", f"RPC with {best}"), sides, strict=True):
        print(f"  {name}: {' '.join(map(number, speeds))}", flush=True)
    return f"| {case.name} | {' | '.join(map(_summarize, sides))} |"


def _summarize(speeds: Sequence[float]) -> str:
    return f"{number(statistics.median(speeds))} ({number(min(speeds))} to {number(max(speeds))})"


def _start(
    stack: ExitStack, root: Path, setup: Setup, command: list[str], rpc_server: str, layers: int
) -> Baseline:
    programs: list[Program] = []

    def start(arguments: list[str], core: int | None) -> str:
        port = str(free_port())
        arguments = [*arguments, "--port", port, "--threads", "1"]
        program = Program(Path(arguments[0]).name, arguments, root / f"{port}.log", core=core)
        stack.callback(program.stop)
        stack.callback(program.send, signal.SIGKILL)  # It would wait for its frozen RPC servers.
        programs.append(program)
        program.wait_for(partial(_listens, program), "starting")
        return f"127.0.0.1:{port}"

    is_local = setup.num_servers == 1
    cores = [1] if is_local else [0, 1]
    addresses = [start([rpc_server, "--device", "CPU"], core) for core in cores]
    devices = ["--rpc", ",".join(addresses), *setup.options.split()]
    last_half = layers // 2 + 1  # `lm_head` counts as a layer.
    if is_local:
        devices += ["--device", "RPC0", "--gpu-layers", str(last_half)]
    else:
        devices += ["--device", "RPC0,RPC1", "--gpu-layers", "all"]
        shares = "1,1" if setup == TENSOR_PARALLEL else f"{layers + 1 - last_half},{last_half}"
        devices += ["--tensor-split", shares]
    url = "http://" + start([*command, *devices], 0 if is_local else None)
    programs[-1].wait_for(partial(is_healthy, url), "loading")
    return Baseline(Client(url, cached=False), programs)


def _listens(program: Program) -> bool | None:
    sockets = (socket for process in program.family() for socket in process.net_connections())
    return any(socket.status == psutil.CONN_LISTEN for socket in sockets) or None
