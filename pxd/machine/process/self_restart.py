"""Restarts the daemon by replacing its process with the command that started it.

The process keeps its id, its terminal and its stderr. So a restart is the same in the foreground,
in the background, and under systemd or launchd, which notice nothing.
"""

import atexit
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NoReturn

from pxd.settings import StartupError, absolute_path

RESTART_MODE_VAR = "PXD_RESTART"
"""The environment variable that tells `pxd start` that it is part of a restart. Its value is "run"
for the restart itself, or `DRY_RUN`."""
DRY_RUN = "check"
"""The value of `RESTART_MODE_VAR` for a dry run. It fails if no node could start, and otherwise
prints the saved options that are overridden."""


def anchor_command(path_options: Iterable[str]) -> None:
    """Make the command line valid in any directory. Call this in the one where it was typed.

    `path_options` repeat the options that had relative paths, with absolute ones. The last wins.
    """
    script = sys.argv[0]
    index = len(sys.orig_argv) - len(sys.argv)
    if sys.orig_argv[index] == script:  # Otherwise, Python was run with -m or -c.
        sys.orig_argv[index] = str(absolute_path(Path(script)))
    for option in path_options:
        sys.argv.append(option)
        sys.orig_argv.append(option)


def build_command() -> list[str]:
    """Return the command line that starts this daemon again."""
    # Run a single-file build itself: after an update, it unpacks to another directory.
    if single_file := os.environ.get("PXD_FILE"):
        return [single_file, *sys.argv[1:]]
    return [sys.executable, *sys.orig_argv[1:]]


def replace_process(ticket: str | None) -> NoReturn:
    """Replace this process with a new daemon. Call this after the old daemon has ended.

    `ticket` is that of a cluster which the node has yet to join. Raises `StartupError`.
    """
    environment = {**os.environ, RESTART_MODE_VAR: "run"}
    if ticket:
        environment["PXD_JOIN"] = ticket
    # The exit handlers end and reap helper processes, which would otherwise stay as zombies.
    atexit._run_exitfuncs()
    sys.stdout.flush()
    arguments = build_command()
    try:
        os.execve(arguments[0], arguments, environment)
    except OSError as error:
        raise StartupError(f"cannot run {arguments[0]} again: {error.strerror}") from error
