"""Prints what a user needs to know when a node starts or joins."""

__lazy_modules__ = ["pxd.api_types.status"]

import shlex
import sys
import textwrap
from contextlib import suppress

import pxd
from pxd.api_types.status import StartupInfo
from pxd.settings import DEMO_MODEL, DataFiles, Settings, data_dir_option
from pxd.views.formats import sanitize


def warn_if_state_is_dropped(files: DataFiles, ticket_text: str | None) -> None:
    """Call this before a daemon in the background starts or joins. It can only log the loss."""
    from pxd.admin.operations.key_change import KeyChange, has_been_alone
    from pxd.identity import IdentityError, Ticket, load_or_create_node_key

    with suppress(IdentityError, OSError):  # The daemon reports a bad ticket or file.
        ticket = Ticket.parse(ticket_text) if ticket_text else None
        change = KeyChange(files, ticket, alone=has_been_alone(files))
        if not (change.drops_state or ticket):
            return
        from pxd.p2p.transport.noise import peer_id_of

        own_id = ""
        if files.node_key.exists():
            own_id = peer_id_of(load_or_create_node_key(files.node_key))
        if loss := change.describe_loss(own_id):
            text = f"pxd: warning: {loss}"
            wrapped = textwrap.fill(text, 79, break_long_words=False, break_on_hyphens=False)
            print(wrapped, file=sys.stderr)


def print_welcome(settings: Settings, started: StartupInfo, stop_hint: str) -> None:
    """Print the node's models, addresses and next commands and, on a terminal, `stop_hint`."""
    dir_option = data_dir_option(settings.data_dir)
    lines = [f"pxd {pxd.__version__} is running on {settings.name}", ""]
    if settings.is_endpoint:
        lines.append("  models  none here; requests are served by other machines")
    elif started.serves == (DEMO_MODEL,):
        lines.append(f"  model   {DEMO_MODEL}, a tiny test model that can only do sums")
        if started.better:
            command = f"pxd run {shlex.quote(started.better)}{dir_option}"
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
