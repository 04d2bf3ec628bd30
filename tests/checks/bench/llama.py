"""pxd on CPUs beside llama.cpp's server, with the same GGUF files and the same cores."""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated

import psutil
import trio
import typer

from pxd.bench.agent_replay import (
    TurnResult,
    build_calibrated_session,
    median_seconds,
    replay_session,
)
from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.bench.timed_request import TIMEOUT_S
from pxd.bench.warm_up import warm_up
from pxd.cli.commands.bench.agent import session_notes
from pxd.models.formats.gguf import read_header
from pxd.models.gguf.metadata_files import detect_encoder_task
from scripts.lib.split_report import Run, format_tables, read_runs, save_run
from tests.checks import netns
from tests.checks.bench import report
from tests.checks.bench.apis import SIZES, compare_apis
from tests.checks.bench.bench import Load, alternate, prompts, say
from tests.checks.bench.client import Client, Result
from tests.checks.bench.convert import find_or_convert
from tests.checks.bench.delay import parse_link
from tests.checks.bench.nodes import cluster
from tests.checks.bench.split_crowd import FULL_CROWD, TINY_CROWD, time_crowds
from tests.checks.bench.split_servers import open_servers
from tests.checks.bench.split_session import FULL, TINY, Lengths, Text, time_sessions
from tests.support.errors import BenchError
from tests.support.processes import Program, free_port, is_healthy

SHORT = 64
OUTPUT = 48
QUICK = Load(40, 4)
RPC_SERVERS = ("ggml-rpc-server", "rpc-server")  # Its name has changed.


def llama(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="GGUF...",
            help="Files for one node.",
            exists=True,
            dir_okay=False,
        ),
    ] = None,
    split: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="A session, and then 4 and 16 users, on two machines with a core each, beside "
            "RPC. Needs root. A GGUF file, or a repository of safetensors on Hugging Face, which "
            "is converted to Q4_K_M.",
        ),
    ] = None,
    link: Annotated[str, typer.Option(help="For --split: gigabit, wifi or RTT_MS:MBIT.")] = "wifi",
    text: Annotated[
        Path, typer.Option(help="For --split: what the user pastes.", exists=True, dir_okay=False)
    ] = Path("LICENSE"),
    save: Annotated[
        Path | None,
        typer.Option(
            help="For --split: add each run to this file, and report all.", dir_okay=False
        ),
    ] = None,
    programs: Annotated[
        Path | None, typer.Option(metavar="DIR", help="llama.cpp's programs, if not on the PATH.")
    ] = None,
    long: Annotated[int, typer.Option(min=0, help="Tokens of the long prompt; 0 for none.")] = 4000,
    rounds: Annotated[int, typer.Option(min=1, help="Turns, or with --split fresh starts.")] = 3,
    agent: Annotated[
        int,
        typer.Option(metavar="CONTEXT", min=0, help="Instead, the session of `pxd bench --agent`."),
    ] = 0,
    quick: Annotated[bool, typer.Option("--quick", help="Tiny loads, to try it out.")] = False,
) -> None:
    """pxd beside llama-server, in turns. Only --split and --agent use speculation.

    On one node, it also times each API and feature, or an encoder's embeddings or reranking.

    Build llama.cpp from vendor/llama.cpp in the source of pxd's llama-cpp-python, with the same
    options, and with -DGGML_RPC=ON for --split.
    """
    if not (files or split):
        raise typer.BadParameter("name GGUF files, or one with --split")
    if split and agent:
        raise typer.BadParameter("--agent runs on one node; name the file without --split")
    if split and long not in (0, FULL.long_prompt):
        raise typer.BadParameter(f"with --split, --long is {FULL.long_prompt} or 0")
    if quick and save:
        raise typer.BadParameter("runs with --quick are too short to save")
    server = find_program(programs, ["llama-server"])
    rpc_server = find_program(programs, RPC_SERVERS) if split else ""
    print(f"pxd vs llama.cpp {_version(server)}; {report.machine()}")
    loads = [Load(prompt, OUTPUT) for prompt in (SHORT, long) if prompt]
    if quick:
        loads = [QUICK]
        rounds = 1
    for file in files or ():
        header = read_header(file)
        task = detect_encoder_task(header, header.metadata["general.architecture"])
        try:
            with _servers(file.resolve(), server, task, defaults=agent > 0) as servers:
                ours, theirs, memory = servers
                if agent:
                    rows = _compare_sessions(ours, theirs, agent, rounds)
                else:
                    rows = [] if task else _compare_loads(ours, theirs, loads, rounds)
                    sizes = SIZES[:1] if quick else SIZES
                    rows += compare_apis(ours, theirs, file.stem, task, sizes, rounds)
                ours_mib, theirs_mib = memory()
        except BenchError as error:
            sys.exit(f"{file.name}: {error}")
        print(f"\n{file.name} on one node")
        print("medians; ratios are pxd's speed as a multiple of llama.cpp's, with their extremes")
        print("\n".join(report.lines(rows)))
        print(f"memory of all processes: {ours_mib:,.0f} MiB beside {theirs_mib:,.0f}", flush=True)
    if split:
        lengths = TINY if quick else FULL._replace(long_prompt=long)
        try:
            _compare_split(split, server, rpc_server, link, text, save, rounds, lengths)
        except (BenchError, RequestFailed, OSError, ValueError) as error:
            sys.exit(f"{split}: {error}")


