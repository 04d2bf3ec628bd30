"""`pxd stop`: stop the node on this machine gracefully, or unload a model."""

import time
from contextlib import suppress
from typing import Annotated

import typer

from pxd.api_types.status import ClusterStatus, StopResult
from pxd.cli import progress
from pxd.cli.commands.models.pin import unload
from pxd.cli.commands.node.shutdown_watch import ShutdownWatch
from pxd.cli.find_daemon import find_daemon_with_token, is_process_running
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, DataDir, Json, Node, build_help, fail, print_result, warn
from pxd.views.formats import sanitize

HELP = build_help(
    "Stop pxd on this machine. It first waits for other machines to take over and for running "
    "requests to finish, and shows what it waits for. Then it saves cached conversations. It waits "
    "up to 20 seconds, or 2 if no other machine stays. To wait longer, run `pxd config "
    "leave-timeout 5m`, which counts from the next start on. At the end it prints the command "
    "that starts pxd again with the same options.\n\n"
    "With MODEL, unload and unpin that model instead, and cancel its requests. It stays on disk, "
    "and the next request loads it again.",
    ("pxd stop", "stop pxd"),
    ("pxd stop qwen3:8b", "unload a model"),
)

EXIT_GRACE_S = 15.0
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
    daemon = find_daemon_with_token(node, data_dir)
    client = Client(node, data_dir)
    losses = []
    with suppress(CommandError):  # A node whose status fails must still stop.
        losses = describe_models_going_down(client.status())
    command = stop_and_wait(node, data_dir, now=now)
    text = f"pxd at {daemon.url} is stopped. `{sanitize(command)}` starts it again."
    result = {"stopped": daemon.url, "start_command": command}
    print_result(result, "\n".join([text, *losses]), as_json=as_json)


def stop_and_wait(
    node: Node, data_dir: DataDir, *, now: bool = False, for_good: bool = False
) -> str:
    """Stop pxd, and return the command that starts it as it was. Raises `CommandError`.

    With `for_good`, the other machines forget this one.
    """
    daemon = find_daemon_with_token(node, data_dir)
    client = Client(node, data_dir)
    body = {"now": now, "for_good": for_good}
    result = client.control("stop", StopResult, body)
    timeout_s = result.within + EXIT_GRACE_S
    deadline = time.monotonic() + timeout_s
    watch = ShutdownWatch()
    with progress.open_spinner() as show_progress:
        while daemon.pid is not None and is_process_running(daemon.pid):
            if time.monotonic() > deadline:
                fail(f"pxd is still shutting down after {timeout_s:g} s; see `pxd logs`")
            with suppress(CommandError):  # Once it has left, it no longer answers.
                status = client.status()
                if text := watch.describe(status, status.self_id):
                    show_progress(text)
            time.sleep(POLL_S)
    if warning := watch.explain_timeout():
        warn(warning)
    return result.start_command


def describe_models_going_down(status: ClusterStatus) -> list[str]:
    """Name the models that the other machines cannot take over from this one."""
    if not progress.list_peer_names(status):
        return []
    consequences = {
        "memory": "the others cannot hold it. It is down, or degraded, until this one is back",
        "context": "the others can hold it only with a shorter context",
        "files": "the others lack some of its files. It is down until they can get them",
    }
    return [
        f"{sanitize(model.name)} needs this machine: {consequences[essential.lacking]}."
        for model in status.models
        for essential in model.cannot_lose
        if essential.node == status.self_id
    ]
