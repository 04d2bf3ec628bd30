"""Tensor parallelism with real models: one stream on two nodes with a core each, against one node.

`--tp 2` forms the group whether or not it pays. Two cores of one machine share its memory bus, so
the group can gain no more than two separate nodes that answer at once.
"""

import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Annotated, Any

import typer

from pxd.cluster.plans import SPARE_PREFIX
from tests.checks.bench import report
from tests.checks.bench.bench import say
from tests.checks.bench.delay import Switch, switch
from tests.checks.bench.errors import BenchError, CannotRun
from tests.checks.bench.nodes import Cluster, started_nodes
from tests.checks.bench.speculation import TEXTS, WARM_UP

OPTIONS = ("--executor", "mlx", "--devices", "cpu")
POLL_S = 2.0
"""Rarely, as the nodes compute on the same cores."""
LIMIT_S = 600.0
"""How long to wait for a cluster to serve."""

Stages = list[dict[str, Any]]


def groups(
    models: Annotated[list[Path], typer.Argument(exists=True, file_okay=False, metavar="DIR...")],
    links: Annotated[
        str, typer.Option(metavar="MS,…", help="Added delays of one way; '' for none.")
    ] = "0.1,0.5,2",
    tokens: Annotated[int, typer.Option(min=4, max=200, help="Of each answer.")] = 32,
    rounds: Annotated[int, typer.Option(min=1, help="Of each comparison.")] = 4,
) -> None:
    """Measure a group of two nodes with a core each against one such node, for each model.

    It prints the speed of one stream after its first token.
    """
    try:
        delays = [float(each) for each in links.split(",") if each]
    except ValueError as error:
        raise typer.BadParameter("--links takes milliseconds, such as 0.1,0.5,2") from error
    print(f"{report.machine()}; medians, and the extremes of the ratios", flush=True)
    texts = list(islice(cycle(TEXTS.values()), rounds))
    for model in models:
        print(f"\n{model.name}", flush=True)
        with tempfile.TemporaryDirectory(prefix="pxd-bench-") as name:
            try:
                with switch(Path(name)) as delayed:
                    run = _Run(Path(name), model.resolve(), delayed, tokens, texts)
                    run.compare(delays)
            except (BenchError, CannotRun) as error:
                raise SystemExit(str(error)) from error


class _Run:
    def __init__(
        self, root: Path, model: Path, links: Switch, tokens: int, texts: Sequence[str]
    ) -> None:
        self._root, self._model, self._links = root, model, links
        self._tokens, self._texts = tokens, texts

    def compare(self, delays: Sequence[float]) -> None:
        say("    loading")
        with self._cluster("one", 1, _are_ready) as one:
            self._on_loopback(one)
            if delays:
                self._with_delays(one, delays)

    def _on_loopback(self, one: Cluster) -> None:
        """Not through the switch, whose thread takes its time from the ranks' cores."""
        with self._cluster("group", 2, _are_grouped, "--tp", "2") as group:
            with self._cluster("other", 1, _are_ready, first_core=1) as other:
                alone, grouped, apart = self._in_turns(
                    partial(self._rate, one),
                    partial(self._rate, group),
                    partial(self._total_rate, (one, other)),
                )
            _print(
                _row("group vs one node", grouped, alone),
                _row("its limit: two nodes apart vs one", apart, alone),
            )
            _check_grouped(group)

    def _with_delays(self, one: Cluster, delays: Sequence[float]) -> None:
        say("    loading, with delays")
        self._links.delay_s = 0.0
        with self._cluster("delayed", 2, _are_grouped, "--tp", "2", links=self._links) as group:
            alone, *grouped = self._in_turns(
                partial(self._rate, one),
                *(partial(self._rate, group, delay_ms=delay) for delay in delays),
            )
            _check_grouped(group)
        for delay, rates in zip(delays, grouped, strict=True):
            _print(_row(f"group with {delay:g} ms vs one node", rates, alone))

    def _in_turns(self, *measures: Callable[[str], float]) -> list[list[float]]:
        """The tokens/s of each for every text, after a round to warm up."""
        say("    measuring")
        rounds = [[measure(text) for measure in measures] for text in (WARM_UP, *self._texts)]
        return [list(rates) for rates in zip(*rounds[1:], strict=True)]

    def _rate(self, served: Cluster, text: str, delay_ms: float = 0) -> float:
        self._links.delay_s = delay_ms / 1e3
        return 1 / served.generate((text,), self._tokens).token_s

    def _total_rate(self, clusters: Sequence[Cluster], text: str) -> float:
        with ThreadPoolExecutor(len(clusters)) as threads:
            return sum(threads.map(partial(self._rate, text=text), clusters))

    @contextmanager
    def _cluster(
        self, name: str, count: int, is_up: Callable[[Stages], bool], *options: str,
        links: Switch | None = None, first_core: int = 0,
    ) -> Iterator[Cluster]:  # fmt: skip
        with ExitStack() as stack:
            root, given = self._root / name, ["--model", str(self._model), *OPTIONS, *options]
            served = Cluster(
                started_nodes(
                    stack, root, count, given, links=links, cores=2, first_core=first_core
                )
            )
            _wait(served, is_up)
            yield served


def _stages(served: Cluster) -> Stages:
    """The reports of all stages and ranks but spares."""
    return [
        stage
        for node in served.nodes[0].status()["nodes"]
        for stage in node["stages"]
        if not stage["pipeline"].startswith(SPARE_PREFIX)
    ]


def _are_ready(stages: Stages) -> bool:
    return {(stage["state"], stage["untested"]) for stage in stages} == {("ready", False)}


def _are_grouped(stages: Stages) -> bool:
    return _are_ready(stages) and all(stage["shard"] for stage in stages)


def _check_grouped(served: Cluster) -> None:
    if not _are_grouped(_stages(served)):
        raise BenchError("the group ended while it was measured")


def _wait(served: Cluster, holds: Callable[[Stages], bool]) -> None:
    """Wait until the stages satisfy `holds`."""
    began = time.monotonic()
    while not holds(_stages(served)):
        if time.monotonic() > began + LIMIT_S:
            raise BenchError(f"the cluster does not settle:\n{served.nodes[0].command('status')}")
        time.sleep(POLL_S)
    served.ask_head()


def _row(what: str, ours: list[float], theirs: list[float]) -> report.Row:
    return report.compare("groups", what, what, "tokens/s", ours, theirs, more_is_better=True)


def _print(*rows: report.Row) -> None:
    print("\n".join(report.lines(rows)), flush=True)
