"""Kills one node after the other under load, and restarts it."""

import random
import time
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import trio

from tests.checks.bench.bench import say
from tests.checks.fault_injection.clients import Clients, expected_completions
from tests.checks.fault_injection.cluster import Cluster, Node, Status
from tests.checks.fault_injection.kill_report import KillReport, kill_report
from tests.checks.fault_injection.leaks import quiet, resource_usage
from tests.checks.fault_injection.pauses import Death, LogEvents
from tests.checks.fault_injection.questions import TIMEOUT_S, Completion, Question, questions
from tests.checks.fault_injection.served_model import ServedModel
from tests.checks.fault_injection.tally import RequestTrace
from tests.checks.fault_injection.testbed import Testbed
from tests.checks.fault_injection.victims import (
    DESCRIPTIONS,
    Kind,
    Layout,
    choose,
)
from tests.support.errors import BenchError

SETTLE_S = 240.0
VICTIM_S = 600.0
"""Limits for a busy machine: what is measured there may be such that there is one pipeline alone at
first, and then the leader looks for a second one after 30, 90 and 210 s."""
CALM_S = (1.0, 3.0)
AWAY_S = 5.0
FROZEN_S = 10.0
RESTART_S = 10.0
TIMEOUTS_S = (5.0, 20.0, 60.0)
"""What requests have instead of `TIMEOUT_S` where the death leaves no other pipeline."""


class KillResults(msgspec.Struct, frozen=True, kw_only=True):
    """`problems` is what was left over at the end, and why some were not killed."""

    reports: list[KillReport]
    problems: list[str]


async def kill_all(
    layout: Layout,
    kinds: Sequence[Kind],
    times: int,
    seed: int,
    clients: int,
    served: ServedModel,
    testbed: Testbed,
) -> KillResults:
    """Raises `BenchError` if there is no cluster, or no node to kill."""
    root = testbed.envs[0].data_dir.parent
    cluster = Cluster(root, testbed.envs, layout.capacities, served=served, tight=layout.tight)
    try:
        return await _kill_all(cluster, kinds, times, seed, clients)
    finally:
        cluster.stop()


async def _kill_all(
    cluster: Cluster, kinds: Sequence[Kind], times: int, seed: int, number: int
) -> KillResults:
    say(f"==> {len(cluster.nodes)} nodes; logs are in {cluster.root}")
    await cluster.start()
    await _settled(cluster)
    expected = await expected_completions(
        cluster.nodes[0], questions(cluster.served.short_name), number
    )
    before = {node.name: resource_usage(node) for node in cluster.nodes}
    reports, problems = [], []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.watch)
        for kind in kinds:
            killing = Killing(cluster, kind, random.Random(f"pxd kills {seed} {kind}"))
            reports.append(await killing.run(times, seed, number, expected))
            problems += [killing.problem] if killing.problem else []
        nursery.cancel_scope.cancel()
    problems += await quiet(cluster, before)
    if not any(report.requests for report in reports):
        problems.append("no kill interrupted a request")
    return KillResults(reports=reports, problems=[*problems, *cluster.crashed])


async def _settled(cluster: Cluster) -> None:
    if problem := await cluster.settle(SETTLE_S):
        raise BenchError(f"the cluster does not settle: {problem}")


@dataclass
class _Kill:
    node: Node
    at: float
    over: float = 0.0


class Killing:
    """All deaths of one kind. `problem` says why there were not as many as wanted."""

    def __init__(self, cluster: Cluster, kind: Kind, rng: random.Random) -> None:
        self.problem = ""
        self._cluster = cluster
        self._kind = kind
        self._rng = rng
        self._acts: list[_Kill] = []
        self._traces: list[RequestTrace] = []
        self._offset = time.time() - trio.current_time()

    async def run(
        self, times: int, seed: int, number: int, expected: dict[Question, Completion]
    ) -> KillReport:
        if self._kind == "restart":
            expected = _with_short_timeouts(expected)
        if self._kind == "largest":
            expected = _unlimited(expected)
        began = trio.current_time()
        clients = Clients(self._cluster, expected, seed, began, self._traces.append)
        async with trio.open_nursery() as nursery:
            for client in range(number):
                nursery.start_soon(clients.run, client)
            try:
                for _ in range(times):
                    await self._kill()
                await _settled(self._cluster)
            except BenchError as error:
                self.problem = str(error)
                say(f"    {error}")
            clients.over.set()
        logs = [log for node in self._cluster.nodes for log in node.logs]
        events = LogEvents.of(log.read_text(errors="replace") for log in logs)
        deaths = [self._death(act, events) for act in self._acts]
        return kill_report(self._kind, deaths, self._traces, events, self._offset)

    async def _kill(self) -> None:
        node = await self._victim()
        say(f"    {DESCRIPTIONS[self._kind]}: {node.name} ({await self._cluster.roles(node)})")
        act = _Kill(node, at=time.time())
        self._acts.append(act)
        match self._kind:
            case "executor":
                for process in node.executors()[:1]:
                    process.kill()
                await trio.sleep(AWAY_S)
                act.over = time.time()
                await _settled(self._cluster)
                # So many deaths of one node's executor would be a reason to do without it.
                await node.command("resume", node.name)
            case "freeze":
                node.freeze()
                await trio.sleep(FROZEN_S)
                act.over = time.time()
                node.thaw()
            case "restart":
                node.kill()
                await trio.sleep(RESTART_S)
                await node.start()
                await _settled(self._cluster)
                act.over = time.time()
            case _:
                node.kill()
                await trio.sleep(AWAY_S)
                act.over = time.time()
                await node.start()

    async def _victim(self) -> Node:
        """Wait until the cluster has settled and has a node of this kind."""
        with trio.move_on_after(VICTIM_S):
            while True:
                await _settled(self._cluster)
                await trio.sleep(self._rng.uniform(*CALM_S))
                status = await self._cluster.status()
                await self._resume_slow_nodes(status)
                chosen = choose(self._rng, self._kind, status) if status else None
                if chosen is not None:
                    return next(node for node in self._cluster.nodes if node.id == chosen)
        raise BenchError(f"{DESCRIPTIONS[self._kind]}: no plan is such that it leaves a pipeline")

    async def _resume_slow_nodes(self, status: Status | None) -> None:
        """Where all nodes are on one machine, one that is slow only has busy neighbours."""
        for node in status["nodes"] if status else ():
            if node["slowdown"]:
                await self._cluster.awake[0].command("resume", node["name"])

    def _death(self, act: _Kill, events: LogEvents) -> Death:
        """An exit is detectable at once, a frozen node only when others suspect it."""
        detectable = act.at
        if self._kind == "freeze":
            suspected = events.suspected.get(act.node.name, [])
            detectable = min((t for t in suspected if act.at < t < act.over), default=act.over)
        return Death(node=act.node.name, at=act.at, detectable=detectable, over=act.over)


def _unlimited(expected: dict[Question, Completion]) -> dict[Question, Completion]:
    """Completions that end by themselves get a `max_tokens` beyond every KV cache, as agents
    send."""
    ending = {
        question: completion
        for question, completion in expected.items()
        if completion.finish == "stop"
    }
    return expected | {
        msgspec.structs.replace(each, tokens=32_000): ending[each] for each in ending
    }


def _with_short_timeouts(expected: dict[Question, Completion]) -> dict[Question, Completion]:
    return {
        msgspec.structs.replace(
            question, timeout=question.timeout - TIMEOUT_S + timeout
        ): completion
        for question, completion in expected.items()
        for timeout in TIMEOUTS_S
    }
