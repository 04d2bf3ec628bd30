"""Spells out the command that starts a node again as it was, which `pxd stop` prints."""

import os
import shlex
from collections.abc import Container

import typer

from pxd.cli.commands.node.start_options import PATH_OPTIONS, get_flag, iter_setting_options
from pxd.cli.commands.node.unusable_options import is_service
from pxd.settings import SERVICE_DATA_DIR, Settings, data_dir_option

_REMEMBERED = "join", "model"
"""The cluster remembers these, and may have another key or other pins by then."""


def format_start_command(
    context: typer.Context, settings: Settings, explicit: Container[str]
) -> str:
    """Return the command with the `explicit` options of this start, for any working directory.

    Saved options stay out of it, so that `pxd config` can still change them.
    """
    if is_service():
        return "sudo pxd restart" if settings.data_dir == SERVICE_DATA_DIR else "pxd restart"
    # Parsed values have lost their units, so take them as they were typed.
    parser = context.command.make_parser(context)
    typed, _, _ = parser.parse_args(list(context.meta["arguments"]))
    words = ["pxd", "start"]
    if os.getsid(0) == os.getpid() and not os.isatty(0):
        words.append("--detach")
    for name, value_type, option in iter_setting_options():
        if name not in explicit or name in (*_REMEMBERED, "data_dir"):
            continue
        flag = get_flag(name, option)
        if value_type is bool:
            on, _, off = flag.partition("/")  # as in --mdns/--no-mdns
            words.append(on if getattr(settings, name) else off)
        else:
            words += flag, getattr(settings, name) if name in PATH_OPTIONS else typed[name]
    return shlex.join(words) + data_dir_option(settings.data_dir)
