"""Checks that `--memory` is a limit, and that pxd uses most of it. Linux only.

    scripts/check memory_limit MODEL_DIRECTORY --context 8192

Nodes get the least memory that pxd accepts for the context, each in a cgroup of exactly that size
where one can be made. They answer a prompt that nearly fills the context and eight streams, and
again after one of them was killed. Exit code 0: nobody was killed for memory, and every node's peak
was between 85 and 100 % of its limit.
"""

import os
import random
import re
import signal
import sys
import threading
from bisect import bisect_left
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import httpx
import msgspec
import psutil
import typer
from msgspec.structs import replace

from pxd.admin.status.planner_inputs import Planning
from pxd.planning.context import can_hold_model, make_plan_settings
from pxd.planning.result import PlanInputs
from tests.checks.bench.nodes import PXD, Cluster, Node
from tests.support.errors import BenchError

MIB, GIB = 1 << 20, 1 << 30
MIN_SHARE = 0.85
STREAMS, POLL_S, TIMEOUT_S = 8, 0.05, 3600

_IN_GROUP = (
    "import os, sys; open(sys.argv[1], 'w').write('0'); "
    "os.execv(sys.executable, [sys.executable, *sys.argv[2:]])"
)


class LimitedNode:
    """A node with `--memory`, whose peak is watched. It is restarted in the same cgroup."""

    def __init__(self, root: Path, name: str, limit: int, options: list[str]) -> None:
        self.name, self.limit, self._root = name, limit, root
        self._options = [*options, "--memory", repr(limit / GIB)]
        self.group = _new_group(f"pxd-{os.getpid()}-{name}", limit)
        self.peak_pss, self.at_peak = 0, ""
        self._measured_rss = 0

    def start(self, join: str = "") -> None:
        enter = ("-c", _IN_GROUP, str(self.group / "cgroup.procs")) if self.group else ()
        self.node = Node(self._root, self.name, self._options, join=join, launcher=(*enter, *PXD))

    def close(self) -> None:
        self.node.program.stop()
        if self.group:
            self.group.rmdir()

    def poll(self) -> None:
        """PSS takes long to read, so that is done only when the RSS has changed."""
        with suppress(psutil.Error):  # A process has ended.
            family = self.node.program.family()
            rss = sum(each.memory_info().rss for each in family)
            if abs(rss - self._measured_rss) > 2 * MIB:
                self._measured_rss = rss
                sizes = [(_role(each), each.memory_full_info()) for each in family]
                if (pss := sum(size.pss for _, size in sizes)) > self.peak_pss:
                    words = (f"{role} {size.pss >> 20} ({size.rss >> 20})" for role, size in sizes)
                    self.peak_pss, self.at_peak = pss, ", ".join(words)

    def report(self) -> bool:
        """Print the peaks so far, and return whether they are as they should be."""
        peaks, kills = {"PSS": self.peak_pss}, 0
        if self.group:
            peaks["cgroup"] = int((self.group / "memory.max_usage_in_bytes").read_text())
            kills = int((self.group / "memory.oom_control").read_text().split()[-1])
        shares = ", ".join(f"{name} {peak / self.limit:.1%}" for name, peak in peaks.items())
        print(f"  {self.name}: of {self.limit >> 20} MiB, {shares}; {kills} killed")
        print(f"    MiB of PSS (RSS): {self.at_peak}", flush=True)
        return not kills and all(MIN_SHARE <= peak / self.limit <= 1 for peak in peaks.values())


def _role(process: psutil.Process) -> str:
    found = re.search(r"pxd\.\w+\.(\w+)", " ".join(process.cmdline()))
    return found[1] if found else "daemon"


def _new_group(name: str, limit: int) -> Path | None:
    """A memory cgroup of version 1 inside this process's own; None if there can be none."""
    own = re.search(r"^\d+:memory:/(.*)", Path("/proc/self/cgroup").read_text(), re.M)
    try:
        if own:
            (group := Path("/sys/fs/cgroup/memory", own[1], name)).mkdir()
            (group / "memory.limit_in_bytes").write_text(str(limit))
            return group
    except OSError as error:
        print(f"no cgroup, so only PSS is watched: {error}")
    return None


def min_memory(inputs: PlanInputs, nodes: int, *, equal: bool) -> list[int]:
    """The least equal offers that hold the model; unless `equal`, each is then cut in turn."""

    def holds(limits: list[int]) -> bool:
        offers = (replace(inputs.offers[0], id=f"n{n}", memory=m) for n, m in enumerate(limits))
        return can_hold_model(replace(inputs, offers=tuple(offers)))

    sizes = range(0, 1 << 40, MIB)
    limits = [sizes[bisect_left(sizes, True, key=lambda size: holds([size] * nodes))]] * nodes
    for index in range(0 if equal else nodes):
        while holds([limit - MIB * (n == index) for n, limit in enumerate(limits)]):
            limits[index] -= MIB
    return limits


