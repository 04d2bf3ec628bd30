"""Reports time, peak memory and disk for each step from a model's files to its first answer.

    python -m scripts.first_answer MODEL --nodes 3 --memory 5

MODEL is a directory or a GGUF file. Only the first node has it: the others run in a mount namespace
that hides it, which needs Linux. The nodes keep their data beside it, and that is deleted at the
end. A step ends when the last node has finished it. Memory is the PSS of all processes of a node,
and disk is what its data directory holds.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import httpx
import msgspec
import psutil
import typer

from pxd.cluster.model_names import name_for
from pxd.cluster.records import FETCH_SHARE
from pxd.views.status_types import ModelView
from scripts.benchmarks.errors import BenchError
from scripts.benchmarks.nodes import PXD, Node
from scripts.benchmarks.processes import memory_of

POLL_S, TIMEOUT_S = 0.25, 3600

_HIDING = (
    "import os, sys; os.execvp('unshare', ['unshare', '-rm', 'sh', '-c', "
    '\'mount -t tmpfs none "$0" && exec "$@"\', sys.argv[1], sys.executable, *sys.argv[2:]])'
)


def step(name: str, nodes: list[Node], is_done: Callable[[], object]) -> None:
    """Watch the nodes until `is_done`, and print a line."""
    start, before = time.monotonic(), cpu_seconds(nodes)
    peaks, measured = [0.0] * len(nodes), [0] * len(nodes)
    while True:
        for index, node in enumerate(nodes):
            with suppress(psutil.Error):  # A process has ended.
                family = node.program.family()
                # PSS takes long to read, so that is done only near a new peak.
                if (rss := sum(each.memory_info().rss for each in family)) > measured[index]:
                    pss = sum(memory_of(each).proportional for each in family)
                    peaks[index], measured[index] = max(peaks[index], pss), rss + (8 << 20)
        if is_done():
            break
        if time.monotonic() > start + TIMEOUT_S:
            raise BenchError(f"{name} took too long")
        time.sleep(POLL_S)
    seconds, cpu = time.monotonic() - start, cpu_seconds(nodes) - before
    columns = (f"{peak:8.0f} {disk_mib(node):8}" for peak, node in zip(peaks, nodes, strict=True))
    print(f"{name:13}{seconds:7.1f}{cpu:7.1f} ", *columns, flush=True)


def cpu_seconds(nodes: list[Node]) -> float:
    total = 0.0
    for process in (each for node in nodes for each in node.program.family()):
        with suppress(psutil.Error):
            total += sum(process.cpu_times()[:4])  # with the children that have ended
    return total


def disk_mib(node: Node) -> int:
    found = subprocess.run(["du", "-sm", node.data_dir], capture_output=True, check=False)
    return int(found.stdout.split()[0])


def stages(node: Node, name: str) -> list[dict[str, Any]]:
    """The reports of all stages of a model; none until all have one. Raises `BenchError` if the
    model cannot be served."""
    status = node.status()
    reports = [each for node in status["nodes"] for each in node["stages"] if each["model"] == name]
    models = msgspec.convert(status["models"], list[ModelView])
    for model in (model for model in models if model.name == name):
        if model.is_blocked:
            raise BenchError(model.reason)
        if len(reports) >= sum(map(len, model.pipelines)):
            return reports
    return []


def is_fetched(stage: dict[str, Any]) -> bool:
    return bool(stage["load_step"] == "verify" or stage["progress"] > FETCH_SHARE)


def answer(node: Node, name: str) -> str:
    messages = [{"role": "user", "content": "What is the capital of France?"}]
    body = {"model": name, "messages": messages, "max_tokens": 8, "temperature": 0}

    def once_ready() -> httpx.Response | None:
        response = httpx.post(f"{node.url()}/v1/chat/completions", json=body, timeout=TIMEOUT_S)
        return None if response.status_code == httpx.codes.SERVICE_UNAVAILABLE else response

    response = node.program.wait_for(once_ready, f"serving {name}")
    if not response.is_success:
        raise BenchError(response.text)
    return repr(response.json()["choices"][0]["message"])


def measure(nodes: list[Node], model: Path, context: int, pool: ThreadPoolExecutor) -> None:
    first, name = nodes[0], name_for(str(model))

    def command(step_name: str, *arguments: str) -> None:
        running = pool.submit(first.command, "models", *arguments, str(model))
        step(step_name, nodes, running.done)
        running.result()

    def all_stages(holds: Callable[[dict[str, Any]], bool]) -> Callable[[], bool]:
        return lambda: bool(found := stages(first, name)) and all(map(holds, found))

    print(f"{'':13}{'s':>7}{'CPU s':>7} ", *(f"{'peak MiB':>8} disk MiB" for _ in nodes))
    start = time.monotonic()
    command("add", "add")
    command("use", "use", "--only", "--no-wait", *(["--context", str(context)] if context else []))
    step("plan", nodes, all_stages(lambda _: True))
    step("fetch", nodes, all_stages(is_fetched))
    step("check, load", nodes, all_stages(lambda stage: stage["state"] == "ready"))
    answered = pool.submit(answer, first, name)
    step("first answer", nodes, answered.done)
    print(f"{time.monotonic() - start:.1f} s in all, load average {os.getloadavg()[0]:.1f}")
    print(answered.result(), first.command("status"), sep="\n")


def main(
    model: Annotated[Path, typer.Argument(exists=True, resolve_path=True)],
    nodes: int = 3,
    memory: Annotated[float, typer.Option(help="The GiB of each node; 0 for no limit.")] = 0.0,
    context: Annotated[int, typer.Option(help="0 for the longest that fits.")] = 0,
    executor: str = "torch",
) -> None:
    options = ["--executor", executor, *(["--memory", str(memory)] if memory else [])]
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        root = Path(stack.enter_context(TemporaryDirectory(prefix="pxd-", dir=model.parent)))
        (hidden := root / "files").mkdir()
        if model.is_dir():
            shutil.copytree(model, hidden / model.name, copy_function=_link)
        else:
            _link(model, hidden / model.name)
        members: list[Node] = []
        for index in range(nodes):
            launcher = ("-c", _HIDING, str(hidden), *PXD) if members else PXD
            join = members[0].command("ticket") if members else ""
            members.append(Node(root, f"node{index}", options, join=join, launcher=launcher))
            stack.callback(members[-1].program.stop)
            members[-1].url()
        try:
            answer(members[0], "demo")
            measure(members, hidden / model.name, context, pool)
        except BenchError as error:
            sys.exit("\n\n".join([*(node.program.tail() for node in members), str(error)]))


def _link(source: str | Path, target: str | Path) -> None:
    os.link(os.path.realpath(source), target)


if __name__ == "__main__":
    typer.run(main)
