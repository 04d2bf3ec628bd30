"""`pxd batch` beside the best that `pxd bench` gets, and a chat beside `pxd batch`."""

import json
import random
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Annotated, Any

import typer

from pxd.bench.prompts import random_words
from pxd.cluster.records import LLAMA_CPP
from pxd.models.formats.gguf import read_header
from tests.checks.bench import report
from tests.checks.bench.bench import say
from tests.checks.bench.nodes import PXD, Node, cluster
from tests.checks.gpu.daemons import serve
from tests.checks.gpu.device import open_gpu
from tests.checks.gpu.models import write_model
from tests.support.errors import BenchError

MIN_THROUGHPUT = 0.95
MIN_CARD_THROUGHPUT = 0.9
MIN_CHAT_SPEED = 0.4
FAILS_EVERY = 20
CHAT = ("--streams", "1", "--requests", "3", "--prompt-tokens", "64", "--output-tokens", "64")
INSTRUCTIONS = "Classify the customer's message. Answer in JSON, with its topic and its urgency."
SCHEMA = {
    "type": "object",
    "properties": {
        "topic": {"enum": ["billing", "delivery", "other"]},
        "urgent": {"type": "boolean"},
    },
    "required": ["topic", "urgent"],
    "additionalProperties": False,
}
IMPOSSIBLE_SCHEMA = {"type": "string", "pattern": "^(?![a-z])[a-z]{20}$"}
"""A grammar cannot look ahead, so each answer is generated, and then fails with a 502."""

Command = Callable[..., str]
"""Runs a command of pxd against a daemon, and returns its output."""


def batch(
    file: Annotated[
        Path | None, typer.Argument(metavar="GGUF", exists=True, dir_okay=False)
    ] = None,
    card: Annotated[
        str, typer.Option(help="In place of a file, a random 8B model on this simulated card.")
    ] = "",
    requests: Annotated[
        int | None, typer.Option(min=1, help="Requests in the job. Default: 300; on a card, 3,000.")
    ] = None,
    streams: Annotated[
        list[int], typer.Option(min=1, help="A concurrency for `pxd bench`; repeat it.")
    ] = [4, 16, 64, 256],  # noqa: B006
    nodes: Annotated[int, typer.Option(min=1, help="Daemons that share the model.")] = 2,
    rounds: Annotated[int, typer.Option(min=1, help="Turns of each.")] = 3,
) -> None:
    """A job: its throughput, and the speed of a chat beside it.

    Exits with 1 if either misses its target. The job's time includes the command's start.
    """
    if bool(file) == bool(card):
        raise typer.BadParameter("give either a GGUF file or --card")
    if file is None:
        raise typer.Exit(not _passes_on_card(card, requests or 3000, streams, rounds))
    requests = requests or 300
    layers = read_header(file).setting("block_count")
    options = ["--executor", "llama.cpp", "--devices", "cpu"]
    print(f"{file.name} on {nodes} nodes; {report.machine()}")
    try:
        with (
            tempfile.TemporaryDirectory(prefix="pxd-bench-") as root,
            cluster(Path(root), file.resolve(), layers, nodes, options=options) as served,
        ):
            node = served.nodes[0]
            chat_speed = _compare_chats(node, Path(root), requests)
            jobs = {"pxd batch": partial(write_job, Path(root), requests)}
            [throughput] = _compare_throughput(node.command, node.url(), jobs, streams, rounds)
    except BenchError as error:
        sys.exit(f"{file.name}: {error}")
    print(f"the job reaches {throughput:.2f} of the best throughput (target {MIN_THROUGHPUT})")
    print(f"a chat beside it keeps {chat_speed:.2f} of its speed (target {MIN_CHAT_SPEED})")
    raise typer.Exit(throughput < MIN_THROUGHPUT or chat_speed < MIN_CHAT_SPEED)


def _passes_on_card(card: str, count: int, streams: list[int], rounds: int) -> bool:
    """Only the failing requests have a grammar, so `pxd bench` pays for none."""
    with tempfile.TemporaryDirectory(prefix="pxd-bench-") as directory:
        root = Path(directory)
        gpu = open_gpu(card, root, computes=False)
        model = write_model("dense-8b", LLAMA_CPP, root, has_weights=False)
        print(f"a random 8B model on {gpu.title}; {report.machine()}")
        write = partial(write_job, root, count, None)
        jobs = {
            "pxd batch": write,
            f"pxd batch, 1 in {FAILS_EVERY} fails": partial(write, has_failures=True),
        }
        try:
            with serve(root, gpu, model, [["--executor", LLAMA_CPP]]) as [daemon]:
                shares = _compare_throughput(daemon.run, daemon.url, jobs, streams, rounds)
        except BenchError as error:
            sys.exit(str(error))
    for name, share in zip(jobs, shares, strict=True):
        print(f"{name}: {share:.2f} of the best throughput (target {MIN_CARD_THROUGHPUT})")
    return min(shares) >= MIN_CARD_THROUGHPUT


