"""Runs abusive clients against a cluster, and measures its memory and other clients' latency."""

from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import psutil
import trio

from pxd.bench.chat_stream import ErrorResponse
from tests.checks.bench.bench import say
from tests.checks.fault_injection.bad_clients import DisconnectingClients, Moment, SlowReaders
from tests.checks.fault_injection.clients import BROKEN, StreamedCompletion, ask
from tests.checks.fault_injection.cluster import Cluster, Node
from tests.checks.fault_injection.leaks import quiet, resource_usage
from tests.checks.fault_injection.questions import LONG, Question
from tests.checks.fault_injection.tally import quantile
from tests.checks.fault_injection.testbed import Testbed
from tests.support.errors import BenchError

LAYERS_EACH = 3
TIMEOUT_S = 600.0
"""For requests that must complete, even on a busy machine."""

SETTLE_S = 90.0
WATCH_EVERY_S = 0.5
CROWD_TOKENS = 100
LONE_TOKENS = 20
LONE_REQUESTS = 5
SETTLING_S = 3.0


class AbuseOptions(msgspec.Struct, frozen=True, kw_only=True):
    """`seconds` is how long each kind of client goes on. `memory` in GiB that each node offers, 0
    for all it has."""

    seed: int
    seconds: float
    disconnecting: int
    slow_readers: int
    crowd: int
    tokens: int
    memory: float


class Memory(msgspec.Struct, kw_only=True):
    """The resident MiB of a daemon and of its executor: initial and peak."""

    daemon: float
    executor: float
    daemon_peak: float = 0.0
    executor_peak: float = 0.0


