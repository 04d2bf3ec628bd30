"""`pxd join`: join a cluster with an invitation code."""

import re
import sys
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated

import typer

from pxd.cli import progress
from pxd.cli.commands.node.config import checked_option, save_option
from pxd.cli.commands.node.start import build_settings, command_line, read_config
from pxd.cli.detach import start_detached, wait_for_starting_node
from pxd.cli.find_daemon import NotRunning, data_dir_of_environment, find_controlled, find_daemon
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, UsageError, fail, with_examples
from pxd.settings import DEFAULT_LISTEN, data_dir_option, expand_home, parse_endpoint
from pxd.views.formats import listed

HELP = with_examples(
    "Join a cluster with a code from `pxd invite`. Starts a node in the background if none is "
    "running.",
    ("pxd join 482-190-371", "on the same network"),
    ("pxd join 482-190-371 --at 192.0.2.7", "from another network"),
    ("pxd join 482-190-371 --memory 0", "serve the API, but run no models"),
)


def join(
    code: Annotated[list[str], typer.Argument(metavar="CODE", help="Nine digits.")],
    at: Annotated[
        str | None,
        typer.Option(metavar="HOST[:PORT]", help="Address of the machine that shows the code."),
    ] = None,
    memory: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="Memory limit, such as 8GB, or 0 to run no models. Saved for later starts.",
        ),
    ] = None,
    data_dir: DataDir = None,
) -> None:
    root = expand_home(data_dir or data_dir_of_environment()).absolute()
    dir_option = data_dir_option(data_dir) if data_dir else ""
    if memory is not None:
        checked_option(root, "memory", memory)
    digits = _parse_code("".join(code))
    endpoint = _parse_at_option(at)
    try:
        find_controlled(None, data_dir)
        is_running = True
    except NotRunning:
        is_running = False
    client = Client(None, data_dir)
    if is_running and (others := progress.others(client.status())):
        # Check this before redeeming the code, which works only once.
        fail(f"this machine is already in a cluster with {listed(others)}")
    if is_running and memory is not None:
        fail(f"--memory: a node is already running; stop it with `pxd stop{dir_option}`, then join")
    ticket = _redeem_code(digits, endpoint)
    if memory is not None:
        save_option(root, "memory", memory)
    if is_running:
        client.control("join", dict[str, str], {"ticket": ticket})
    else:
        _start_here(data_dir, ticket)
    progress.wait_for_peers(client)
    if memory is not None:
        print(f"Saved the memory limit. `pxd config memory --unset{dir_option}` removes it.")
    print(f"\n  chat    pxd run{dir_option}\n  status  pxd status{dir_option}")
    # A service has no --data-dir option.
    if not dir_option:
        print("\n`pxd service install` starts pxd at boot; see `pxd help maintenance`.")


def start_if_needed(node: str | None, data_dir: Path | None) -> Client:
    """Return a client for the selected node. Start the node first if it is local and stopped."""
    try:
        find_daemon(node, data_dir)
    except NotRunning as error:
        if not wait_for_starting_node(error.data_dir):
            _start_here(data_dir, None)
            stop = f"pxd stop{data_dir_option(error.data_dir)}"
            print(f"Started a node in the background. `{stop}` stops it.", file=sys.stderr)
    return Client(node, data_dir)


def _start_here(data_dir: Path | None, ticket: str | None) -> None:
    """Start a node in the background, with the options that `pxd config` keeps."""
    root = expand_home(data_dir or data_dir_of_environment()).absolute()
    settings = build_settings(**read_config(root) | {"data_dir": root, "join": ticket})
    # Saved options stay off the command line, where they would hide later changes from a restart.
    start_detached(settings, command_line(build_settings(data_dir=root)))


def _parse_code(code: str) -> str:
    from pxd.p2p.connect.invitation import CODE_DIGITS

    digits = re.sub(r"[\s-]", "", code)
    if len(digits) != CODE_DIGITS or not (digits.isascii() and digits.isdecimal()):
        raise UsageError(
            f"a code has {CODE_DIGITS} digits, such as 482-190-371; `pxd invite` shows one"
        )
    return digits


def _parse_at_option(at: str | None) -> tuple[str, int] | None:
    if at is None:
        return None
    port = DEFAULT_LISTEN.rpartition(":")[2]
    with suppress(ValueError):
        return str(ip_address(at.strip("[]"))), int(port)
    try:
        return parse_endpoint(at if re.search(r":\d+$", at) else f"{at}:{port}")
    except ValueError as error:
        raise UsageError(f"--at: {error}") from error


def _redeem_code(code: str, at: tuple[str, int] | None) -> str:
    """Find the inviting machine, and exchange the code for a ticket."""
    import trio

    from pxd.p2p.discovery.find_inviter import NoTicket, find_ticket

    with progress.shown() as show:
        show("looking for the machine that shows the code")
        try:
            ticket, impostors = trio.run(find_ticket, code, at)
        except NoTicket as error:
            fail(f"could not join: {error}")
    for host in impostors:
        print(f"pxd: warning: {host} falsely claimed to have issued this code", file=sys.stderr)
    return ticket
