"""The command line of scripts/check clients."""

import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated

import httpx
import msgspec
import typer
from platformdirs import user_cache_path

from pxd.models import DEMO_DIRECTORY
from pxd.models.describe import describe_files
from pxd.views.agents import AGENTS
from tests.checks.bench.bench import say
from tests.checks.bench.errors import BenchError
from tests.checks.bench.nodes import cluster
from tests.checks.clients.trials import CLIENTS
from tests.checks.clients.try_client import Row, try_client

KEPT = user_cache_path("pxd") / "clients"
SCRIPTED = ("-m", "tests.checks.clients.scripted_node")
NODES = 3
CONTEXT = 1 << 18
"""The bundled model's tokenizer makes several times as many tokens of a text as others."""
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
    Agents are started by `pxd launch`, against a node that asks for keys.
    Each client has a home of its own, and neither telemetry nor updates. Some need npm."""
    names = [name.strip() for name in only.split(",")] if only else list(CLIENTS)
    if unknown := [name for name in names if name not in CLIENTS]:
        raise typer.BadParameter(f"no client {', '.join(unknown)}; there are {', '.join(CLIENTS)}")
    # Unwind on SIGTERM, so that child processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory(prefix="pxd-clients-") as root:
        try:
            rows = _run(names, Path(root), KEPT if keep else Path(root) / "tools")
        except (BenchError, httpx.HTTPError) as error:
            print(error, file=sys.stderr)
            raise typer.Exit(2) from error
    print("\n".join(_table(rows)))
    raise typer.Exit(0 if all(row.result == "ok" for row in rows) else 1)


def _run(names: Sequence[str], root: Path, tools: Path) -> list[Row]:
    model = _with_long_context(root / "scripted")
    say(f"==> {NODES} nodes")
    layers = describe_files(model).layers
    with cluster(root / "nodes", model, layers, NODES, launcher=SCRIPTED) as served:
        # The last one does not hold the first layers.
        url = served.nodes[-1].url()
        name = httpx.get(f"{url}/v1/models").json()["data"][0]["id"]
        keyed = served.nodes[-2]
        if AGENTS.keys() & names:
            # With a URL, no port is opened.
            keyed.command("share", "--url", keyed.url())
        return [
            try_client(each, CLIENTS[each], root, tools, url, keyed.data_dir, name)
            for each in names
        ]


def _with_long_context(model: Path) -> Path:
    """Copy the bundled model, whose context is too short for their prompts."""
    shutil.copytree(DEMO_DIRECTORY, model)
    settings = json.loads((model / "config.json").read_text())
    settings["max_position_embeddings"] = CONTEXT
    (model / "config.json").write_text(json.dumps(settings))
    return model


def _table(rows: Sequence[Row]) -> Iterator[str]:
    """In Markdown, for `pxd/api/README.md`."""
    yield "| client | version | dialect | task | |"
    yield "| --- | --- | --- | --- | --- |"
    for row in rows:
        cells = [" ".join(cell.split()) for cell in msgspec.structs.astuple(row)]
        yield f"| {' | '.join(cell[:CELL_CHARACTERS] for cell in cells)} |"


if __name__ == "__main__":
    sys.exit(app())
