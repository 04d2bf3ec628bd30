"""`pxd ticket`, `pxd cluster-key rotate` and `pxd kick`: decide who may enter the cluster."""

from typing import Annotated

import typer

from pxd.api_types.operations import Confirmations, KeyRotation, KickResult
from pxd.cli.http_client import Client
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    UsageError,
    build_help,
    parse_duration_option,
    print_result,
)
from pxd.views.formats import format_duration, pluralize, sanitize

TICKET_HELP = build_help(
    "Print a ticket for joining this cluster. Unlike a code from `pxd invite`, it is reusable "
    "and does not expire. It contains the cluster key, so keep it secret.",
    ("pxd ticket", ""),
    ("pxd start --join", "on the other machine; paste the ticket"),
)
ROTATE_HELP = build_help(
    "Replace the cluster key on all machines, without a restart. If all are online, the old key "
    "and old tickets are rejected at once. Otherwise there is a grace period, during which offline "
    "machines can rejoin with the old key and get the new one.",
    ("pxd cluster-key rotate", "any offline machines have 24 hours to return"),
    ("pxd cluster-key rotate --grace 7d", "give them a week"),
    ("pxd cluster-key rotate --grace 0", "revoke the old key at once, for example after a leak"),
    ("pxd ticket", "print a ticket with the new key"),
)
KICK_HELP = build_help(
    "Ban a machine: all other machines disconnect it, and revoke its API key for `pxd launch`. The "
    "cluster key is replaced at once, so that the machine cannot return with an old ticket. "
    "Members that are offline then need a new ticket. For a machine that you trust, `pxd forget` "
    "is enough.",
    ("pxd kick ben", "by name, peer id or id prefix"),
    ("pxd kick --rotate ben", "also revoke the API keys that were made on it"),
    ("pxd kick --list", "list the banned machines"),
    ("pxd kick --undo ben", "lift the ban"),
)


cluster_key = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


def ticket(node: Node = None, data_dir: DataDir = None) -> None:
    print(Client(node, data_dir).control("ticket", dict[str, str])["ticket"])


@cluster_key.command("rotate", help=ROTATE_HELP, short_help="Replace the cluster key.")
def rotate(
    grace: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="How long the old key still works: 30m, 24h, 7d. By default 24h if a machine is "
            "offline, and otherwise 0.",
        ),
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    body = {} if grace is None else {"grace": parse_duration_option(grace, "--grace")}
    result = Client(node, data_dir).control("key/rotate", KeyRotation, body)
    print_result(result, _format_rotation(result), as_json=as_json)


def _format_rotation(rotation: KeyRotation) -> str:
    """Say what a rotation changes."""
    if rotation.grace:
        old = f"The old key still works for {format_duration(rotation.grace)}."
        tickets = "Existing tickets expire with it"
        remedy = "They will get the new key if they reconnect before the old one expires."
    else:
        old = "The old key no longer works."
        tickets = "Existing tickets are invalid"
        remedy = (
            "They need a new ticket, and until then trust anyone who has the old key.\n"
            "On each of them, run `pxd stop`, then its `pxd start` with `--join`, and paste one."
        )
    lines = [
        f"The cluster has a new key (number {rotation.generation + 1}). {old}",
        f"{tickets}; `pxd ticket` prints a new one.",
    ]
    if rotation.superseded:
        lines.append(
            "The previous grace period has ended too: machines that have been offline since the "
            "last rotation need a new ticket."
        )
    return "\n".join([*lines, format_confirmations(rotation.confirmations, remedy)]).strip()


def format_confirmations(
    result: Confirmations,
    remedy: str = "They will get the update when they reconnect.",
) -> str:
    """Say which members confirmed a change. `remedy` says how the others will get it."""
    if not (result.confirmed or result.unconfirmed):
        return ""
    text = f"{pluralize(len(result.confirmed), 'other machine')} confirmed it."
    if result.unconfirmed:
        names = ", ".join(
            f"{sanitize(node.name)} ({sanitize(node.id)})" for node in result.unconfirmed
        )
        text += f"\nNot confirmed yet by {names}. {remedy}"
    return text


def kick(
    target: Annotated[
        str | None, typer.Argument(metavar="MACHINE", help="A name, a peer id or an id prefix.")
    ] = None,
    undo: Annotated[bool, typer.Option("--undo", help="Lift the ban.")] = False,
    list_bans: Annotated[bool, typer.Option("--list", help="List the banned machines.")] = False,
    rotate: Annotated[
        bool,
        typer.Option(
            "--rotate",
            help="Also revoke all API keys that were made on it.",
        ),
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    has_target = target is not None
    if (list_bans and has_target) or not (list_bans or has_target):
        raise UsageError("specify either a machine or --list")
    if [undo, list_bans, rotate].count(True) > 1:
        raise UsageError("use only one of --undo, --list and --rotate")
    client = Client(node, data_dir).for_managing()
    if list_bans:
        bans = client.control("bans", dict[str, list[dict[str, str]]])
        print_result(bans, _format_bans(bans["bans"]), as_json=as_json)
        return
    if undo:
        result = client.control("pardon", KickResult, {"node": target})
    else:
        result = client.control("kick", KickResult, {"node": target, "rotate": rotate})
    print_result(result, _format_kick(result), as_json=as_json)


def _format_bans(bans: list[dict[str, str]]) -> str:
    lines = [
        f"{sanitize(ban['id'])}  {sanitize(ban['name']) or '-'}  banned by {sanitize(ban['by'])}"
        for ban in bans
    ]
    return "\n".join(lines) or "No machine is banned."


def _format_kick(result: KickResult) -> str:
    name = f"{sanitize(result.node.name) or 'The machine'} ({sanitize(result.node.id)})"
    if result.banned:
        lines = [f"{name} is banned from the cluster."]
    else:
        lines = [
            f"{name} may join again, with a new ticket from `pxd ticket`.",
            "On it, run `pxd stop`, then its `pxd start` with `--join`, and paste the ticket.",
        ]
    if result.revoked_keys:
        names = ", ".join(map(sanitize, result.revoked_keys))
        lines.append(f"Revoked API keys that were made on it: {names}.")
    if result.rotation:
        lines.append(_format_rotation(result.rotation))
        if result.rotation.confirmations.unconfirmed:
            lines.append("The cluster's model settings, aliases and pins then replace theirs.")
    else:
        lines.append(format_confirmations(result.confirmations))
    if result.remaining_keys:
        names = ", ".join(map(sanitize, result.remaining_keys))
        lines.append(
            f"API keys that were made on it still work: {names}. "
            "To end one, run `pxd key revoke NAME`."
        )
    return "\n".join(filter(None, lines))
