"""`pxd invite`: show an invitation code for another machine, and report who joined."""

import shlex
import time

from pxd.api_types.status import ClusterStatus
from pxd.cli import progress
from pxd.cli.autostart import start_if_needed
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, Json, Node, build_help, fail, print_json
from pxd.identity import InvitationStatus
from pxd.views.formats import format_invite_code, format_list, pluralize, sanitize

HELP = build_help(
    "Show a code that lets another machine join this cluster. Each code works once and expires "
    "after ten minutes. A new one is shown after each machine joins, until you press Ctrl-C. "
    "Starts pxd if needed.",
    ("pxd invite", ""),
    ("pxd join CODE", "run this on the other machine"),
    ("pxd ticket", "or print a ticket, which does not expire"),
)
JOIN_TIMEOUT_S = 300.0


def invite(node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    client = start_if_needed(node, data_dir)
    invitation = client.control("invite", InvitationStatus, {})
    if as_json:
        print_json(invitation)
        return
    while True:
        known_nodes = _alive_names(client.status())
        _print_join_commands(invitation)
        caller = _wait_until_used(client, invitation.code)
        status = progress.poll_until_done(
            client, _make_join_check(known_nodes, caller), quiet=False
        )
        new_names = ", ".join(
            sanitize(name) for peer, name in _alive_names(status).items() if peer not in known_nodes
        )
        print(
            f"{new_names} has joined: "
            f"the cluster has {pluralize(len(_alive_names(status)), 'machine')}.\n"
        )
        invitation = client.control("invite", InvitationStatus, {})


def _print_join_commands(invitation: InvitationStatus) -> None:
    command = f"pxd join {format_invite_code(invitation.code)}"
    print(f"On the other machine:\n\n  {command}\n", flush=True)
    if invitation.at:
        lines = "".join(f"  {command} --at {shlex.quote(sanitize(at))}\n" for at in invitation.at)
        print(f"Or, from another network:\n\n{lines}", flush=True)


def _wait_until_used(client: Client, code: str) -> str:
    """Wait until the code is used, and return by whom. Exit if the code becomes invalid."""
    note = "the last code works until it is used or expires"
    with progress.exit_on_ctrl_c(note), progress.open_spinner() as show_progress:
        while True:
            invitation = client.control("invited", InvitationStatus)
            if invitation.code != code:
                fail("this code no longer works: pxd restarted or issued a new one")
            if invitation.state == "used":
                return invitation.used_by
            sources = format_list(list(dict.fromkeys(map(sanitize, invitation.wrong))))
            if invitation.state == "void":
                fail(
                    f"the code was revoked after too many wrong attempts from {sources}. If that "
                    "was you, run `pxd invite` again"
                )
            if invitation.state == "expired":
                fail(
                    "the code expired before anyone joined, or the cluster key was replaced; "
                    "run `pxd invite` again"
                )
            attempts = (
                f"; {pluralize(len(invitation.wrong), 'wrong attempt')} from {sources}"
                if sources
                else ""
            )
            time_left = f"{invitation.seconds // 60:.0f}:{int(invitation.seconds) % 60:02}"
            show_progress(f"waiting (Ctrl-C when done); the code expires in {time_left}{attempts}")
            time.sleep(progress.POLL_INTERVAL_S)


def _alive_names(status: ClusterStatus) -> dict[str, str]:
    """Return the names of the alive nodes, by peer id."""
    return {node.id: node.name for node in status.nodes if node.state == "alive"}


def _make_join_check(known_nodes: dict[str, str], caller: str) -> progress.PendingCheck:
    """Return a check for `progress.poll_until_done` that passes once a node not in `known_nodes` is
    alive."""
    deadline = time.monotonic() + JOIN_TIMEOUT_S

    def pending(status: ClusterStatus) -> str | None:
        if _alive_names(status).keys() - known_nodes:
            return None
        if time.monotonic() > deadline:
            raise progress.CannotProceed(
                f"{caller} received the cluster key but did not join; check that machine"
            )
        return f"{caller} entered the code and is starting pxd"

    return pending
