"""Compares pxd with llama-server on simulated cards that charge each operation its price."""

import shlex
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import httpx
import typer
from rich.console import Console
from rich.table import Table

from scripts.packaging.install_llama_cpp import Unavailable
from tests.checks import netns
from tests.checks.bench.bench import say
from tests.checks.bench.card_scenarios import Rows, agents, guest, prompt
from tests.checks.bench.card_servers import (
    MODEL,
    Home,
    Server,
    serve_with_llama_server,
    serve_with_pxd,
)
from tests.checks.bench.errors import BenchError
from tests.checks.bench.llama import find_program
from tests.checks.households.computer import Failure, parse_household
from tests.checks.households.stand_in import write_stand_in

SCENARIOS: dict[str, Callable[..., Rows]] = {
    "prompt": prompt,
    "guest": guest,
    "agents": agents,
    "none": lambda _: iter(()),
}
LLAMA_OPTIONS = {"untuned": "-c 75840", "tuned": "-c 147456 -ub 2048 -np 4 -kvu"}
HOST_LAYERS_AT_16_GIB = {"untuned": 24, "tuned": 30}
"""How many layers of Qwen3.6-35B keep their experts in RAM with those options."""


def card(
    scenarios: Annotated[
        list[str] | None,
        typer.Argument(
            help="prompt[:TOKENS], guest[:TOKENS], agents[:COUNT[:TOKENS[:KEYS]]], or none."
        ),
    ] = None,
    machines: Annotated[str, typer.Option(help="As for scripts/households.")] = "rtx-5070-ti:64",
    model: Annotated[str, typer.Option(help="A model of the catalog.")] = "qwen3.6:35b",
    kv_bits: Annotated[int, typer.Option(help="16 or 8.")] = 16,
    servers: Annotated[str, typer.Option(help="The columns.")] = "pxd,untuned,tuned",
    llama: Annotated[str, typer.Option(help="Further options of llama-server.")] = "",
    programs: Annotated[
        Path | None, typer.Option(metavar="DIR", help="llama.cpp's programs, if not on the PATH.")
    ] = None,
) -> None:
    """Agents and a guest on a priced card, beside llama-server, untuned and tuned. Needs root.

    llama-server must be linked dynamically, and be built from the source of pxd's llama.cpp.
    """
    scenarios = scenarios or ["prompt", "guest", "agents"]
    names = servers.split(",")
    unknown = {text.partition(":")[0] for text in scenarios} - SCENARIOS.keys()
    unknown |= set(names) - {"pxd", *LLAMA_OPTIONS}
    if unknown:
        raise typer.BadParameter(f"unknown scenario or server: {', '.join(sorted(unknown))}")
    if "," in machines and names != ["pxd"]:
        raise typer.BadParameter("several machines need --servers pxd")
    program = "" if names == ["pxd"] else find_program(programs, ["llama-server"])
    if reason := netns.why_not():
        sys.exit(reason)
    columns: dict[str, dict[tuple[str, str], str]] = {name: {} for name in names}
    # /tmp may be in RAM, and pxd offloads gigabytes of KV.
    with TemporaryDirectory(prefix="pxd-bench-", dir="/var/tmp") as root:
        try:
            file = write_stand_in(model, Path(root, "model", f"{MODEL}.gguf"))
            home = Home(parse_household(machines), model, file, kv_bits)
            # Each scenario gets a new server, as leftovers in its caches would change the result.
            for name, scenario in product(names, scenarios):
                with _serve(name, home, program, llama) as server:
                    columns[name] |= _run_scenario(server, scenario)
        except (Unavailable, ValueError, Failure, BenchError) as error:
            sys.exit(str(error))
    print(f"{model} on a simulated {machines}, not a GPU; in seconds that the card has charged")
    _print_table(columns)


def _serve(name: str, home: Home, program: str, options: str) -> AbstractContextManager[Server]:
    if name == "pxd":
        say("==> pxd")
        return serve_with_pxd(home)
    options = f"{LLAMA_OPTIONS[name]} {options}"
    expert_bytes = max(home.cost.expert_bytes)
    if expert_bytes and "--n-cpu-moe" not in options:
        missing_bytes = (16 - home.machines[0].gpus[0].memory_gib) * 2**30
        host_layers = HOST_LAYERS_AT_16_GIB[name] + round(missing_bytes / expert_bytes)
        options += f" --n-cpu-moe {max(0, host_layers)}"
    say(f"==> {name}: llama-server {options}")
    return serve_with_llama_server(home, [program, *shlex.split(options)])


def _run_scenario(server: Server, scenario: str) -> dict[tuple[str, str], str]:
    """Return the values by scenario and row. Rows after a server's error are missing."""
    values = {}
    name, *numbers = scenario.split(":")
    try:
        for title, value in SCENARIOS[name](server, *map(int, numbers)):
            say(f"  {title}: {value}")
            values[scenario, title] = value
    except (Failure, httpx.HTTPError) as error:
        say(f"  {scenario} fails: {error}")
    return values


def _print_table(columns: dict[str, dict[tuple[str, str], str]]) -> None:
    table = Table("", *columns, box=None, pad_edge=False)
    for scenario, title in dict.fromkeys(row for column in columns.values() for row in column):
        table.add_row(
            title, *(column.get((scenario, title), "fails") for column in columns.values())
        )
    Console(width=100).print(table)