def pin(node: Node, model: Path, context: int) -> None:
    """Raises `BenchError` if the model does not fit."""
    node.command("pull", str(model))
    node.command("set", str(model), "--context", str(context or "auto"))
    node.command("pin", "--only", str(model))


def plan_inputs(root: Path, options: list[str], model: Path, context: int) -> PlanInputs:
    """Have a node that is too small for any stage measure the machine and describe the model."""
    node = Node(root, "small", [*options, "--memory", "0.01"])

    def planned() -> PlanInputs | None:
        response = httpx.get(f"{node.url()}/cluster/planning")
        if not response.is_success:
            return None
        planning = msgspec.json.decode(response.content, type=Planning)
        model = planning.idle.model(planning.model)
        return model.replan_inputs.inputs if model and model.replan_inputs else None

    try:
        node.url()
        with suppress(BenchError):  # It reports that the model does not fit.
            pin(node, model, context=0)  # It would refuse any other.
        inputs = node.program.wait_for(planned, "planning")
        return replace(inputs, settings=make_plan_settings(inputs.model, context))
    finally:
        node.program.stop()


def complete(node: Node, tokens: int, **more: Any) -> None:
    """Raises `BenchError` unless a prompt of so many random tokens is answered."""
    prompt = random.choices(range(100, 200), k=tokens)
    body = {"prompt": prompt, "max_tokens": 16, "ignore_eos": True, **more}
    response = httpx.post(f"{node.url()}/v1/completions", json=body, timeout=TIMEOUT_S)
    if not response.is_success or '"error"' in response.text:
        raise BenchError(f"a prompt of {tokens} tokens got {response.text[-500:]}")


def serve(nodes: list[LimitedNode], prompt: int) -> None:
    Cluster([each.node for each in nodes]).wait()
    asked = nodes[0].node
    [model] = httpx.get(f"{asked.url()}/v1/models").json()["data"]
    print(f"serving with a context of {model['max_model_len']} tokens", flush=True)
    complete(asked, prompt or model["max_model_len"] - 16)
    with ThreadPoolExecutor(STREAMS) as pool:
        list(pool.map(lambda _: complete(asked, 40, stream=True), range(STREAMS)))
    # This starts the processes for grammars.
    chat = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 8}
    chat["response_format"] = {"type": "json_object"}
    httpx.post(
        f"{asked.url()}/v1/chat/completions", json=chat, timeout=TIMEOUT_S
    ).raise_for_status()


def main(
    model: Annotated[Path, typer.Argument(exists=True, file_okay=False, resolve_path=True)],
    context: Annotated[int, typer.Option(help="0 leaves it to pxd; for --memory.")] = 8192,
    prompt: Annotated[int, typer.Option(help="Its tokens; 0 fills the context.")] = 0,
    nodes: Annotated[int, typer.Option(min=2)] = 3,
    executor: str = "torch",
    equal: Annotated[bool, typer.Option(help="Give all nodes the same memory.")] = False,
    memory: Annotated[float, typer.Option(help="Give each node so many GiB instead.")] = 0.0,
) -> None:
    options = ["--executor", executor]
    with ExitStack() as stack:
        root = Path(stack.enter_context(TemporaryDirectory(prefix="pxd-memory-")))
        limits = [int(memory * GIB)] * nodes
        if not memory:
            limits = min_memory(plan_inputs(root, options, model, context), nodes, equal=equal)
        members: list[LimitedNode] = []
        done = threading.Event()

        def watch() -> None:
            while not done.wait(POLL_S):
                for each in members:
                    each.poll()

        threading.Thread(target=watch, daemon=True).start()
        ticket = ""
        for index, limit in enumerate(limits):
            member = LimitedNode(root, f"node{index}", limit, options)
            member.start(ticket)
            stack.callback(member.close)
            members.append(member)
            member.node.url()
            ticket = ticket or member.node.command("ticket")
        stack.callback(done.set)
        try:
            pin(members[0].node, model, context)
            serve(members, prompt)
            for member in members:
                member.report()
            members[-1].node.program.send(signal.SIGKILL)
            members[-1].node.program.stop()
            members[-1].start(ticket)
            serve(members, prompt)
        except BenchError:
            print(*(each.node.program.tail() for each in members), sep="\n\n")
            raise
        finally:
            good = [member.report() for member in members]
    sys.exit(not all(good))


if __name__ == "__main__":
    typer.run(main)
