"""Measures what a hostile key holder costs another key, the daemon and its executor."""

import json
import sys
from collections.abc import Callable
from pathlib import Path

import httpx
import msgspec
import psutil
import trio

from tests.checks.bench.bench import say
from tests.checks.fault_injection.cluster import Cluster, Node
from tests.checks.fault_injection.served_model import ServedModel
from tests.checks.fault_injection.tally import quantile
from tests.checks.fault_injection.testbed import Testbed
from tests.support.errors import BenchError

SETTLE_S = 240.0
QUIET_QUESTIONS = 30
BETWEEN_S = 0.3
MAX_SLOWDOWN, MAX_GROWTH_MIB = 3.0, 100.0
QUESTION = {"messages": [{"role": "user", "content": "What is 17 + 25?"}], "temperature": 0}


class AttackReport(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds to another key's first token, `quiet` and `attacked`. `statuses` are those that each
    attack got, and `wrong` is what must not happen."""

    quiet: list[float]
    attacked: list[float]
    growth_mib: float
    statuses: dict[str, dict[str, int]]
    wrong: list[str]

    @property
    def slowdown(self) -> float:
        return quantile(self.attacked, 0.5) / quantile(self.quiet, 0.5)

    @property
    def passed(self) -> bool:
        within = self.slowdown <= MAX_SLOWDOWN and self.growth_mib < MAX_GROWTH_MIB
        return within and not self.wrong


async def run(seconds: float, testbed: Testbed, root: Path) -> AttackReport:
    """Raises `BenchError` if there is no node, or if the other key gets a wrong completion."""
    cluster = Cluster(root, testbed.envs[:1], [8], served=ServedModel(executor="auto"))
    try:
        await cluster.start()
        if problem := await cluster.settle(SETTLE_S):
            raise BenchError(f"the node does not serve: {problem}")
        return await _attack(cluster.nodes[0], seconds)
    finally:
        cluster.stop()


async def _attack(node: Node, seconds: float) -> AttackReport:
    laura, guest = [
        json.loads(await node.command("key", "create", name, "--json"))["key"]
        for name in ("laura", "guest")
    ]
    quiet: list[float] = []
    await _ask(node, laura, quiet, lambda: len(quiet) == QUIET_QUESTIONS)
    daemon, executors = node.program.family()[0], node.executors()
    before = peak = daemon.memory_info().rss

    async def watch() -> None:
        nonlocal peak
        while True:
            peak = max(peak, daemon.memory_info().rss)
            await trio.sleep(0.02)

    say(f"==> a hostile key for {seconds:g} s")
    attacked: list[float] = []
    command = [
        sys.executable,
        "-m",
        "tests.checks.fault_injection.attacks",
        node.env.http,
        guest,
        str(seconds),
    ]
    done = None
    async with trio.open_nursery() as watching:
        watching.start_soon(watch)
        async with trio.open_nursery() as asking:
            asking.start_soon(_ask, node, laura, attacked, lambda: done is not None)
            done = await trio.run_process([*node.env.prefix, *command], capture_stdout=True)
        watching.cancel_scope.cancel()
    statuses = json.loads(done.stdout)
    wrong = [f"{name}: status 500" for name, counts in statuses.items() if "500" in counts]
    wrong += [f"executor {each.pid} has ended" for each in executors if not _is_alive(each)]
    return AttackReport(
        quiet=quiet,
        attacked=attacked,
        growth_mib=(peak - before) / 2**20,
        statuses=statuses,
        wrong=wrong,
    )


def _is_alive(process: psutil.Process) -> bool:
    return process.is_running() and process.status() != psutil.STATUS_ZOMBIE


async def _ask(node: Node, key: str, times: list[float], enough: Callable[[], bool]) -> None:
    """Ask again and again, each time on a new connection, and note the time to the first token."""
    url = f"http://{node.env.http}/v1/chat/completions"
    limits = httpx.Limits(max_keepalive_connections=0)
    headers, body = {"x-api-key": key}, QUESTION | {"stream": True}
    async with httpx.AsyncClient(
        headers=headers, limits=limits, timeout=60, verify=False
    ) as client:
        while not enough():
            began, text = trio.current_time(), ""
            async with client.stream("POST", url, json=body) as response:
                async for line in response.aiter_lines():
                    if line.startswith('data: {"id"'):
                        piece = json.loads(line[6:])["choices"][0]["delta"].get("content", "")
                        times += [trio.current_time() - began] if piece and not text else []
                        text += piece
            if text != "42":
                raise BenchError(f"the other key got {response.status_code}, and {text!r}")
            await trio.sleep(BETWEEN_S)


def lines(result: AttackReport) -> list[str]:
    found = [
        f"  {name:<17}" + ", ".join(f"{count} times {status}" for status, count in counts.items())
        for name, counts in result.statuses.items()
    ]
    for name, times in (("quiet", result.quiet), ("attacked", result.attacked)):
        median, late, longest = (1000 * quantile(times, part) for part in (0.5, 0.9, 1.0))
        found.append(
            f"  first token, {name}: median {median:.0f}, p90 {late:.0f}, max {longest:.0f} ms"
        )
    found.append(f"  the median is {result.slowdown:.1f} times as long; limit {MAX_SLOWDOWN:g}")
    found.append(f"  the daemon grew by {result.growth_mib:.0f} MiB; limit {MAX_GROWTH_MIB:g}")
    return found + [f"  wrong: {words}" for words in result.wrong]
