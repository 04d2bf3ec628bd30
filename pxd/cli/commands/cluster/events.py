"""`pxd events`: show what has happened in the cluster, as a node has recorded it."""

import sys
from typing import Annotated

import msgspec
import typer

from pxd.api_types.events import Event
from pxd.cli import output
from pxd.cli.find_daemon import NotRunning, local_data_dir
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, Json, Node, build_help, print_json
from pxd.settings import DataFiles
from pxd.views.events import build_event_lines, build_event_table
from pxd.views.formats import sanitize

HELP = build_help(
    "Show recent events, oldest first: machines joining and leaving, models loading or failing, "
    "interrupted requests, and who changed keys, pins and settings. Each machine keeps its own "
    "history across restarts.",
    ("pxd events", "this machine's full history"),
    ("pxd events -n 10", "the last ten"),
    ("pxd events --node ben:8470", "another machine's history"),
)


def events(
    last: Annotated[
        int | None,
        typer.Option("--last", "-n", metavar="N", min=1, help="Show only the last N events."),
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    client = Client(node, data_dir)
    try:
        recorded = client.get("/cluster/events", dict[str, list[Event]]).get("events", [])
        nodes = client.status().nodes
    except NotRunning as error:
        # The node is stopped, so read the history that it has saved.
        from pxd.admin.status.event_log import read_history

        history, _ = read_history(DataFiles(local_data_dir(data_dir)).events)
        if not history.events:
            raise
        recorded = list(history.events)
        nodes = []
        print(f"pxd: {sanitize(str(error))}", file=sys.stderr)
    recorded = recorded[-last:] if last else recorded
    lines = build_event_lines(recorded, nodes)
    if as_json:
        pairs = zip(msgspec.to_builtins(recorded), lines, strict=True)
        print_json({"events": [event | {"text": line.words} for event, line in pairs]})
    else:
        output.show(build_event_table(lines))
