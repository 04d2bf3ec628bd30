"""Splits a real model over processes on this machine, and kills one in the middle of an answer.

The model is SmolLM2-135M-Instruct: 270 MB, kept in the Hugging Face cache. Without the hub, it is
pxd's tiny built-in one. Each of the three nodes is limited, so that it takes two to hold it.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, get_args

import httpx
import huggingface_hub
import trio
from rich.console import Console
from rich.markup import escape
from rich.text import Text

from pxd.control.inputs import stage_overhead
from pxd.executors.executor_choice import choose_executor, installed_kinds
from pxd.executors.protocol import ExecutorError
from pxd.machine.memory_budget import DAEMON_BYTES
from pxd.models import DEMO_DIRECTORY
from pxd.models.read_cost import read_cost
from pxd.planning.capacity import StageSizes
from pxd.planning.context import make_plan_settings
from pxd.planning.model import ModelCost
from pxd.settings import ExecutorChoice
from pxd.store.transfer import hub_client
from pxd.units import format_layer_range
from pxd.views.tables import BLUE, GREEN, RED

NAMES = ("anna", "ben", "carl")
REPOSITORY = "HuggingFaceTB/SmolLM2-135M-Instruct"
KILL_AFTER_TOKENS = 6
MAX_TOKENS = 120
MODEL_SHARE = 0.75
"""The part of the weights and the KV cache for which a node has room."""
START_TIMEOUT_S = 240.0

console = Console(highlight=False)


class DemoError(Exception):
    """The demo cannot go on; the message says why."""


class DemoModel(NamedTuple):
    name: str
    cost: ModelCost
    executor: ExecutorChoice
    question: str


def choose_model() -> DemoModel:
    """Download the real model, or fall back to the built-in one."""
    announce(f"fetching {REPOSITORY} (270 MB, once)")
    hub_client.install()
    try:
        # Unlike a download, this does not retry for minutes.
        huggingface_hub.model_info(REPOSITORY, timeout=10)
        directory = huggingface_hub.snapshot_download(
            REPOSITORY, allow_patterns=["*.json", "*.txt", "model.safetensors"]
        )
    except Exception as error:  # noqa: BLE001 - its types vary with the hub's HTTP library
        announce(f"the download from Hugging Face failed: {escape(str(error))}")
        announce("using the tiny built-in model instead, which knows only a few questions")
        return DemoModel("demo", read_cost(DEMO_DIRECTORY), "mlx", "Count from 1 to 20.")
    prefers_torch = sys.platform == "linux" and "torch" in installed_kinds()
    return DemoModel(
        REPOSITORY,
        read_cost(Path(directory)),
        "torch" if prefers_torch else "mlx",
        "What is gravity? Answer in two sentences.",
    )


def memory_limit(cost: ModelCost, executor: ExecutorChoice) -> int:
    """Return the bytes with which one node cannot hold the model on this executor, and two can."""
    device = trio.run(choose_executor, executor)
    settings = make_plan_settings(cost)
    kv_bytes = StageSizes(cost, cost.context).min_kv_bytes(0, cost.layers)
    fixed_bytes = DAEMON_BYTES + stage_overhead(device, cost) + settings.working_bytes
    return fixed_bytes + int(MODEL_SHARE * (cost.total_bytes + kv_bytes))


class DemoNode:
    """One `pxd start` process with a data directory of its own."""

    def __init__(self, name: str, root: Path, join: str | None, options: list[str]) -> None:
        self.name = name
        self.data_dir = root / name
        self.log = root / f"{name}.log"
        command = [sys.executable, "-m", "pxd", "start", "--name", name, "--no-mdns"]
        command += ["--data-dir", str(self.data_dir)]
        command += ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", *options]
        # A ticket holds the cluster key, and a command line is visible to every user.
        environment = {**os.environ, "PXD_JOIN": join} if join else dict(os.environ)
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, env=environment
            )

    def url(self) -> str | None:
        """The node's API address, once it has written it down."""
        if self.process.poll() is not None:
            tail = "\n".join(self.log.read_text(errors="replace").splitlines()[-15:])
            raise DemoError(f"{self.name} ended with code {self.process.returncode}:\n{tail}")
        try:
            found: str = json.loads((self.data_dir / "daemon.json").read_text())["http"]
        except (FileNotFoundError, json.JSONDecodeError):
            return None
        return found

    def pxd(self, *arguments: str) -> str:
        """Run a pxd command against this node, and return its output."""
        command = [sys.executable, "-m", "pxd", *arguments, "--data-dir", str(self.data_dir)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=START_TIMEOUT_S)
        if done.returncode:
            raise DemoError(done.stderr)
        return done.stdout

    def leave(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)

    def end(self) -> None:
        try:
            self.process.wait(15)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


def stop_all(nodes: list[DemoNode]) -> None:
    """Stop all at once, so that none has to take over from another."""
    for node in nodes:
        node.leave()
    for node in nodes:
        node.end()


