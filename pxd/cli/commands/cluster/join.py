"""`pxd join`: join a cluster with an invitation code."""

import re
import sys
from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated

import typer

from pxd.cli import progress
from pxd.cli.autostart import start_local_node, start_service
from pxd.cli.commands.node.config_file import save_option, validate_option
from pxd.cli.commands.node.ticket_input import move_ticket_to_environment, read_ticket
from pxd.cli.commands.node.welcome import warn_if_state_is_dropped
from pxd.cli.find_daemon import (
    NotRunning,
    find_daemon_with_token,
    local_data_dir,
)
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, UsageError, build_help, fail
from pxd.settings import DEFAULT_LISTEN, DataFiles, absolute_path, data_dir_option, parse_endpoint
from pxd.text import strip_saved
from pxd.views.formats import format_list

HELP = build_help(
    "Join a cluster with a code from `pxd invite`, or a ticket from `pxd ticket`. Starts pxd in "
    "the background if it is not running. Without CODE, it reads one from the terminal or a pipe. "
    "Give a ticket that way, since other accounts can read a command line.",
    ("pxd join 482-190-371", "on the same network"),
    ("pxd join 482-190-371 --at 192.0.2.7", "from another network"),
    ("pxd join 482-190-371 --memory 0", "serve the API, but run no models"),
)


def join(
    code: Annotated[
        list[str] | None,
        typer.Argument(metavar="CODE", envvar="PXD_JOIN", help="Nine digits, or a ticket."),
    ] = None,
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
    root = absolute_path(local_data_dir(data_dir))
    dir_option = data_dir_option(data_dir) if data_dir else ""
    if memory is not None:
        validate_option(root, "memory", memory)
    code = code or [read_ticket("Code or ticket")]
    ticket = _parse_ticket(code[0]) if len(code) == 1 else ""
    if ticket and at:
        raise UsageError("--at is for a code; a ticket already has the addresses")
    digits = "" if ticket else _parse_code("".join(code))
    endpoint = _parse_at_option(at)
    try:
        find_daemon_with_token(None, data_dir)
        is_running = True
    except NotRunning:
        is_running = False
    client = Client(None, data_dir)
    if is_running and (others := progress.list_peer_names(client.status())):
        # Check this before redeeming the code, which works only once.
        fail(f"this machine is already in a cluster with {format_list(others)}")
    if is_running and memory is not None:
        fail(f"--memory: pxd is already running; stop it with `pxd stop{dir_option}`, then join")
    ticket = ticket or _redeem_code(digits, endpoint)
    warn_if_state_is_dropped(DataFiles(root), ticket)
    if memory is not None:
        save_option(root, "memory", memory)
    if is_running or start_service(data_dir) or not start_local_node(data_dir, ticket):
        client.control("join", dict[str, str], {"ticket": ticket})
    progress.wait_for_peers(client)
    if memory is not None:
        print(f"Saved the memory limit. `pxd config memory --unset{dir_option}` removes it.")
    print(f"\n  chat    pxd run{dir_option}\n  status  pxd status{dir_option}")
    # A service has no --data-dir option.
    if not dir_option:
        print("\n`pxd service install` starts pxd at boot; see `pxd help maintenance`.")


def _parse_ticket(text: str) -> str:
    """Return `text` if it is a ticket, or "" if it may be a code."""
    from pxd.identity import TICKET_PREFIX, IdentityError, Ticket

    if not strip_saved(text).startswith(TICKET_PREFIX):
        return ""
    try:
        Ticket.parse(text)
    except IdentityError as error:
        raise UsageError(str(error)) from error
    move_ticket_to_environment(text)  # May restart this command from the top.
    return text


def _parse_code(code: str) -> str:
    from pxd.p2p.connect.invitation import CODE_DIGITS

    digits = re.sub(r"[\s-]", "", code)
    if len(digits) != CODE_DIGITS or not (digits.isascii() and digits.isdecimal()):
        raise UsageError(
            f"a code has {CODE_DIGITS} digits, such as 482-190-371; `pxd invite` shows one"
        )
    return digits


def _parse_at_option(at: str | None) -> tuple[str, int] | None:
    """Parse HOST or HOST:PORT. A bare IPv6 address has colons too, so it is tried first."""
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

    with progress.open_spinner() as show_progress:
        show_progress("looking for the machine that shows the code")
        try:
            ticket, impostors = trio.run(find_ticket, code, at)
        except NoTicket as error:
            fail(f"could not join: {error}")
    for host in impostors:
        print(f"pxd: warning: {host} falsely claimed to have issued this code", file=sys.stderr)
    return ticket