def write_job(
    root: Path, count: int, schema: dict[str, Any] | None = SCHEMA, *, has_failures: bool = False
) -> Path:
    """Write the same requests each time, but with a salt that hides earlier runs' prefixes."""
    rng = random.Random(0)
    salt = secrets.token_hex(8)
    path = root / f"{salt}.jsonl"
    with path.open("w") as file:
        for number in range(count):
            text = " ".join(random_words(rng.randint(8, 24), rng))
            body: dict[str, Any] = {
                "messages": [
                    {"role": "system", "content": INSTRUCTIONS},
                    {"role": "user", "content": text},
                ],
                "temperature": 0,
                "max_tokens": 64,
                "cache_salt": salt,
            }
            fails = has_failures and number % FAILS_EVERY == 0
            if fails:
                body["temperature"] = 0.7  # The job tries a greedy request only once.
            if own_schema := IMPOSSIBLE_SCHEMA if fails else schema:
                json_schema = {"name": "ticket", "schema": own_schema}
                body["response_format"] = {"type": "json_schema", "json_schema": json_schema}
            line = {"custom_id": f"ticket-{number}", "url": "/v1/chat/completions", "body": body}
            print(json.dumps(line), file=file)
    return path


def _run_job(url: str, job: Path) -> float:
    """Return the requests per second, after checking that only the impossible ones have failed."""
    output = job.with_suffix(".out")
    began_at = time.monotonic()
    command = [sys.executable, *PXD, "batch", job, "-o", output, "--node", url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3600, check=False)
    seconds = time.monotonic() - began_at
    requests = job.read_text()
    num_impossible = requests.count(json.dumps(IMPOSSIBLE_SCHEMA))
    num_good = requests.count("\n") - num_impossible
    if f"{num_good:,} succeeded, {num_impossible:,} failed" not in " ".join(done.stdout.split()):
        raise BenchError(f"the job has other results: {(done.stderr + done.stdout)[-600:]}")
    return (num_good + num_impossible) / seconds


def _run_load(command: Command, *options: str) -> dict[str, Any]:
    [load] = json.loads(command("bench", "--json", *options))["loads"]
    return dict(load)


def _compare_throughput(
    command: Command, url: str, jobs: dict[str, Callable[[], Path]], streams: list[int], rounds: int
) -> list[float]:
    """Return each job's share of the best throughput. `pxd bench` runs the first job's file."""
    rates: dict[str, list[float]] = {}

    def record(name: str, rate: float) -> None:
        say(f"{name}: {rate:.2f} requests/s")
        rates.setdefault(name, []).append(rate)

    for _ in range(rounds):
        files = {name: write() for name, write in jobs.items()}
        for name, file in files.items():
            record(name, _run_job(url, file))
        job = next(iter(files.values()))
        for number in streams:
            load = _run_load(command, "--conversations", str(job), "--streams", str(number))
            record(f"pxd bench --streams {number}", load["requests_per_s"])
    medians = {name: median(values) for name, values in rates.items()}
    for name, rate in medians.items():
        print(f"{name:26} {rate:6.2f} requests/s")
    best = max(rate for name, rate in medians.items() if name not in jobs)
    return [medians[name] / best for name in jobs]


def _compare_chats(node: Node, root: Path, count: int) -> float:
    """Compare whole requests, so that a wait for the first token counts too."""
    alone = _run_load(node.command, *CHAT)
    with _running_job(node, write_job(root, 100 * count)):
        beside = _run_load(node.command, *CHAT)
    for name, load in (("a chat alone", alone), ("a chat beside the job", beside)):
        speed = f"{load['output_tokens_per_s']:6.1f} tokens/s"
        print(f"{name:24} {speed}, first token after {load['ttft_ms']['median']:.0f} ms")
    return float(beside["output_tokens_per_s"] / alone["output_tokens_per_s"])


@contextmanager
def _running_job(node: Node, job: Path) -> Iterator[None]:
    """Run a job, from the time when it has filled the pipeline."""
    output = job.with_suffix(".out")
    command = [sys.executable, *PXD, "batch", str(job), "-o", str(output)]
    with subprocess.Popen([*command, "--data-dir", str(node.data_dir)]) as process:
        try:
            node.program.wait_for(
                lambda: (output.exists() and output.read_bytes().count(b"\n") >= 48) or None,
                "answering the job",
            )
            yield
            if process.poll() is not None:
                raise BenchError("the job ended before the chat")
        finally:
            process.terminate()