def wait_for_url(node: DemoNode) -> str:
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        if url := node.url():
            return url
        time.sleep(0.1)
    raise DemoError(f"{node.name} did not start within {START_TIMEOUT_S:g} s; see {node.log}")


def progress_line(status: dict[str, Any]) -> str:
    alive = sum(node["state"] == "alive" for node in status["nodes"])
    models = [f"{m['name']} {m['state']}" for m in status["models"]] or ["no plan yet"]
    reasons = [m["reason"] for m in status["models"] if m["reason"]]
    return f"{alive} of {len(NAMES)} machines see each other; " + ", ".join(models + reasons)


def wait_for_split(nodes: list[DemoNode], urls: list[str]) -> list[dict[str, Any]]:
    """Wait until every node says that the model is served, and that the third stands by.

    Returns their statuses, in order. Raises `DemoError` if one node holds the whole model.
    """
    deadline = time.monotonic() + START_TIMEOUT_S
    line = ""
    with console.status("loading"):
        while time.monotonic() < deadline:
            for node in nodes:
                node.url()
            statuses = [httpx.get(f"{url}/cluster/status").json() for url in urls]
            if all(is_ready(status) for status in statuses):
                if len(statuses[0]["models"][0]["pipelines"][0]) == 1:
                    raise DemoError("one machine holds the whole model; try a lower `--memory`")
                return statuses
            line = progress_line(statuses[0])
            time.sleep(0.2)
    raise DemoError(f"the cluster was not ready within {START_TIMEOUT_S:g} s: {line}")


def is_ready(status: dict[str, Any]) -> bool:
    is_serving = any(model["state"] == "serving" for model in status["models"])
    return (
        is_serving and len(status["nodes"]) == len(NAMES) and bool(status["models"][0]["standby"])
    )


def announce(text: str) -> None:
    console.print(f"[bold]==>[/bold] {text}")


def stream_answer(url: str, question: str) -> Iterator[str]:
    """Ask the question as any OpenAI client would, and yield the text as it arrives."""
    body = {
        "max_tokens": MAX_TOKENS,
        "messages": [{"role": "user", "content": question}],
        "temperature": 0,
        "stream": True,
    }
    with httpx.stream(
        "POST", f"{url}/v1/chat/completions", json=body, timeout=START_TIMEOUT_S
    ) as response:
        if response.status_code != 200:
            raise DemoError(f"HTTP {response.status_code}: {response.read().decode()}")
        for line in response.iter_lines():
            if not line.startswith("data: {"):
                continue
            chunk = json.loads(line.removeprefix("data: "))
            if "error" in chunk:
                raise DemoError(f"the stream failed: {chunk['error']['message']}")
            for choice in chunk["choices"]:
                if text := choice["delta"].get("content"):
                    yield text
                if choice.get("finish_reason") == "length":
                    console.print(f" (the demo stops at {MAX_TOKENS} tokens)", end="")


def ask_and_kill(url: str, question: str, victim: DemoNode) -> bool:
    """Show an answer as it streams, and kill `victim`. Return whether that interrupted it."""
    arrivals = []
    column = 0
    for text in stream_answer(url, question):
        arrivals.append(time.monotonic())
        # Words arrive in pieces, so break lines while a long one still fits.
        if text.startswith(" ") and column > console.width - 16:
            text = "\n" + text[1:]
        column = len(text.rpartition("\n")[2]) + (0 if "\n" in text else column)
        console.print(Text(text, f"bold {GREEN}"), end="", soft_wrap=True)
        if len(arrivals) == KILL_AFTER_TOKENS:
            victim.process.kill()
            victim.process.wait()
            console.print(f"  [bold {RED}]<- kill -9 {victim.name}[/]")
            column = 0
    console.print("\n")
    metrics = httpx.get(f"{url}/metrics").text
    if not re.search(r"^pxd\w*_recoveries_total\S* [1-9]", metrics, flags=re.M):
        return False
    pause = max(later - earlier for earlier, later in pairwise(arrivals))
    announce(f"the others took over, and the same stream went on after {pause:.1f} s")
    return True


