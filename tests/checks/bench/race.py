"""The harness of `scripts/bench gpu`: servers take turns at scenarios, for one table."""

import subprocess
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from statistics import median

import httpx
import typer
from rich.console import Console
from rich.table import Table

from scripts.lib.split_report import number
from tests.checks.bench.bench import say
from tests.checks.households.computer import Failure
from tests.support.errors import BenchError

Rows = Iterator[tuple[str, str | float]]
"""Titles with their values. Servers are compared by the floats: less is better, unless the title
ends with `RATE`."""
RATE = "tokens/s"

Column = dict[tuple[str, str], list[str | float]]
"""A server's value in each round, by scenario and title."""
_FAILURES = ("", "it has failed in")


def check_scenarios(scenarios: Sequence[str], known: Mapping[str, Callable[..., Rows]]) -> None:
    if unknown := {text.partition(":")[0] for text in scenarios} - known.keys():
        raise typer.BadParameter(f"no such scenario: {', '.join(sorted(unknown))}")


def race[ServerT](
    names: Sequence[str],
    serve: Callable[[str, Sequence[str]], AbstractContextManager[ServerT]],
    groups: Sequence[Sequence[str]],
    scenarios: Mapping[str, Callable[..., Rows]],
    rounds: int = 1,
) -> dict[str, Column]:
    """Start each server anew for each group of scenarios, which are written as NAME[:ARGUMENT...].

    Only one server runs at a time. After a failure, the rest of its group is left out.
    """
    columns: dict[str, Column] = {name: defaultdict(list) for name in names}
    for _ in range(rounds):
        for group in groups:
            for name in names:
                say(f"==> {name}")
                try:
                    with serve(name, group) as server:
                        for scenario in group:
                            _run(server, scenario, scenarios, columns[name])
                except (Failure, BenchError, httpx.HTTPError, subprocess.SubprocessError) as error:
                    say(f"  {name} fails: {error}")
                    columns[name][_FAILURES].append(" ".join(group))
    return columns


def has_failures(columns: Mapping[str, Column]) -> bool:
    return any(_FAILURES in column for column in columns.values())


def _run(
    server: object, scenario: str, scenarios: Mapping[str, Callable[..., Rows]], column: Column
) -> None:
    name, *words = scenario.split(":")
    arguments = [int(word) if word.isdigit() else word for word in words]
    for title, value in scenarios[name](server, *arguments):
        say(f"  {title}: {_format([value])}")
        column[scenario, title].append(value)


def _numbers(values: Sequence[str | float]) -> list[float]:
    return [value for value in values if isinstance(value, float)]


def _format(values: Sequence[str | float]) -> str:
    """Return the median of the rounds, with their range. Texts are listed."""
    numbers = _numbers(values)
    if not numbers:
        return ", ".join(map(str, dict.fromkeys(values))) or "-"
    spread = f" ({number(min(numbers))}–{number(max(numbers))})" if len(numbers) > 1 else ""
    return number(median(numbers)) + spread


def print_table(columns: Mapping[str, Column], pairs: Sequence[tuple[str, str]]) -> None:
    """For each of `pairs` that ran, a column says how many times as fast the first server was."""
    pairs = [pair for pair in pairs if columns.keys() >= set(pair)]
    ratios = (f"{own} over {peer}" for own, peer in pairs)
    table = Table("", *columns, *ratios, box=None, pad_edge=False)
    for row in dict.fromkeys(row for column in columns.values() for row in column):
        cells = [_format(column.get(row, ())) for column in columns.values()]
        for pair in pairs:
            own, peer = (_numbers(columns[name].get(row, ())) for name in pair)
            if row[1].endswith(RATE):
                own, peer = peer, own
            cells.append(f"{median(peer) / median(own):.2f}" if own and peer else "")
        table.add_row(row[1], *cells)
    Console(width=max(110, 50 + 24 * len(columns) + 12 * len(pairs))).print(table)
