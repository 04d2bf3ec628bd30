"""Keeps a ticket out of the list of processes, which every account of the machine can read."""

import getpass
import os
import sys
from typing import Any

from pxd.cli.commands.node.start_options import BriefHelp
from pxd.cli.options import UsageError
from pxd.cli.user_input import decode_input
from pxd.text import strip_saved

JOIN_ENV = "PXD_JOIN"
MAX_TICKET_BYTES = 64 << 10
_ASK = "\0"
"""Stands for the missing value of `--join`. No real argument has this character."""


class CommandWithJoin(BriefHelp):
    """A command with the options of `pxd start`. Its `--join` may lack a value."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if "--join" in args:
            end = args.index("--join") + 1
            # Typer has no optional values. No ticket begins with a dash.
            if end == len(args) or args[end].startswith("-"):
                args = [*args[:end], _ASK, *args[end:]]
        ctx.meta["arguments"] = list(args)
        return super().parse_args(ctx, args)


def resolve_join_option(value: str | None) -> str | None:
    """Return the ticket of `--join`, and read it if the option had no value."""
    return read_ticket("Ticket") if value == _ASK else value


def read_ticket(prompt: str) -> str:
    """Read a ticket from the terminal, without showing it, or from a pipe. Raises `UsageError`."""
    if sys.stdin is None:
        text = ""
    elif sys.stdin.isatty():
        text = getpass.getpass(f"{prompt} (it is not shown): ")
    else:
        data = sys.stdin.buffer.read(MAX_TICKET_BYTES)
        text = decode_input(data, "the ticket") if data else ""
    if not (ticket := strip_saved(text)):
        raise UsageError(f"no {prompt.lower()} was given; paste it when asked, or pipe it in")
    return ticket


def move_ticket_to_environment(ticket: str) -> None:
    """Restart this process with the ticket in its environment, which is private, if the command
    line has the ticket or asks for it. A restart of the daemon repeats that command line."""
    arguments = [
        argument
        for argument in sys.orig_argv[1:]
        if argument not in ("--join", ticket, f"--join={ticket}")
    ]
    if arguments != sys.orig_argv[1:]:
        os.execve(sys.executable, [sys.executable, *arguments], {**os.environ, JOIN_ENV: ticket})
