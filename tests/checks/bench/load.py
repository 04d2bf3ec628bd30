"""How long a request waits for a model that is not loaded, beside the engine alone."""

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated

import httpx
import psutil
import typer

from pxd.cluster.model_names import shortest_unique_name
from pxd.models.describe import describe_files
from pxd.models.formats.gguf import read_header
from tests.checks.bench import report
from tests.checks.bench.bench import alternate, say
from tests.checks.bench.llama import find_program
from tests.checks.bench.nodes import Node, started_nodes
from tests.support.errors import BenchError
from tests.support.processes import (
    START_TIMEOUT_S,
    Program,
    executors_among,
    free_port,
    memory_of,
)

IDLE_SHARE, IDLE_WINDOW_S = 0.1, 1.0
"""Nodes count as idle once they use less than this share of a core for so long."""
_TRANSFORMERS = """
import sys, time, torch
from transformers import AutoModelForCausalLM as Model, AutoTokenizer as Tokenizer
for _ in range(2):
    began = time.perf_counter()
    model, tokenizer = Model.from_pretrained(sys.argv[1]), Tokenizer.from_pretrained(sys.argv[1])
    chat = [{"role": "user", "content": "hi"}]
    inputs = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")
    model.generate(**inputs, max_new_tokens=1)
    seconds = time.perf_counter() - began
    del model
print(seconds)
"""
"""Its second round is that of a warm process."""


def load(
    models: Annotated[
        list[Path],
        typer.Argument(
            metavar="MODEL...", exists=True, help="GGUF files, or directories of safetensors."
        ),
    ],
    nodes: Annotated[int, typer.Option(min=1, help="Split each model over so many.")] = 1,
    programs: Annotated[
        Path | None, typer.Option(metavar="DIR", help="llama.cpp's programs, if not on the PATH.")
    ] = None,
    rounds: Annotated[int, typer.Option(min=1, help="How often each side loads.")] = 5,
) -> None:
    """From a request to its first token, for the first load after a pull and for later ones.

    The baseline is llama-server from its start or, for safetensors, transformers in a warm process.
    """
    print(f"{report.machine()}; medians in seconds, with the files in the page cache")
    for model in map(Path.resolve, models):
        with ExitStack() as stack:
            root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-bench-")))
            baseline: Callable[[int], float] = partial(_transformers, model)
            if model.is_file():
                server = find_program(programs, ["llama-server"])
                baseline = partial(_llama_server, server, model, root)
            try:
                _compare(_nodes_with(stack, root, model, nodes), model, baseline, rounds)
            except (BenchError, httpx.HTTPError) as error:
                sys.exit(f"{model.name}: {error}")


def _nodes_with(stack: ExitStack, root: Path, model: Path, count: int) -> list[Node]:
    say("starting the nodes")
    is_gguf = model.is_file()
    layers = read_header(model).setting("block_count") if is_gguf else describe_files(model).layers
    options = ["--executor", "auto" if is_gguf else "torch"]
    options += ["--max-layers", str((layers - 1) // (count - 1))] if count > 1 else []
    nodes = started_nodes(stack, root, count, options)
    for node in nodes:
        node.program.wait_for(partial(_sees, node, count), "joining")
    nodes[0].command("pull", str(model))
    return nodes


def _sees(node: Node, count: int) -> bool | None:
    return sum(each["state"] == "alive" for each in node.status()["nodes"]) == count or None


def _compare(
    nodes: Sequence[Node], model: Path, baseline: Callable[[int], float], rounds: int
) -> None:
    """`baseline` takes the tokens of pxd's KV pool, and returns its own seconds."""
    name = shortest_unique_name(str(model))
    kv_tokens = 0

    def ours(_: int) -> float:
        nonlocal kv_tokens
        _wait_idle(nodes)
        began = time.perf_counter()
        _first_token(nodes[0].url(), name).raise_for_status()
        seconds = time.perf_counter() - began
        kv_tokens = nodes[0].kv_tokens()
        nodes[0].command("stop", name)
        return seconds

    def theirs(_: int) -> float:
        _wait_idle(nodes)
        return baseline(kv_tokens)

    first = ours(0)
    later, alone = map(statistics.median, alternate(rounds, ours, theirs))
    _wait_idle(nodes)
    family = nodes[0].program.family()
    warm = executors_among(family)
    idle = sum(memory_of(each).proportional for each in family if each not in warm)
    print(f"\n{name} on {len(nodes)} node(s), with a pool of {kv_tokens:,} tokens")
    print(f"  {'llama-server' if model.is_file() else 'transformers':<24}{alone:6.2f}")
    for what, seconds in (("pxd, first after a pull", first), ("pxd, after an unload", later)):
        print(f"  {what:<24}{seconds:6.2f}  {seconds - alone:+.2f}  {seconds / alone:.2f}x")
    print(f"  the idle node then has {idle:.0f} MiB, beside {len(warm)} warm executor(s)")


def _wait_idle(nodes: Sequence[Node]) -> None:
    def used() -> float:
        family = (each for node in nodes for each in node.program.family())
        return sum(sum(times[:4]) for each in family if (times := _cpu_times(each)))

    def is_idle() -> bool | None:
        before = used()
        time.sleep(IDLE_WINDOW_S)
        return abs(used() - before) < IDLE_SHARE * IDLE_WINDOW_S or None

    nodes[0].program.wait_for(is_idle, "becoming idle")


def _cpu_times(process: psutil.Process) -> tuple[float, ...]:
    try:
        return tuple(process.cpu_times())
    except psutil.NoSuchProcess:
        return ()


def _first_token(url: str, model: str) -> httpx.Response:
    chat = {"model": model, "messages": [{"role": "user", "content": "hi"}], "max_tokens": 1}
    return _CLIENT.post(f"{url}/v1/chat/completions", json=chat)


_CLIENT = httpx.Client(timeout=START_TIMEOUT_S, trust_env=False)


def _llama_server(server: str, model: Path, root: Path, kv_tokens: int) -> float:
    port, cores = free_port(), psutil.cpu_count(logical=False)
    command = [server, "--model", model, "--port", port, "--threads", cores]
    command += ["--ctx-size", kv_tokens]
    began = time.perf_counter()
    program = Program("llama-server", [*map(str, command)], root / "llama-server.log")
    try:
        while program.running:
            try:
                if _first_token(f"http://127.0.0.1:{port}", "").is_success:
                    return time.perf_counter() - began
            except httpx.TransportError:
                pass  # It does not listen yet.
            time.sleep(0.01)
        raise BenchError(f"llama-server has ended:\n{program.tail()}")
    finally:
        program.stop()


def _transformers(model: Path, _kv_tokens: int) -> float:
    command = [sys.executable, "-c", _TRANSFORMERS, str(model)]
    return float(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
