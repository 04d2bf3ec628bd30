"""Starts three nodes, splits the built-in model, and kills a node in the middle of an answer.

The model would fit on any one node, so each is limited to 4 of its 8 layers: it takes at least two.
Run it with scripts/demo, which makes the environment first.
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
from typing import Any

import httpx
from rich.console import Console
from rich.text import Text

from pxd.units import format_layer_range
from pxd.views.tables import BLUE, GREEN, RED

NAMES = ("anna", "ben", "carl")
QUESTION = "Count from 1 to 20."
EXPECTED = ", ".join(str(number) for number in range(1, 21))
KILL_AFTER = "1, 2, 3,"
START_TIMEOUT_S = 120.0
MAX_LAYERS = 4

console = Console(highlight=False)


class DemoError(Exception):
    """The demo cannot go on; the message says why."""


class DemoNode:
    """One `pxd start` process with a data directory of its own."""

    def __init__(self, name: str, root: Path, join: str | None, options: list[str]) -> None:
        self.name = name
        self.data_dir = root / name
        self.log = root / f"{name}.log"
        command = [sys.executable, "-m", "pxd", "start", "--name", name, "--no-mdns"]
        command += ["--data-dir", str(self.data_dir), "--model", "demo"]
        # The fastest with a model as small as this.
        command += ["--max-layers", str(MAX_LAYERS), "--executor", "mlx"]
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

    def pxd(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a pxd command against this node."""
        command = [sys.executable, "-m", "pxd", *arguments, "--data-dir", str(self.data_dir)]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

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
    return f"{alive} of {len(NAMES)} nodes see each other; " + ", ".join(models + reasons)


def wait_for_split(nodes: list[DemoNode], urls: list[str]) -> list[dict[str, Any]]:
    """Wait until every node says that the model is served, and that the third stands by.

    Returns their statuses, in order.
    """
    deadline = time.monotonic() + START_TIMEOUT_S
    line = ""
    with console.status("loading"):
        while time.monotonic() < deadline:
            for node in nodes:
                node.url()
            statuses = [httpx.get(f"{url}/cluster/status").json() for url in urls]
            if all(is_split(status) for status in statuses):
                return statuses
            line = progress_line(statuses[0])
            time.sleep(0.2)
    raise DemoError(f"the cluster was not ready within {START_TIMEOUT_S:g} s: {line}")


def is_split(status: dict[str, Any]) -> bool:
    is_serving = any(model["state"] == "serving" for model in status["models"])
    return (
        is_serving and len(status["nodes"]) == len(NAMES) and bool(status["models"][0]["standby"])
    )


def announce(text: str) -> None:
    console.print(f"[bold]==>[/bold] {text}")


def stream_answer(url: str) -> Iterator[str]:
    """Ask the question as any OpenAI client would, and yield the text as it arrives."""
    body = {
        "model": "demo",
        "messages": [{"role": "user", "content": QUESTION}],
        "temperature": 0,
        "stream": True,
    }
    with httpx.stream("POST", f"{url}/v1/chat/completions", json=body, timeout=60) as response:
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


def ask_and_kill(url: str, victim: DemoNode) -> None:
    """Show an answer as it streams, kill `victim` in the middle of it, and check the result."""
    answer = ""
    arrivals = []
    for text in stream_answer(url):
        arrivals.append(time.monotonic())
        answer += text
        console.print(text, end="", style=f"bold {GREEN}")
        if answer.startswith(KILL_AFTER) and victim.process.poll() is None:
            victim.process.kill()
            victim.process.wait()
            console.print(f"  [bold {RED}]<- kill -9 {victim.name}[/]")
    console.print("\n")
    if answer.strip() != EXPECTED:
        raise DemoError(f"the answer should have been {EXPECTED!r}, not {answer!r}")
    metrics = httpx.get(f"{url}/metrics").text
    if not re.search(r"^pxd\w*_recoveries_total\S* [1-9]", metrics, flags=re.M):
        raise DemoError(f"the answer was complete before {victim.name} died; run the demo again")
    pause = max(later - earlier for earlier, later in pairwise(arrivals))
    announce(f"the same stream went on after {pause:.1f} s, with no token lost or repeated")


def run(arguments: argparse.Namespace, stack: ExitStack) -> None:
    root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-demo-")))
    nodes: list[DemoNode] = []
    stack.callback(stop_all, nodes)

    def start(name: str, join: str | None) -> str:
        announce(f"starting node [{BLUE}]{name}[/]")
        node = DemoNode(name, root, join, arguments.option)
        nodes.append(node)
        return wait_for_url(node)

    urls = [start(NAMES[0], None)]
    ticket = nodes[0].pxd("ticket").stdout.strip()
    urls += [start(name, ticket) for name in NAMES[1:]]
    announce(f"splitting the built-in model (at most {MAX_LAYERS} layers on each node)")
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
    announce(f"asking [{BLUE}]{ingress.name}[/]: [bold]{QUESTION}[/bold]\n")
    ask_and_kill(url, victim)
    announce(f"pxd status, as {ingress.name} sees it\n")
    show_status(ingress)
    if arguments.picture:
        # Code hosts show no picture's fonts from elsewhere.
        drawn = re.sub(
            r"@font-face {.*?}\s*", "", console.export_svg(title="scripts/demo"), flags=re.S
        )
        Path(arguments.picture).write_text(drawn)
    if arguments.stay:
        stay(survivors, url)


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


def stay(nodes: list[DemoNode], url: str) -> None:
    pxd = Path(sys.executable).parent / "pxd"
    console.print("\nThe cluster stays up until Ctrl-C. Try, in another terminal:")
    console.print(f"  {pxd} run --node {url}", soft_wrap=True)
    console.print(f"  {pxd} status --node {url} --watch", soft_wrap=True)
    while all(node.process.poll() is None for node in nodes):
        time.sleep(0.5)
    raise DemoError("a node has ended; stopping the others")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/demo", description=__doc__)
    parser.add_argument("--stay", action="store_true", help="keep the cluster up until Ctrl-C")
    parser.add_argument("--picture", metavar="FILE", help="draw this terminal as an SVG")
    parser.add_argument("option", nargs="*", help="further options for every `pxd start`, after --")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    console.record = bool(arguments.picture)
    # Unwind on SIGTERM, so that the nodes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with ExitStack() as stack:
        try:
            run(arguments, stack)
        except KeyboardInterrupt:
            console.print("\n[bold]==>[/bold] stopping the nodes")
            return 0 if arguments.stay else 130
        except (DemoError, httpx.HTTPError, subprocess.SubprocessError) as error:
            console.print(f"[{RED}]{error}[/]", markup=True)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
