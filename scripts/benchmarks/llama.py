"""pxd on CPUs beside llama.cpp's server, with the same GGUF files and the same cores."""

import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import psutil
import typer

from scripts.benchmarks import report
from scripts.benchmarks.baselines import is_healthy
from scripts.benchmarks.bench import Load, alternate, prompts, say
from scripts.benchmarks.client import Client, Result
from scripts.benchmarks.errors import BenchError
from scripts.benchmarks.nodes import cluster
from scripts.benchmarks.processes import Program, free_port

QUANTIZED, PLAIN, SPLIT = Load(85, 32), Load(600, 32), Load(400, 24)
STREAMS, OF_STREAMS = 8, Load(40, 24)
QUICK = Load(40, 4)
ROUNDS = {1: 5, 2: 2}
"""By the number of nodes, so that all takes about 8 minutes on 2 cores."""
SLOT_TOKENS = 768
"""llama.cpp's context for each stream."""
RPC_SERVERS = ("ggml-rpc-server", "rpc-server")  # Its name has changed.


def _gguf(text: str) -> Any:
    return typer.Option(metavar="GGUF", exists=True, dir_okay=False, resolve_path=True, help=text)


def llama(
    quantized: Annotated[Path | None, _gguf("One node, and a prompt of 85 tokens.")] = None,
    plain: Annotated[Path | None, _gguf("One node, and a prompt of 600 tokens.")] = None,
    split: Annotated[Path | None, _gguf("Two nodes with a core each, beside RPC.")] = None,
    programs: Annotated[
        Path | None, typer.Option(metavar="DIR", help="llama.cpp's programs, if not on the PATH.")
    ] = None,
    rounds: Annotated[
        int | None, typer.Option(min=1, help="How often the servers take turns: 5, or 2 if split.")
    ] = None,
    quick: Annotated[bool, typer.Option("--quick", help="Tiny loads, to try it out.")] = False,
) -> None:
    """pxd with PyTorch beside llama-server, in turns, without prefix caching or speculation.

    Each of --quantized, --plain and --split adds a comparison. Build llama.cpp for this processor,
    and with -DGGML_RPC=ON for --split; some packages use no AVX at all.
    """
    cases = [(quantized, QUANTIZED, 1), (plain, PLAIN, 1), (split, SPLIT, 2)]
    if not (quantized or plain or split):
        raise typer.BadParameter("give a GGUF file with --quantized, --plain or --split")
    server = _find(programs, ["llama-server"])
    rpc_server = _find(programs, RPC_SERVERS) if split else ""
    print(f"pxd vs llama.cpp {_version(server)}; {report.machine()}")
    print("medians; ratios are pxd's speed as a multiple of llama.cpp's, with their extremes")
    with tempfile.TemporaryDirectory(prefix="pxd-bench-") as root:
        for number, (file, load, nodes) in enumerate(cases):
            if file is None:
                continue
            scratch, loads = Path(root, str(number)), [(1, load), (STREAMS, OF_STREAMS)][:nodes]
            loads = [(streams, QUICK if quick else load) for streams, load in loads]
            try:
                model = file
                with _servers(file, model, scratch, server, rpc_server * (nodes > 1)) as both:
                    turns = rounds or ROUNDS[nodes]
                    rows = [row for each in loads for row in _compare(*both, *each, turns)]
            except BenchError as error:
                sys.exit(f"{file.name}: {error}")
            print(f"\n{file.name} on {'one node' if nodes == 1 else 'two nodes, a core each'}")
            print("\n".join(report.lines(rows)), flush=True)


def _find(directory: Path | None, names: Sequence[str]) -> str:
    for name in names:
        if found := shutil.which(name, path=directory):
            return found
    where = directory or "the PATH"
    raise typer.BadParameter(f"{names[0]} is not in {where}; name its directory with --programs")


def _version(server: str) -> str:
    done = subprocess.run([server, "--version"], capture_output=True, text=True, check=True)
    return (done.stdout + done.stderr).partition("version: ")[2].partition("\n")[0]


def _cores() -> int:
    """Both PyTorch and llama.cpp take a thread for each physical core."""
    return psutil.cpu_count(logical=False) or 1


@contextmanager
def _servers(
    file: Path, model: Path, root: Path, server: str, rpc_server: str
) -> Iterator[tuple[Client, Client]]:
    """pxd and llama.cpp. With an `rpc_server`, each has half of the layers on a second core."""
    say("starting the servers")
    root.mkdir()
    layers = json.loads((model / "config.json").read_text())["num_hidden_layers"]
    nodes, slots, threads = (2, STREAMS, 1) if rpc_server else (1, 1, _cores())
    with ExitStack() as stack:

        def start(name: str, command: Sequence[object], core: int) -> Program:
            own = [*map(str, command), "--threads", str(threads)]
            program = Program(name, own, root / f"{name}.log", core=core if rpc_server else None)
            stack.callback(program.stop)
            return program

        devices: list[object] = ["--device", "none"]
        if rpc_server:
            rpc_port = free_port()
            rpc = start("rpc-server", [rpc_server, "--port", rpc_port, "--device", "CPU"], 1)
            rpc.wait_for(partial(_listens, rpc), "starting")
            devices = ["--rpc", f"127.0.0.1:{rpc_port}", "--device", "RPC0"]
            devices += ["--gpu-layers", layers // 2 + 1]  # `lm_head` counts as one
        port = free_port()
        command = [server, "--model", file, "--port", port, "--cache-ram", 0, *devices]
        command += ["--parallel", slots, "--ctx-size", slots * SLOT_TOKENS]
        theirs, url = start("llama-server", command, 0), f"http://127.0.0.1:{port}"
        # pxd measures the machine when it starts, so that must be quiet by then.
        theirs.wait_for(partial(is_healthy, url), "starting")
        options = ["--executor", "torch", "--devices", "cpu", "--speculate", "off"]
        cores = 2 if rpc_server else None
        ours = stack.enter_context(
            cluster(root, model, layers, nodes, options=options, cores=cores)
        )
        say(f"pxd's stages have the layers {ours.stages}")
        yield Client(ours.url(), cached=False), Client(url, cached=False)


def _listens(program: Program) -> bool | None:
    sockets = (each for process in program.family() for each in process.net_connections())
    return any(each.status == psutil.CONN_LISTEN for each in sockets) or None


def _compare(
    ours: Client, theirs: Client, streams: int, load: Load, rounds: int
) -> list[report.Row]:
    def ask(client: Client, number: int) -> Result:
        return client.generate(prompts("llama", number, streams, load.prompt), load.output)

    say(f"measuring {streams} x {load.prompt} tokens, and {load.output} of output")
    both = alternate(rounds, partial(ask, ours), partial(ask, theirs))

    def row(what: str, unit: str, ours: list[float], theirs: list[float]) -> report.Row:
        return report.compare("llama", what, what, unit, ours, theirs, more_is_better=unit != "s")

    if streams > 1:
        rates = ([result.tokens_per_s for result in side] for side in both)
        return [row(f"{streams} streams", "tokens/s", *rates)]
    rates = ([1 / result.token_s for result in side] for side in both)
    waits = ([result.ttft_s for result in side] for side in both)
    return [
        row("one stream", "tokens/s", *rates),
        row(f"first token of {load.prompt}", "s", *waits),
    ]
