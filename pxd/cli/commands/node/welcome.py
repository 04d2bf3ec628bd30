"""Prints what a user needs to know when a node starts or joins."""

import sys
import textwrap
from contextlib import suppress

import pxd
from pxd.api_types.status import StartupInfo
from pxd.settings import DEMO_MODEL, DataFiles, Settings, data_dir_option
from pxd.views.formats import sanitize


def warn_if_ticket_replaces_settings(files: DataFiles, ticket_text: str) -> None:
    """Call this before the daemon gets the ticket. In the background, that can only log it."""
    from pxd.identity import IdentityError, Ticket, has_missed_rotation

    with suppress(IdentityError, OSError):  # The daemon reports a bad ticket or key file.
        ticket = Ticket.parse(ticket_text)
        is_affected = ticket.has_bans and has_missed_rotation(files.cluster_key, ticket)
        if is_affected and files.model_settings.exists():
            print(
                "pxd: warning: a kicked machine may have changed this machine's model settings,\n"
                "aliases and pins, so the cluster's will replace them. If you changed any while\n"
                "this machine was away, set them again. You will find the old ones in\n"
                f"{files.old_model_settings}",
                file=sys.stderr,
            )


def print_welcome(settings: Settings, started: StartupInfo, stop_hint: str) -> None:
    """Print the node's models, addresses and next commands and, on a terminal, `stop_hint`."""
    dir_option = data_dir_option(settings.data_dir)
    lines = [f"pxd {pxd.__version__} is running on {settings.name}", ""]
    if settings.is_endpoint:
        lines.append("  models  none here; requests are served by other machines")
    elif started.serves == (DEMO_MODEL,):
        lines.append(f"  model   {DEMO_MODEL}, a tiny test model that can only do sums")
        if started.better:
            command = f"pxd run {started.better}{dir_option}"
            lines.append(f"  try     {command}  (`pxd search` recommends more)")
    elif started.serves:
        lines.append(f"  models  {', '.join(map(sanitize, started.serves))}")
    lines += [
        f"  chat    pxd run{dir_option}",
        f"  status  pxd status{dir_option}",
        f"  invite  pxd invite{dir_option}  (adds another machine)",
        f"  API     {started.http}/v1",
    ]
    if started.shared:
        lines.append(f"  shared  {started.shared}/v1")
    lines.append("")
    if started.warning:
        text = sanitize(started.warning)
        lines += [textwrap.fill(text, 79, initial_indent="! ", subsequent_indent="  "), ""]
    print("\n".join(lines), flush=True)
    if sys.stdout.isatty():
        print(stop_hint, flush=True)
