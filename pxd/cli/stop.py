"""`pxd stop`: stop a daemon on this machine gracefully."""

import time
from contextlib import suppress
from typing import Annotated

import typer

from pxd.cli import progress
from pxd.cli.find_daemon import find_controlled, is_running
from pxd.cli.http_client import Client
from pxd.cli.models import commands as models
from pxd.cli.options import CommandError, DataDir, Node, fail, with_examples
from pxd.views.formats import clean
from pxd.views.status_types import ClusterStatus, Leaving

HELP = with_examples(
    "Stop the node on this machine. It waits until others have taken over and running requests "
    "have finished, but no longer than `pxd start --leave-timeout`.",
    ("pxd stop", "the default instance"),
    ("pxd stop --now", "without waiting"),
    ("pxd stop --data-dir DIR", "another one"),
    ("pxd stop qwen3:8b", "only that model: `pxd models stop`"),
)

GOODBYE_S = 15.0
"""Time to leave when nothing is left to wait for, on a busy machine."""
POLL_S = 0.2


def stop(
    model: Annotated[
        str | None,
        typer.Argument(metavar="[MODEL]", help="Unload this model instead; the node goes on."),
    ] = None,
    now: Annotated[bool, typer.Option("--now", help="Do not wait for others.")] = False,
    node: Node = None,
    data_dir: DataDir = None,
) -> None:
    if model is not None:
        models.stop(model, no_wait=now, node=node, data_dir=data_dir)
        return
    found, client = find_controlled(node, data_dir), Client(node, data_dir)
    seconds = client.control("stop", Leaving, {"now": now}).within + GOODBYE_S
    deadline = time.monotonic() + seconds
    with progress.shown() as show:
        while found.pid is not None and is_running(found.pid):
            if time.monotonic() > deadline:
                fail(f"the daemon is still leaving after {seconds:g} s; `pxd logs` says why")
            with suppress(CommandError):  # Once it has left, it no longer answers.
                if text := waiting_for(client.status()):
                    show(text)
            time.sleep(POLL_S)
    print(f"The node at {found.url} is stopped; `pxd start` brings it back.")


def waiting_for(status: ClusterStatus) -> str:
    """What a node that is leaving waits for; empty if nothing."""
    if not status.waits_for:
        return ""
    waiting = f"waiting for {clean(status.waits_for)}"
    return "; ".join(filter(None, (waiting, progress.loading(status))))