class SingleRequests(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds that single requests took, one after the other: alone, and while a crowd asked."""

    where: str
    alone: list[float]
    crowded: list[float]


class AbuseReport(msgspec.Struct, frozen=True, kw_only=True):
    """`crowd` counts the outcomes of the simultaneous requests; `wrong` lists those that must not
    occur. `memory` by node, and `blocks` of KV by pipeline."""

    left: dict[Moment, int]
    slow_readers: int
    dropped: int
    crowd: dict[str, int]
    wrong: list[str]
    singles: list[SingleRequests]
    waited: float
    memory: dict[str, Memory]
    blocks: list[int]
    leaks: list[str]

    @property
    def passed(self) -> bool:
        return not self.wrong and not self.leaks


class MemoryWatcher:
    """Polls the memory use of all nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self._nodes = cluster.nodes
        self.seen = {node.name: Memory(daemon=d, executor=e) for node, d, e in self._now()}

    def _now(self) -> list[tuple[Node, float, float]]:
        found = []
        for node in self._nodes:
            daemon, *executors = [_resident(process) for process in node.program.family()]
            found.append((node, daemon, sum(executors)))
        return found

    async def run(self) -> None:
        while True:
            for node, daemon, executor in self._now():
                seen = self.seen[node.name]
                seen.daemon_peak = max(seen.daemon_peak, daemon)
                seen.executor_peak = max(seen.executor_peak, executor)
            await trio.sleep(WATCH_EVERY_S)

    def summary(self) -> str:
        return ", ".join(
            f"{node.name} {daemon:.0f} + {executor:.0f} MiB"
            for node, daemon, executor in self._now()
        )


def _resident(process: psutil.Process) -> float:
    try:
        return float(process.memory_info().rss) / 2**20
    except psutil.NoSuchProcess:  # It has ended since it was listed.
        return 0.0


class Crowd:
    """Many simultaneous requests. Each must complete, or get a 429 with Retry-After."""

    def __init__(self) -> None:
        self.endings: Counter[str] = Counter()
        self.wrong: list[str] = []
        self.took: list[float] = []

    async def ask(self, node: Node, question: Question) -> None:
        stream, began = StreamedCompletion(), trio.current_time()
        try:
            complete = await ask(node, question, stream)
        except ErrorResponse as error:
            proper = error.status == 429 and error.retry_after.isdecimal()
            self._end(str(error) if error.status == 200 else f"HTTP {error.status}", proper)
        except BROKEN as error:
            self._end(repr(error), False)
        else:
            right = complete and stream.tokens == question.tokens
            self._end("completed" if right else f"{stream.completion()}", right)
            self.took.append(trio.current_time() - began)

    def _end(self, ending: str, proper: bool) -> None:
        self.endings[ending] += 1
        if not proper:
            self.wrong.append(ending)


async def run(options: AbuseOptions, testbed: Testbed, root: Path) -> AbuseReport:
    """Raises `BenchError` if there is no cluster to begin with."""
    memory = ("--memory", f"{options.memory:g}") if options.memory else ()
    cluster = Cluster(root, testbed.envs, [LAYERS_EACH] * len(testbed.envs), memory)
    try:
        await cluster.start()
        if problem := await cluster.settle(SETTLE_S):
            raise BenchError(f"the cluster does not form: {problem}")
        return await _abuse(options, cluster)
    finally:
        cluster.stop()


async def _abuse(options: AbuseOptions, cluster: Cluster) -> AbuseReport:
    nodes = cluster.nodes
    # What the first request allocates once is no leak.
    for node in nodes:
        await Crowd().ask(node, _question(0, CROWD_TOKENS, ""))
    before = {node.name: resource_usage(node) for node in nodes}
    watch = MemoryWatcher(cluster)
    addresses = [node.env.http for node in nodes]
    disconnecting = DisconnectingClients(addresses, options.tokens, options.seed)
    slow_readers = SlowReaders(addresses, options.tokens)
    crowd, singles = Crowd(), list[SingleRequests]()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        say(f"==> {options.disconnecting} clients that disconnect; {watch.summary()}")
        await _for(options.seconds, options.disconnecting, disconnecting.run, disconnecting.over)
        say(f"==> {options.slow_readers} clients that read a byte a second; {watch.summary()}")
        await _for(options.seconds, options.slow_readers, slow_readers.run, slow_readers.over)
        say(f"==> {options.crowd} clients at once; {watch.summary()}")
        async with trio.open_nursery() as asking:
            for number in range(options.crowd):
                question = _question(number, CROWD_TOKENS, f"user {number}")
                asking.start_soon(crowd.ask, nodes[number % len(nodes)], question)
        say(f"==> {options.crowd} requests of one client, and a single one; {watch.summary()}")
        flood = await _fairness(options, nodes, singles)
        say(f"==> quiet; {watch.summary()}")
        nursery.cancel_scope.cancel()
    left = await quiet(cluster, before)
    say(f"    {watch.summary()}")
    return AbuseReport(
        left=dict(disconnecting.left),
        slow_readers=options.slow_readers,
        dropped=slow_readers.dropped,
        crowd=dict(crowd.endings),
        wrong=crowd.wrong + flood.wrong,
        singles=singles,
        waited=round(quantile(flood.took, 0.5), 2),
        memory=watch.seen,
        blocks=[kv["total"] for kv in (await nodes[0].status() or {})["models"][0]["kv"]],
        leaks=left + cluster.crashed,
    )


async def _for(seconds: float, count: int, run: Callable[[int], object], over: trio.Event) -> None:
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(run, number)  # type: ignore[arg-type]
        await trio.sleep(seconds)
        over.set()


def _question(number: int, tokens: int, user: str) -> Question:
    return Question(
        text=LONG[number % len(LONG)], tokens=tokens, seed=number, user=user, timeout=TIMEOUT_S
    )


async def _fairness(
    options: AbuseOptions, nodes: Sequence[Node], singles: list[SingleRequests]
) -> Crowd:
    """A flood of one client at the first node, and another client's requests there and at the
    second one."""
    flood, over = Crowd(), trio.Event()

    async def again(number: int) -> None:
        while not over.is_set():
            await flood.ask(nodes[0], _question(number, CROWD_TOKENS, "flood"))

    alone = [await _single(node) for node in nodes[:2]]
    async with trio.open_nursery() as nursery:
        for number in range(options.crowd):
            nursery.start_soon(again, number)
        await trio.sleep(SETTLING_S)
        for node, took, where in zip(nodes, alone, ("the same node", "another node"), strict=False):
            singles.append(SingleRequests(where=where, alone=took, crowded=await _single(node)))
        over.set()
    return flood


async def _single(node: Node) -> list[float]:
    single = Crowd()
    for number in range(LONE_REQUESTS):
        await single.ask(node, _question(number, LONE_TOKENS, "single"))
    if single.wrong:
        raise BenchError(f"a single request failed: {single.wrong[0]}")
    return [round(seconds, 3) for seconds in single.took]


def lines(result: AbuseReport) -> list[str]:
    found = [
        "  hung up    " + ", ".join(f"{n} {moment}" for moment, n in sorted(result.left.items())),
        f"  slow       {result.slow_readers}, of which {result.dropped} were dropped",
        "  crowd      " + ", ".join(f"{n} {ending}" for ending, n in result.crowd.items()),
    ]
    for single in result.singles:
        alone, crowded = (quantile(times, 0.5) for times in (single.alone, single.crowded))
        found.append(
            f"  single     {single.where}: median {alone:.2f} s alone, {crowded:.2f} s in a crowd "
            f"that waits {result.waited:.2f} s, longest {max(single.crowded):.2f} s"
        )
    found += [
        f"  memory     {name}: daemon {memory.daemon:.0f} MiB, peak {memory.daemon_peak:.0f}; "
        f"executor {memory.executor:.0f} MiB, peak {memory.executor_peak:.0f}"
        for name, memory in result.memory.items()
    ]
    found.append(f"  KV blocks  {', '.join(map(str, result.blocks))}")
    found += [f"  leaks      {len(result.leaks)}", *(f"  leak: {leak}" for leak in result.leaks)]
    return found + [f"  wrong: {n} {ending}" for ending, n in Counter(result.wrong).items()]
