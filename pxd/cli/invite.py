"""`pxd invite`: show an invitation code for another machine, and report who joined."""

import shlex
import time

from pxd.cli import progress
from pxd.cli.http_client import Client
from pxd.cli.join import start_if_needed
from pxd.cli.options import DataDir, Json, Node, fail, print_json, with_examples
from pxd.identity import InvitationStatus
from pxd.views.formats import clean, format_code, listed, plural
from pxd.views.status_types import ClusterStatus

HELP = with_examples(
    "Show a code that lets another machine join this cluster. Each code works once and expires "
    "after ten minutes. A new one is shown after each machine joins, until you press Ctrl-C. "
    "Starts a node if needed.",
    ("pxd invite", ""),
    ("pxd join CODE", "run this on the other machine"),
    ("pxd ticket", "or print a ticket, which does not expire"),
)
ARRIVES_S = 300.0


def invite(node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    client = start_if_needed(node, data_dir)
    code = client.control("invite", InvitationStatus, {})
    if as_json:
        print_json(code)
        return
    while True:
        before = _alive(client.status())
        command = f"pxd join {format_code(code.code)}"
        print(f"On the other machine:\n\n  {command}\n", flush=True)
        if code.at:
            lines = "".join(f"  {command} --at {shlex.quote(clean(at))}\n" for at in code.at)
            print(f"Or, from another network:\n\n{lines}", flush=True)
        caller = _used_by(client, code.code)
        status = progress.wait(client, _arrival(before, caller), quiet=False)
        new = ", ".join(clean(name) for peer, name in _alive(status).items() if peer not in before)
        print(f"{new} has joined: the cluster has {plural(len(_alive(status)), 'machine')}.\n")
        code = client.control("invite", InvitationStatus, {})


def _used_by(client: Client, code: str) -> str:
    """Wait until somebody has used the code; ends the command if nobody can any more."""
    with progress.exit_on_ctrl_c(), progress.shown() as show:
        while True:
            now = client.control("invited", InvitationStatus)
            if now.code != code:
                fail("this code no longer works: the node restarted or issued a new one")
            if now.state == "used":
                return now.used_by
            wrong = listed(list(dict.fromkeys(map(clean, now.wrong))))
            if now.state == "void":
                fail(
                    f"the code was revoked after too many wrong attempts from {wrong}. If that "
                    "was you, run `pxd invite` again"
                )
            if now.state == "expired":
                fail("the code expired before anyone joined; run `pxd invite` again")
            tried = f"; {plural(len(now.wrong), 'wrong attempt')} from {wrong}" if wrong else ""
            left = f"{now.seconds // 60:.0f}:{int(now.seconds) % 60:02}"
            show(f"waiting; the code expires in {left}{tried}")
            time.sleep(progress.EVERY_S)


def _alive(status: ClusterStatus) -> dict[str, str]:
    """Names by peer id."""
    return {node.id: node.name for node in status.nodes if node.state == "alive"}


def _arrival(before: dict[str, str], caller: str) -> progress.Left:
    until = time.monotonic() + ARRIVES_S

    def left(status: ClusterStatus) -> str:
        if _alive(status).keys() - before:
            return ""
        if time.monotonic() > until:
            raise progress.CannotProceed(
                f"{caller} received the cluster key but did not join; check that machine"
            )
        return f"{caller} entered the code and is starting its node"

    return left
