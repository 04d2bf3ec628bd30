"""`pxd status`: show the cluster at a glance."""

import sys
import time
from collections.abc import Iterator
from typing import Annotated

import typer
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.styled import Styled
from rich.text import Text

from pxd.api_types.status import ClusterStatus
from pxd.cli import output
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, DataDir, Json, Node, build_help, print_json
from pxd.text import encode_json_line
from pxd.views.status import Overview
from pxd.views.tables import GREY, RED

HELP = build_help(
    "Show the cluster's machines and models, and which machine runs which layers.",
    ("pxd status", ""),
    ("pxd status --watch", "refresh until Ctrl-C"),
    ("pxd status --node http://ben:8470", "ask another machine"),
)

WATCH_EVERY_S = 1.0


def status(
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Update every second until Ctrl-C.")
    ] = False,
) -> None:
    client = Client(node, data_dir)
    try:
        if watch and sys.stdout.isatty() and not as_json:
            _watch_screen(client)
        elif watch:
            _watch_lines(client, as_json=as_json)
        elif as_json:
            print_json(client.status())
        else:
            output.show(Overview(client.status()))
    except KeyboardInterrupt:
        return


def _poll_status(client: Client) -> Iterator[ClusterStatus | CommandError]:
    """Yield the status, or why there is none. Raises `CommandError` if the first request fails."""
    yield client.status()
    while True:
        time.sleep(WATCH_EVERY_S)
        try:
            yield client.status()
        except CommandError as error:
            yield error


def _watch_lines(client: Client, *, as_json: bool) -> None:
    for result in _poll_status(client):
        if isinstance(result, CommandError):
            print(f"pxd: {result}; trying again", file=sys.stderr)
        elif as_json:
            print(encode_json_line(result).decode(), end="")
        else:
            output.show(Overview(result), "")
        sys.stdout.flush()


def _watch_screen(client: Client) -> None:
    overview: RenderableType = Text()
    unreachable_since = None
    with Live(console=Console(highlight=False), auto_refresh=False) as live:
        for result in _poll_status(client):
            if not isinstance(result, CommandError):
                overview = Overview(result)
                unreachable_since = None
                live.update(Group(overview, Text("\nPress Ctrl-C to quit", GREY)), refresh=True)
                continue
            if unreachable_since is None:
                unreachable_since = time.monotonic()
            seconds = time.monotonic() - unreachable_since
            warning = Text(f"\n✗ {result}\n  retrying; unreachable for {seconds:.0f} s", RED)
            live.update(Group(Styled(overview, "dim"), warning), refresh=True)
