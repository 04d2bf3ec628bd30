"""`pxd stop`: stop the node on this machine gracefully, or unload a model."""

import time
from contextlib import suppress
from typing import Annotated

import typer

from pxd.cli import progress
from pxd.cli.commands.models.pin import unload
from pxd.cli.find_daemon import find_controlled, is_running
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, DataDir, Json, Node, fail, say, with_examples
from pxd.views.formats import clean
from pxd.views.status_types import ClusterStatus, Leaving

HELP = with_examples(
    "Stop the node on this machine. It first waits for other nodes to take over and for running "
    "requests to finish, by default for up to 20 seconds.\n\n"
    "With MODEL, unload and unpin that model instead, and cancel its requests. It stays on disk, "
    "and the next request loads it again.",
    ("pxd stop", "stop the node"),
    ("pxd stop qwen3:8b", "unload a model"),
)

GOODBYE_S = 15.0
"""How long a busy machine may take to exit after it has nothing left to wait for."""
POLL_S = 0.2


def stop(
    model: Annotated[
        str | None,
        typer.Argument(metavar="MODEL", help="A name from `pxd ps`."),
    ] = None,
    now: Annotated[bool, typer.Option("--now", help="Do not wait.")] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if model is not None:
        unload(Client(node, data_dir), model, wait=not now, as_json=as_json)
        return
    daemon = find_controlled(node, data_dir)
    client = Client(node, data_dir)
    timeout_s = client.control("stop", Leaving, {"now": now}).within + GOODBYE_S
    deadline = time.monotonic() + timeout_s
    with progress.shown() as show:
        while daemon.pid is not None and is_running(daemon.pid):
            if time.monotonic() > deadline:
                fail(f"the node is still shutting down after {timeout_s:g} s; see `pxd logs`")
            with suppress(CommandError):  # Once it has left, it no longer answers.
                if text := waiting_for(client.status()):
                    show(text)
            time.sleep(POLL_S)
    text = f"The node at {daemon.url} is stopped. `pxd start` starts it again."
    say({"stopped": daemon.url}, text, as_json=as_json)


def waiting_for(status: ClusterStatus) -> str:
    """Say what a leaving node is waiting for; empty if nothing."""
    if not status.waits_for:
        return ""
    waiting = f"waiting for {clean(status.waits_for)}"
    return "; ".join(filter(None, (waiting, progress.loading(status))))
