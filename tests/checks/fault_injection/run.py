"""One run of `chaos`: start a cluster and clients, inject faults, and check for leaks."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio

from tests.checks.bench import models
from tests.checks.bench.bench import say
from tests.checks.fault_injection.clients import Clients, expected_completions
from tests.checks.fault_injection.cluster import NAMES, Cluster
from tests.checks.fault_injection.faults import FaultInjector
from tests.checks.fault_injection.leaks import quiet, resource_usage
from tests.checks.fault_injection.questions import questions
from tests.checks.fault_injection.report import Report, percentiles
from tests.checks.fault_injection.schedule import (
    CAPACITIES,
    EIGHTHS,
    Fault,
    Kind,
    schedule,
)
from tests.checks.fault_injection.served_model import ServedModel
from tests.checks.fault_injection.testbed import Testbed
from tests.support.errors import BenchError

SETTLE_S = 90.0
PROGRESS_INTERVAL_S = 20.0


class ChaosOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of one run."""

    seed: int
    minutes: float
    nodes: int
    clients: int

    @property
    def names(self) -> Sequence[str]:
        return NAMES[: self.nodes]

    def faults(self, kinds: Sequence[Kind]) -> tuple[Fault, ...]:
        return schedule(self.seed, 60 * self.minutes, CAPACITIES[self.nodes], EIGHTHS, kinds)


async def run(options: ChaosOptions, served: ServedModel, testbed: Testbed, root: Path) -> Report:
    """Raises `BenchError` if there is no cluster to begin with."""
    other_model = models.model("tiny", root)
    cluster = Cluster(root, testbed.envs, CAPACITIES[options.nodes], served=served)
    try:
        return await _run(options, testbed, cluster, other_model)
    finally:
        cluster.stop()


async def _run(
    options: ChaosOptions, testbed: Testbed, cluster: Cluster, other_model: Path
) -> Report:
    say(f"==> {options.nodes} nodes; logs are in {cluster.root}")
    await cluster.start()
    if problem := await cluster.settle(SETTLE_S):
        raise BenchError(f"the cluster does not form: {problem}")
    expected = await expected_completions(
        cluster.nodes[0], questions(cluster.served.short_name), options.clients
    )
    before = {node.name: resource_usage(node) for node in cluster.nodes}
    faults = options.faults(testbed.kinds)
    for kind, why in testbed.missing.items():
        say(f"    skipped: {kind}: {why}")
    say(f"==> {options.clients} clients, {len(faults)} faults in {options.minutes:g} minutes")
    began = trio.current_time()
    clients = Clients(cluster, expected, options.seed, began)
    injector = FaultInjector(cluster, testbed, other_model, began)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.watch)
        nursery.start_soon(_print_progress, clients, began)
        async with trio.open_nursery() as asking:
            for number in range(options.clients):
                asking.start_soon(clients.run, number)
            await injector.run(faults)
            await trio.sleep_until(began + 60 * options.minutes)
            clients.over.set()
            say("==> no more faults, no more requests")
        problem = await cluster.settle(SETTLE_S)
        left = await quiet(cluster, before)
        nursery.cancel_scope.cancel()
    return _report(options, testbed, cluster, clients, injector, problem, left)


async def _print_progress(clients: Clients, began: float) -> None:
    while True:
        await trio.sleep(PROGRESS_INTERVAL_S)
        tally = clients.tally
        counts = ", ".join(f"{count} {outcome}" for outcome, count in tally.outcomes.items())
        say(f"{trio.current_time() - began:7.1f} s  {tally.sent} requests: {counts}")


def _report(
    options: ChaosOptions,
    testbed: Testbed,
    cluster: Cluster,
    clients: Clients,
    injector: FaultInjector,
    problem: str,
    left: list[str],
) -> Report:
    tally = clients.tally
    return Report(
        seed=options.seed,
        minutes=options.minutes,
        nodes=options.nodes,
        clients=options.clients,
        missing=testbed.missing,
        faults=injector.done,
        sent=tally.sent,
        finished=tally.outcomes["finished"],
        resumed=tally.resumed,
        recoveries=cluster.recoveries(),
        elsewhere=tally.elsewhere,
        errors=dict(tally.errors),
        cuts=dict(tally.cuts),
        failed=tally.of("error"),
        wrong=tally.of("wrong"),
        lost=tally.of("lost"),
        pauses=percentiles(tally.pauses),
        firsts=percentiles(tally.firsts),
        longest=tally.longest,
        longest_frozen=round(tally.longest_frozen, 3),
        leaks=left,
        problem=problem,
        crashed=cluster.crashed,
        failures=injector.failures,
    )
