"""`pxd logs`: show the log of this machine's node, or of any other."""

import calendar
import os
import re
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from pxd.cli.commands.node.config_file import read_config
from pxd.cli.commands.node.service_managers import service_manager
from pxd.cli.find_daemon import NotRunning, local_data_dir, read_daemon_file
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, DataDir, build_help
from pxd.machine.path_access import explain_unreadable
from pxd.machine.process.log_file import (
    CHUNK_BYTES,
    MAX_BYTES,
    MAX_LINES,
    LogChunk,
    LogQuery,
    read_log,
)
from pxd.settings import DataFiles, data_dir_option, default_name
from pxd.views.formats import sanitize

HELP = build_help(
    "Show the end of a machine's log. This machine's log is available even when pxd is "
    "stopped. For a summary, use `pxd events`.",
    ("pxd logs", "the last 100 lines"),
    ("pxd logs -f", "follow until Ctrl-C"),
    ("pxd logs -n 20 ben", "the last 20 lines from the machine ben"),
    ("pxd config log-level debug", "log more after the next `pxd restart`"),
)

POLL_S = 0.5
_LINE = re.compile(r"\d{4}-(0[1-9]|1[0-2])-(\d\d \d\d:\d\d:\d\d)\.\d{3} ([A-Z]+) +\S+: (.*)")
_COLORS = {"WARNING": "yellow", "ERROR": "red"}

LogReader = Callable[[LogQuery], LogChunk]


def logs(
    name: Annotated[
        str | None, typer.Argument(metavar="MACHINE", help="A name from `pxd status`.")
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Show new lines until Ctrl-C.")
    ] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", metavar="N", min=0, help="Show the last N lines.")
    ] = 100,
    data_dir: DataDir = None,
) -> None:
    if name is None and data_dir is None and os.environ.get("PXD_NODE"):
        raise CommandError(
            "`pxd logs` goes through pxd on this machine; unset PXD_NODE and use `pxd logs MACHINE`"
        )
    root = local_data_dir(data_dir)
    path = DataFiles(root).log
    is_running = _is_node_running(root)
    start_hint = f"`pxd start{data_dir_option(root)}` starts it"
    if data_dir is None and not is_running:
        manager = service_manager()
        if manager.definition.exists():
            start_hint = (
                f"`pxd restart` starts the service, and `{manager.log_command}` may show more"
            )
    # A named node is asked through the local one, unless it is the local one and is stopped.
    if name is not None and (is_running or name != _read_local_name(root)):
        read: LogReader = partial(_read_remote, Client(None, root), name)
    elif follow or is_running or os.path.exists(path):
        read = partial(_read_local, path)
    else:
        missing = f"pxd is not running here, and {path} does not exist; {start_hint}"
        raise CommandError(explain_unreadable(path) or missing)
    try:
        query = _show_available_lines(read, LogQuery(last=min(lines, MAX_LINES)))
        if not is_running:
            _print_note(f"pxd is not running here; {start_hint}")
        if follow:
            _follow(read, query)
    except KeyboardInterrupt:
        return


def _read_local_name(root: Path) -> str:
    return str(read_config(root).get("name", default_name()))


def _is_node_running(root: Path) -> bool:
    try:
        read_daemon_file(root)
    except NotRunning:
        return False
    return True


def _read_remote(client: Client, name: str, query: LogQuery) -> LogChunk:
    return client.control("logs", LogChunk, {"node": name, "query": query})


def _read_local(path: Path, query: LogQuery) -> LogChunk:
    try:
        return read_log(path, query)
    except OSError as error:
        raise CommandError(f"cannot read {path}: {error.strerror}") from error


def _show_available_lines(read: LogReader, query: LogQuery) -> LogQuery:
    """Print the available lines, and return the query for the lines after them."""
    # The loop is bounded, because another node could claim forever that it has more.
    for _ in range(4 * MAX_BYTES // CHUNK_BYTES):
        query, more = _show_chunk(read(query))
        if not more:
            break
    return query


def _show_chunk(chunk: LogChunk) -> tuple[LogQuery, bool]:
    """Print a chunk. Return the next query, and whether more lines are available already."""
    lines = chunk.text.removesuffix("\n").split("\n") if chunk.text else []
    for line in lines:
        print(_shorten_line(sanitize(line)) if sys.stdout.isatty() else sanitize(line))
    sys.stdout.flush()
    return LogQuery(after=chunk.end), chunk.more


def _follow(read: LogReader, query: LogQuery) -> None:
    """Print new lines forever. If either node restarts, resume at the same position."""
    has_more = is_retrying = False
    while True:
        time.sleep(0 if has_more else POLL_S)
        try:
            query, has_more = _show_chunk(read(query))
            is_retrying = False
        except CommandError as error:
            if not is_retrying:
                _print_note(f"{error}. Retrying until Ctrl-C")
            has_more = False
            is_retrying = True


def _shorten_line(line: str) -> str:
    """Shorten a log line for a terminal, to `Nov 21 10:00:30 warning: message`."""
    if not (match := _LINE.fullmatch(line)):
        return line
    month, when, level, message = match.groups()
    prefix = "" if level == "INFO" else f"{level.lower()}: "
    if level in _COLORS and not os.environ.get("NO_COLOR"):
        prefix = typer.style(prefix, _COLORS[level])
    return f"{calendar.month_abbr[int(month)]} {when} {prefix}{message}"


def _print_note(text: str) -> None:
    print(f"pxd: {sanitize(text)}", file=sys.stderr)
