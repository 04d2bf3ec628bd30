"""The command line of scripts/check clients."""

import os
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Annotated
from unittest.mock import patch

import httpx
import msgspec
import typer
from platformdirs import user_cache_path

from pxd.views.agents import AGENTS
from scripts.packaging.install_llama_cpp import Unavailable
from tests.checks.bench.bench import say
from tests.checks.bench.nodes import Cluster, split_options, started_nodes
from tests.checks.clients.day import Day
from tests.checks.clients.scripted_model import NUM_LAYERS, write_model
from tests.checks.clients.trials import CLIENTS
from tests.checks.clients.try_client import TASK_S, Row, try_client
from tests.simulated_card.card import SimulatedCard
from tests.support.errors import BenchError

KEPT = user_cache_path("pxd") / "clients"
SCRIPTED = ("-m", "tests.checks.clients.scripted_node")
MODEL = "coder"
NODES = 2
CARD_MIB = 96 << 10
CELL_CHARACTERS = 100
EXAMPLES = """
Examples

  scripts/check clients                         all of them

  scripts/check clients --only codex,opencode   two of them

  scripts/check clients --keep                  later runs with --keep need not install them again

Exit code 0: every client did its task; 1: one did not; 2: there was no cluster to ask.
"""

app = typer.Typer(add_completion=False, rich_markup_mode=None)


@app.command(epilog=EXAMPLES)
def main(
    only: Annotated[
        str, typer.Option(metavar="NAME,…", help=f"Only these of {', '.join(CLIENTS)}.")
    ] = "",
    keep: Annotated[
        bool, typer.Option("--keep", help=f"Install them in {KEPT}, and leave them there.")
    ] = False,
) -> None:
    """Install real clients, give each a small task on a cluster of real nodes, and print a table.

    Some are to create a file, by a tool call where they have tools, and some to fill a schema. The
    model's output is scripted, so that agents finish their task; all else is as in any cluster.
    Agents are started by `pxd launch`, against a node that asks for keys. Each also plays a day in
    its default mode, at a context of 64k: it reads files through two summaries, and runs a command.
    Each client has a home of its own, without telemetry or updates. There, agents are set up for
    another provider, which must get no request. Those from npm need Node.js 26."""
    names = [name.strip() for name in only.split(",")] if only else list(CLIENTS)
    if unknown := [name for name in names if name not in CLIENTS]:
        raise typer.BadParameter(f"no client {', '.join(unknown)}; there are {', '.join(CLIENTS)}")
    # Unwind on SIGTERM, so that child processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory(prefix="pxd-clients-") as root:
        try:
            rows = _run(names, Path(root), KEPT if keep else Path(root) / "tools")
        except (BenchError, Unavailable, httpx.HTTPError) as error:
            print(error, file=sys.stderr)
            raise typer.Exit(2) from error
    print("\n".join(_table(rows)))
    raise typer.Exit(0 if all(row.result == "ok" for row in rows) else 1)


def _run(names: Sequence[str], root: Path, tools: Path) -> list[Row]:
    with _scripted_cluster(root) as served:
        keyed, keyless = served.nodes
        url = keyless.url()
        agents = {*AGENTS, "opencode-1"}.intersection(names)
        if agents:
            # With a URL, no port is opened.
            keyed.command("share", "--url", keyed.url())
        rows = []
        for name in names:
            where = (tools, url, keyed.data_dir, MODEL)
            rows.append(try_client(name, CLIENTS[name], root, *where))
            if name in agents:
                day = Day(root / "card")
                rows.append(try_client(name, CLIENTS[name], root / "days", *where, day))
        return rows


@contextmanager
def _scripted_cluster(root: Path) -> Iterator[Cluster]:
    say(f"==> {NODES} nodes")
    card = SimulatedCard(root / "card", CARD_MIB, computes=False, reads_weights=False)
    model = root / "model" / f"{MODEL}.gguf"
    write_model(model, card.directory / "tokenizer.json")
    site = {"PYTHONPATH": str(Path(__file__).with_name("scripted_site"))}
    options = ["--executor", "llama.cpp", *split_options(model, NUM_LAYERS, NODES)]
    with ExitStack() as stack:
        with patch.dict(os.environ, card.environment() | site):
            nodes = started_nodes(stack, root / "nodes", NODES, options, launcher=SCRIPTED)
        # The usual wait is too short for the check of so large a model on a busy host.
        first = nodes[0].program
        first.wait_for(lambda: f"{MODEL} is loaded" in first.tail() or None, "loading", TASK_S)
        served = Cluster(nodes)
        served.wait()
        with card.hurried():
            yield served


def _table(rows: Sequence[Row]) -> Iterator[str]:
    """In Markdown, for `pxd/api/README.md`."""
    yield "| client | version | dialect | task | |"
    yield "| --- | --- | --- | --- | --- |"
    for row in rows:
        cells = [" ".join(cell.split()) for cell in msgspec.structs.astuple(row)]
        yield f"| {' | '.join(cell[:CELL_CHARACTERS] for cell in cells)} |"


if __name__ == "__main__":
    sys.exit(app())