def _compare_split(
    model: str, server: str, rpc_server: str, link_name: str, text: Path, save: Path | None,
    rounds: int, lengths: Lengths,
) -> None:  # fmt: skip
    link = parse_link(link_name)
    if reason := netns.why_not():
        raise BenchError(reason)
    if save:
        save.touch()
    runs = read_runs(save) if save else []
    file = find_or_convert(model).resolve()
    pasted = Text(text, file)
    commit = subprocess.getoutput("git rev-parse --short=8 HEAD 2>/dev/null") or "unknown"
    host = f"{report.machine()}, llama-server {_version(server)}"
    for _ in range(rounds):
        busy_percent = psutil.cpu_percent(1)
        run = Run(file.stem, link_name, text.name, commit, host, busy_percent)
        number = 1 + sum(1 for earlier in runs if earlier.series == run.series)
        say(f"==> start {number}; other programs use {busy_percent:.0f} % of the CPU")
        with open_servers(file, link, server, rpc_server) as servers:
            run.times = time_sessions(servers, pasted, lengths, seed=number)
            run.kv_tokens = servers["pxd"].kv_tokens
        # llama-server needs other options for many users, so all servers start again.
        with open_servers(file, link, server, rpc_server, with_copies=True) as servers:
            size = TINY_CROWD if lengths == TINY else FULL_CROWD
            for name, times in time_crowds(servers, pasted, size, seed=number).items():
                run.times.setdefault(name, {}).update(times)
        runs.append(run)
        if save:
            save_run(save, run)
    print(f"\n{format_tables(runs)}\n\n`pxd help benchmarks` says what favors pxd here.")
    if lengths == TINY:
        print("\nWith --quick, all texts were far shorter than the rows say.")


def find_program(directory: Path | None, names: Sequence[str]) -> str:
    for name in names:
        if found := shutil.which(name, path=directory):
            return found
    where = directory or "the PATH"
    raise typer.BadParameter(f"{names[0]} is not in {where}; name its directory with --programs")


def _version(server: str) -> str:
    done = subprocess.run([server, "--version"], capture_output=True, text=True, check=True)
    return (done.stdout + done.stderr).partition("version: ")[2].partition("\n")[0]


