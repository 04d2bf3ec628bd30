"""`pxd batch` beside the best that `pxd bench` gets, and a chat beside `pxd batch`."""

import json
import random
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Annotated, Any

import typer

from pxd.bench.prompts import random_words
from pxd.models.formats.gguf import read_header
from tests.checks.bench import report
from tests.checks.bench.bench import say
from tests.checks.bench.nodes import PXD, Node, cluster
from tests.support.errors import BenchError

MIN_THROUGHPUT = 0.95
MIN_CHAT_SPEED = 0.4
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


def batch(
    file: Annotated[Path, typer.Argument(metavar="GGUF", exists=True, dir_okay=False)],
    requests: Annotated[int, typer.Option(min=1, help="Requests in the job.")] = 300,
    streams: Annotated[
        list[int], typer.Option(min=1, help="A concurrency for `pxd bench`; repeat it.")
    ] = [4, 16, 64, 256],  # noqa: B006
    nodes: Annotated[int, typer.Option(min=1, help="Daemons that share the model.")] = 2,
    rounds: Annotated[int, typer.Option(min=1, help="Turns of each.")] = 3,
) -> None:
    """A job with a JSON schema: its throughput, and the speed of a chat beside it.

    Exits with 1 if either misses its target. The job's time includes the command's start.
    """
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
            throughput = _compare_throughput(node, Path(root), requests, streams, rounds)
    except BenchError as error:
        sys.exit(f"{file.name}: {error}")
    print(f"the job reaches {throughput:.2f} of the best throughput (target {MIN_THROUGHPUT})")
    print(f"a chat beside it keeps {chat_speed:.2f} of its speed (target {MIN_CHAT_SPEED})")
    raise typer.Exit(throughput < MIN_THROUGHPUT or chat_speed < MIN_CHAT_SPEED)


def write_job(root: Path, count: int) -> Path:
    """Write the same requests each time, but with a salt that hides earlier runs' prefixes."""
    rng = random.Random(0)
    salt = secrets.token_hex(8)
    path = root / f"{salt}.jsonl"
    with path.open("w") as file:
        for number in range(count):
            text = " ".join(random_words(rng.randint(8, 24), rng))
            body = {
                "messages": [
                    {"role": "system", "content": INSTRUCTIONS},
                    {"role": "user", "content": text},
                ],
                "response_format": {
                    "type": "json_schema",
                    "json_schema": {"name": "ticket", "schema": SCHEMA},
                },
                "temperature": 0,
                "max_tokens": 64,
                "cache_salt": salt,
            }
            line = {"custom_id": f"ticket-{number}", "url": "/v1/chat/completions", "body": body}
            print(json.dumps(line), file=file)
    return path


def _run_load(node: Node, *options: str) -> dict[str, Any]:
    [load] = json.loads(node.command("bench", "--json", *options))["loads"]
    return dict(load)


def _compare_throughput(
    node: Node, root: Path, count: int, streams: list[int], rounds: int
) -> float:
    rates: dict[str, list[float]] = {}

    def record(name: str, rate: float) -> None:
        say(f"{name}: {rate:.2f} requests/s")
        rates.setdefault(name, []).append(rate)

    for _ in range(rounds):
        job = write_job(root, count)
        began_at = time.monotonic()
        node.command("batch", str(job), "-o", f"{job}.out")
        record("pxd batch", count / (time.monotonic() - began_at))
        for number in streams:
            load = _run_load(node, "--conversations", str(job), "--streams", str(number))
            record(f"pxd bench --streams {number}", load["requests_per_s"])
    medians = {name: median(values) for name, values in rates.items()}
    for name, rate in medians.items():
        print(f"{name:24} {rate:6.2f} requests/s")
    return medians.pop("pxd batch") / max(medians.values())


def _compare_chats(node: Node, root: Path, count: int) -> float:
    """Compare whole requests, so that a wait for the first token counts too."""
    alone = _run_load(node, *CHAT)
    with _running_job(node, write_job(root, 100 * count)):
        beside = _run_load(node, *CHAT)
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
