"""`pxd ticket`, `pxd cluster-key rotate` and `pxd kick`: decide who may enter the cluster."""

from typing import Annotated

import typer

from pxd.cli.find_daemon import NotRunning
from pxd.cli.http_client import Client
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    UsageError,
    duration_option,
    fail,
    say,
    with_examples,
)
from pxd.settings import DataFiles, data_dir_option
from pxd.views.formats import clean, plural, seconds
from pxd.views.operation_types import Confirmations, KeyRotation, KickResult

TICKET_HELP = with_examples(
    "Print the line that lets another machine join. It holds the cluster's key: keep it private.",
    ("pxd ticket", "here"),
    ("pxd start --join TICKET", "then, on the other machine"),
)
ROTATE_HELP = with_examples(
    "Replace the cluster's key on all nodes while they run. Until the grace period ends, offline "
    "nodes can rejoin with the old key and receive the new one; after it, old tickets and nodes "
    "with the old key are refused.",
    ("pxd cluster-key rotate", "offline nodes have 24 hours to return"),
    ("pxd cluster-key rotate --grace 7d", "or a week"),
    ("pxd cluster-key rotate --grace 0", "revoke the old key at once, for example after a leak"),
    ("pxd ticket", "then, for new nodes: a ticket with the new key"),
)
KICK_HELP = with_examples(
    "Ban a node from the cluster: every member disconnects it and refuses it from then on. It "
    "still knows the cluster's key, with which its owner can come back under another identity, so "
    "replace the key as well unless you trust the owner.",
    ("pxd kick ben", "by name, peer id or id prefix"),
    ("pxd kick --rotate ben", "and replace the key, which ben does not get"),
    ("pxd kick --list", "who is banned"),
    ("pxd kick --undo ben", "let it in again"),
)


cluster_key = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


def ticket(node: Node = None, data_dir: DataDir = None) -> None:
    try:
        print(Client(node, data_dir).control("ticket", dict[str, str])["ticket"])
    except NotRunning as error:
        if not DataFiles(error.data_dir).cluster_key.exists():
            raise
        fail(
            "a ticket holds the daemon's addresses, so the daemon has to run: start it with "
            f"`pxd start{data_dir_option(error.data_dir)}`, then ask again"
        )


@cluster_key.callback()
def _key() -> None:
    """Keeps `rotate` a subcommand: Typer would merge a group's only command into the group."""


@cluster_key.command("rotate", help=ROTATE_HELP, short_help="Replace the cluster's key.")
def rotate(
    grace: Annotated[
        str, typer.Option(metavar="TIME", help="How long the old key still works: 30m, 24h, 7d.")
    ] = "24h",
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    body = {"grace": duration_option(grace, "--grace")}
    result = Client(node, data_dir).control("key/rotate", KeyRotation, body)
    say(result, _rotated(result), as_json=as_json)


def _rotated(rotation: KeyRotation) -> str:
    """Say what a rotation changes."""
    if rotation.grace:
        old = f"The old key still works for {seconds(rotation.grace)}."
        tickets = "So do the tickets printed before"
        remedy = "They get the new key when they come back before the old one expires."
    else:
        old = "The old key no longer works."
        tickets = "Tickets printed before are invalid"
        remedy = "Start them with `pxd start --join TICKET` and a fresh ticket if they stay out."
    lines = [
        f"The cluster has a new key (number {rotation.generation + 1}). {old}",
        f"{tickets}; `pxd ticket` prints a new one.",
    ]
    if rotation.superseded:
        lines.append(
            "The key before that one no longer works either: nodes that have been off since then "
            "need a new ticket."
        )
    return "\n".join([*lines, confirmed_by(rotation.confirmations, remedy)])


def confirmed_by(
    result: Confirmations,
    remedy: str = "They get the update when they reconnect.",
) -> str:
    """Say which members confirmed a change. `remedy` says how the others will get it."""
    if not (result.confirmed or result.unconfirmed):
        return "There is no other node to notify."
    text = f"{plural(len(result.confirmed), 'other node')} confirmed it."
    if result.unconfirmed:
        names = ", ".join(f"{clean(node.name)} ({clean(node.id)})" for node in result.unconfirmed)
        text += f"\nNot confirmed yet by {names}. {remedy}"
    return text


def kick(
    who: Annotated[
        str | None, typer.Argument(metavar="NODE", help="A name, a peer id or an id prefix.")
    ] = None,
    undo: Annotated[bool, typer.Option("--undo", help="Let the node in again.")] = False,
    show: Annotated[bool, typer.Option("--list", help="Show who is banned.")] = False,
    rotate: Annotated[
        bool,
        typer.Option("--rotate", help="Also replace the cluster's key, at once and everywhere."),
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if show == (who is not None):
        raise UsageError("name one node to kick, or ask for the --list")
    if undo + show + rotate > 1:
        raise UsageError("--undo, --list and --rotate exclude each other")
    client = Client(node, data_dir)
    if show:
        bans = client.control("bans", dict[str, list[dict[str, str]]])
        say(bans, _listed(bans["bans"]), as_json=as_json)
        return
    if undo:
        result = client.control("pardon", KickResult, {"node": who})
    else:
        result = client.control("kick", KickResult, {"node": who, "rotate": rotate})
    say(result, _kicked(result), as_json=as_json)


def _listed(bans: list[dict[str, str]]) -> str:
    lines = [
        f"{clean(ban['id'])}  {clean(ban['name']) or '-'}  banned by {clean(ban['by'])}"
        for ban in bans
    ]
    return "\n".join(lines) or "Nobody is banned."


def _kicked(result: KickResult) -> str:
    name = f"{clean(result.node.name) or 'The node'} ({clean(result.node.id)})"
    if result.banned:
        lines = [f"{name} is banned from the cluster."]
    else:
        lines = [f"{name} may join again; it retries within two minutes."]
    lines.append(confirmed_by(result.confirmations))
    if result.rotation:
        lines.append(_rotated(result.rotation))
    elif result.banned:
        lines.append(
            "It still knows the cluster's key: run `pxd cluster-key rotate --grace 0` next."
        )
    return "\n".join(lines)
