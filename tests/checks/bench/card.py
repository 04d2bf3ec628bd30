"""What the host adds to each token, on a simulated card that only waits for a fixed time."""

import os
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated
from unittest.mock import patch

import typer

from pxd.weights.gguf import read_header
from scripts.packaging.install_llama_cpp import Unavailable
from tests.checks.bench import report
from tests.checks.bench.baselines import is_healthy
from tests.checks.bench.bench import alternate, say
from tests.checks.bench.client import Client
from tests.checks.bench.errors import BenchError
from tests.checks.bench.llama import find_program
from tests.checks.bench.nodes import Cluster, cluster
from tests.checks.bench.processes import Program, free_port
from tests.simulated_card.card import SimulatedCard
from tests.simulated_card.shapes import random_text, write_shape

SHAPE = "qwen3.6-35b"
TOKEN_MS = 10
CARD_MIB = 24 << 10
PROMPT_TOKENS = 64
SAMPLING = {"temperature": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 0}
"""What Qwen recommends."""


def card(
    programs: Annotated[
        Path | None, typer.Option(metavar="DIR", help="llama.cpp's programs, if not on the PATH.")
    ] = None,
    rounds: Annotated[int, typer.Option(min=1, help="How often the servers take turns.")] = 7,
    tokens: Annotated[int, typer.Option(min=2, help="The length of each answer.")] = 200,
) -> None:
    """pxd on one simulated card and on two, beside llama-server on one, without speculation.

    llama-server must be linked dynamically, and be built from the source of pxd's llama.cpp.
    """
    server = find_program(programs, ["llama-server"])
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-bench-")))
        file = write_shape(SHAPE, root)
        try:
            say("starting the servers")
            whole = _start_pxd(stack, root / "one", file, num_nodes=1)
            split = _start_pxd(stack, root / "two", file, num_nodes=2)
            baseline = _start_llama_server(stack, root, file, server, whole.nodes[0].kv_tokens())
            one, two, theirs = _decode_rates([whole.url(), split.url(), baseline], rounds, tokens)
        except Unavailable as error:
            sys.exit(f"the simulated card is unavailable: {error}")
        except BenchError as error:
            sys.exit(str(error))
    rows = [
        report.compare("card", what, what, "tokens/s", ours, theirs, more_is_better=True)
        for what, ours in (("one node", one), (f"two nodes, {TOKEN_MS / 2:g} ms each", two))
    ]
    print(f"a simulated card, not a GPU: {TOKEN_MS} ms for a token of {SHAPE}; {report.machine()}")
    print("medians; ratios are pxd's speed as a multiple of llama-server's, with their extremes")
    print("\n".join(report.lines(rows)))


def _start_pxd(stack: ExitStack, root: Path, file: Path, *, num_nodes: int) -> Cluster:
    # The nodes share the simulated memory, which is ample, but each waits by itself.
    device = SimulatedCard(
        root / "card", CARD_MIB, computes=False, ms_per_graph=TOKEN_MS / num_nodes
    )
    layers = read_header(file).setting("block_count")
    options = ["--executor", "llama.cpp", "--devices", "cuda:0", "--speculate", "off"]
    options += ["--max-layers", str(layers // num_nodes)]
    with patch.dict(os.environ, device.environment()):
        return stack.enter_context(cluster(root, file, layers, num_nodes, options=options))


def _start_llama_server(
    stack: ExitStack, root: Path, file: Path, server: str, kv_tokens: int
) -> str:
    """Return the server's URL once it is ready."""
    device = SimulatedCard(root / "card", CARD_MIB, computes=False, ms_per_graph=TOKEN_MS)
    port = free_port()
    command = [server, "--model", str(file), "--port", str(port), "--ctx-size", str(kv_tokens)]
    command += ["--gpu-layers", "99", "--fit", "off", "--threads", "1", "--cache-ram", "0"]
    environment = device.llama_server_environment()
    program = Program("llama-server", command, root / "llama-server.log", environment=environment)
    stack.callback(program.stop)
    url = f"http://127.0.0.1:{port}"
    program.wait_for(partial(is_healthy, url), "starting")
    return url


def _decode_rates(urls: Sequence[str], rounds: int, tokens: int) -> list[list[float]]:
    """Return each server's tokens per second in each round. Answers are streamed."""

    def measure(url: str, seed: int) -> float:
        client = Client(url, cached=False, sampling=SAMPLING)
        return 1 / client.generate([random_text(PROMPT_TOKENS, seed)], tokens).token_s

    say(f"measuring {rounds} answers of {tokens} tokens")
    return alternate(rounds, *(partial(measure, url) for url in urls))