@contextmanager
def _servers(
    file: Path, server: str, task: str, *, defaults: bool
) -> Iterator[tuple[str, str, Callable[[], tuple[float, float]]]]:
    """The URLs of pxd and llama.cpp, and a function that returns the PSS of each in MiB. With
    `defaults`, both keep their defaults for caching and speculation. `task` is an encoder's."""
    say("starting the servers")
    layers = read_header(file).setting("block_count")
    cores = psutil.cpu_count(logical=False) or 1
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-bench-")))
        options = ["--executor", "llama.cpp", "--devices", "cpu"]
        if not defaults:
            options += ["--speculate", "off"]
        ours = stack.enter_context(cluster(root, file, layers, 1, options=options))
        port = free_port()
        command = [server, "--model", file, "--port", port, "--device", "none", "--threads", cores]
        if task:
            command += ["--rerank" if task == "rerank" else "--embeddings"]
        else:
            kv_tokens = ours.nodes[0].kv_tokens()
            say(f"both pools hold {kv_tokens:,} tokens")
            command += ["--ctx-size", kv_tokens]
            if not defaults:
                command += ["--cache-ram", 0, "--parallel", 1, "--kv-unified"]
        url = f"http://127.0.0.1:{port}"
        theirs = Program("llama-server", [*map(str, command)], root / "llama-server.log")
        stack.callback(theirs.stop)
        theirs.wait_for(partial(is_healthy, url), "starting")

        def memory() -> tuple[float, float]:
            return ours.nodes[0].program.memory_mib(), theirs.memory_mib()

        yield ours.url(), url, memory


def _compare_sessions(ours: str, theirs: str, context: int, rounds: int) -> list[report.Row]:
    try:
        sessions = [trio.run(_replay_in_turns, (ours, theirs), context) for _ in range(rounds)]
    except RequestFailed as error:
        raise BenchError(f"the agent's session failed: {error}") from error
    both = [*zip(*sessions, strict=True)]
    return [
        report.compare(
            kind, "s", *([each[kind] for each in side] for side in both),
            more_is_better=False,
        )
        for kind in both[0][0]
    ]  # fmt: skip


async def _replay_in_turns(urls: Sequence[str], context: int) -> list[dict[str, float]]:
    """Each server's median seconds by the kind of turn, and its total. They alternate after every
    turn, since a machine's speed may drift by half during a session."""
    servers = [await warm_up(ChatServer(f"{url}/v1")) for url in urls]
    turns = await build_calibrated_session(servers[0], context, TIMEOUT_S)
    results: list[list[TurnResult]] = [[] for _ in urls]
    sides = [*zip((replay_session(s, turns, TIMEOUT_S) for s in servers), results, strict=True)]
    for turn in turns:
        for session, done in sides:
            done.append(await anext(session))
        say(f"{turn.kind}: " + " vs ".join(f"{done[-1].seconds:.1f} s" for done in results))
        sides.reverse()
    for session, _ in sides:
        await anext(session, None)
    for name, done in zip(("pxd", "llama.cpp"), results, strict=True):
        for note in session_notes(done):
            say(f"{name}: {note}")
    return [
        dict[str, float](median_seconds(done).items(), total=sum(each.seconds for each in done))
        for done in results
    ]


def _compare_loads(ours: str, theirs: str, loads: Sequence[Load], rounds: int) -> list[report.Row]:
    clients = Client(ours, cached=False), Client(theirs, cached=False)
    return [row for load in loads for row in _compare(*clients, load, rounds)]


def _compare(ours: Client, theirs: Client, load: Load, rounds: int) -> list[report.Row]:
    def ask(client: Client, number: int) -> Result:
        return client.generate(prompts("llama", number, 1, load.prompt), load.output)

    say(f"measuring {load.prompt} tokens, and {load.output} of output")
    both = alternate(rounds, partial(ask, ours), partial(ask, theirs))

    def row(what: str, unit: str, ours: list[float], theirs: list[float]) -> report.Row:
        return report.compare(what, unit, ours, theirs, more_is_better=unit != "s")

    rates = ([1 / result.token_s for result in side] for side in both)
    waits = ([result.ttft_s for result in side] for side in both)
    return [
        row(f"decoding at {load.prompt}", "tokens/s", *rates),
        row(f"first token of {load.prompt}", "s", *waits),
    ]