def run(arguments: argparse.Namespace, stack: ExitStack) -> None:
    model = choose_model()
    is_real = model.name == REPOSITORY
    executor = arguments.executor or model.executor
    if is_real:
        limit = ["--memory", f"{memory_limit(model.cost, executor) >> 20}MiB"]
    else:
        # Its 2 MiB are less than what the size of a process varies by.
        limit = ["--max-layers", str(model.cost.layers // 2)]
    options = ["--executor", executor, *limit, *arguments.options]
    root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-demo-")))
    nodes: list[DemoNode] = []
    stack.callback(stop_all, nodes)

    def start(name: str, join: str | None) -> str:
        announce(f"starting machine [{BLUE}]{name}[/] with {' '.join(limit)}")
        node = DemoNode(name, root, join, options)
        nodes.append(node)
        return wait_for_url(node)

    urls = [start(NAMES[0], None)]
    ticket = nodes[0].pxd("ticket").strip()
    urls.append(start(NAMES[1], ticket))
    announce(
        f"splitting the model: no machine can hold it with a context of {model.cost.context:,}"
    )
    nodes[0].pxd("pull", model.name)
    nodes[0].pxd("set", model.name, "--context", str(model.cost.context))
    nodes[0].pxd("pin", model.name)
    urls.append(start(NAMES[2], ticket))
    # A picture shows no spinner.
    recorded, console.record = console.record, False
    statuses = wait_for_split(nodes, urls)
    console.record = recorded
    by_id = {status["self"]: node for status, node in zip(statuses, nodes, strict=True)}
    pipeline = statuses[0]["models"][0]["pipelines"][0]
    for stage in pipeline:
        layers = format_layer_range(stage["start"], stage["end"])
        noun = "layers" if stage["end"] - stage["start"] > 1 else "layer"
        console.print(f"    [{BLUE}]{by_id[stage['node']].name}[/] runs {noun} {layers}")
    victim = by_id[pipeline[0]["node"]]
    survivors = [node for node in nodes if node is not victim]
    ingress = survivors[-1]
    url = wait_for_url(ingress)
    question = arguments.question or model.question
    announce(f"asking [{BLUE}]{ingress.name}[/]: [bold]{escape(question)}[/bold]\n")
    if not ask_and_kill(url, question, victim):
        if not arguments.question:
            raise DemoError(f"the answer was complete before {victim.name} died; try again")
        announce("that answer was too short to interrupt; ask for a longer one")
    if is_real:
        announce(f"pxd status, as {ingress.name} sees it\n")
        show_status(ingress)
    if arguments.picture:
        # Code hosts show no picture's fonts from elsewhere.
        drawn = re.sub(
            r"@font-face {.*?}\s*", "", console.export_svg(title="scripts/demo"), flags=re.S
        )
        drawn = drawn.replace(GREEN, "#3fd158")  # Lighter, for the picture's dark background.
        Path(arguments.picture).write_text(drawn)
    if arguments.stay:
        stay(survivors, url, model.question)


def show_status(node: DemoNode) -> None:
    # As on a terminal, so that the table fits. The console drops the colors in a pipe.
    environment = {**os.environ, "COLUMNS": str(console.width), "FORCE_COLOR": "1"}
    if console.record:
        environment["COLORTERM"] = "truecolor"
    status = subprocess.run(
        [sys.executable, "-m", "pxd", "status", "--data-dir", str(node.data_dir)],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        timeout=60,
    )
    # Its events would say that the model did not fit before the second node had started.
    shown = Text.from_ansi(status.stdout).split("\nlatest events")[0]
    shown.rstrip()
    console.print(shown, soft_wrap=True)


def stay(nodes: list[DemoNode], url: str, question: str) -> None:
    pxd = Path(sys.executable).parent / "pxd"
    console.print("\nThe cluster stays up until Ctrl-C. Try, in another terminal:")
    body = json.dumps({"messages": [{"role": "user", "content": question}]})
    print(f"  curl {url}/v1/chat/completions -H 'Content-Type: application/json' -d '{body}'")
    print(f"  {pxd} run --node {url}")
    print(f"The web page is at {url}", flush=True)
    while all(node.process.poll() is None for node in nodes):
        time.sleep(0.5)
    raise DemoError("pxd has exited on one machine; stopping the others")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/demo", description=__doc__)
    parser.add_argument("--stay", action="store_true", help="keep the cluster up until Ctrl-C")
    parser.add_argument("--picture", metavar="FILE", help="draw this terminal as an SVG")
    parser.add_argument("question", nargs="?", help="your own question")
    parser.epilog = "Options after -- go to every `pxd start`."
    end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    arguments = parser.parse_args(sys.argv[1:end])
    # The memory limit depends on the executor, so the demo reads that option of `pxd start` too.
    start = argparse.ArgumentParser(prog="pxd start", add_help=False, allow_abbrev=False)
    start.add_argument("--executor", choices=get_args(ExecutorChoice))
    arguments, arguments.options = start.parse_known_args(sys.argv[end + 1 :], arguments)
    return arguments


def main() -> int:
    arguments = parse_arguments()
    console.record = bool(arguments.picture)
    # Unwind on SIGTERM, so that the nodes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with ExitStack() as stack:
        try:
            run(arguments, stack)
        except KeyboardInterrupt:
            console.print("\n[bold]==>[/bold] stopping the machines")
            return 0 if arguments.stay else 130
        except (DemoError, ExecutorError, httpx.HTTPError, subprocess.SubprocessError) as error:
            console.print(Text(str(error), RED))
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
