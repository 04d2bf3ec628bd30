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
    "Let another machine join: show a code that works once, for ten minutes, and report who "
    "joined. Starts a node here if none runs. After each machine there is a new code, until "
    "Ctrl-C.",
    ("pxd invite", "here"),
    ("pxd join CODE", "then, on a machine in the same network"),
    ("pxd ticket", "for machines that come later, or from other networks"),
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
                fail("this code no longer works: the node has restarted, or made another one")
            if now.state == "used":
                return now.used_by
            wrong = listed(list(dict.fromkeys(map(clean, now.wrong))))
            if now.state == "void":
                fail(
                    f"the code was revoked, because too many wrong ones came from {wrong}. If "
                    "that was you, run `pxd invite` again"
                )
            if now.state == "expired":
                fail("nobody joined, and the code has expired; `pxd invite` makes a new one")
            tried = f"; {plural(len(now.wrong), 'wrong one')} came from {wrong}" if wrong else ""
            left = f"{now.seconds // 60:.0f}:{int(now.seconds) % 60:02}"
            show(f"the code works once, for {left} more{tried}")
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
                f"{caller} has the cluster's key, but no node joined; check that machine"
            )
        return f"{caller} showed the code and starts its node"

    return left
