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

from pxd.cli.find_daemon import NotRunning, local_data_dir, read_daemon_file
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, DataDir, with_examples
from pxd.cli.service_managers import service_manager
from pxd.cli.start import read_config
from pxd.process.log_file import CHUNK_BYTES, MAX_BYTES, MAX_LINES, LogChunk, LogQuery, read_log
from pxd.settings import DataFiles, data_dir_option, default_name
from pxd.views.formats import clean

HELP = with_examples(
    "Show the end of a node's log. This machine's log is available even when its node is "
    "stopped. For a summary, use `pxd events`.",
    ("pxd logs", "the last 100 lines"),
    ("pxd logs -f", "follow until Ctrl-C"),
    ("pxd logs -n 20 ben", "the last 20 lines from the node ben"),
    ("pxd config log-level debug", "log more after the next `pxd restart`"),
)

POLL_S = 0.5
_LINE = re.compile(r"\d{4}-(0[1-9]|1[0-2])-(\d\d \d\d:\d\d:\d\d)\.\d{3} ([A-Z]+) +\S+: (.*)")
_COLOURS = {"WARNING": "yellow", "ERROR": "red"}

Read = Callable[[LogQuery], LogChunk]


def logs(
    name: Annotated[
        str | None, typer.Argument(metavar="NODE", help="A name from `pxd status`.")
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
            "`pxd logs` goes through the local node; unset PXD_NODE and use `pxd logs NODE`"
        )
    root = local_data_dir(data_dir)
    path, runs = DataFiles(root).log, _runs(root)
    start = f"`pxd start{data_dir_option(root)}` starts one"
    if data_dir is None and not runs and (manager := service_manager()).definition.exists():
        start = f"`pxd restart` starts the service, and `{manager.log_command}` may show more"
    if name is not None and (runs or name != read_config(root).get("name", default_name())):
        read: Read = partial(_ask, Client(None, root), name)
    elif follow or runs or os.path.exists(path):
        read = partial(_read_here, path)
    else:
        raise CommandError(f"no node is running here, and {path} does not exist; {start}")
    try:
        query = _show_new(read, LogQuery(last=min(lines, MAX_LINES)))
        if not runs:
            _note(f"no node is running here; {start}")
        if follow:
            _follow(read, query)
    except KeyboardInterrupt:
        return


def _runs(root: Path) -> bool:
    try:
        read_daemon_file(root)
    except NotRunning:
        return False
    return True


def _ask(client: Client, name: str, query: LogQuery) -> LogChunk:
    return client.control("logs", LogChunk, {"node": name, "query": query})


def _read_here(path: Path, query: LogQuery) -> LogChunk:
    try:
        return read_log(path, query)
    except OSError as error:
        raise CommandError(f"cannot read {path}: {error.strerror}") from error


def _show_new(read: Read, query: LogQuery) -> LogQuery:
    """Print all that there is, and return the query for what follows."""
    # Another node could claim that there is more without end.
    for _ in range(4 * MAX_BYTES // CHUNK_BYTES):
        query, more = _show_chunk(read(query))
        if not more:
            break
    return query


def _show_chunk(chunk: LogChunk) -> tuple[LogQuery, bool]:
    for line in chunk.text.removesuffix("\n").split("\n") if chunk.text else ():
        print(_shortened(clean(line)) if sys.stdout.isatty() else clean(line))
    sys.stdout.flush()
    return LogQuery(after=chunk.end), chunk.more


def _follow(read: Read, query: LogQuery) -> None:
    """Goes on where it was after either node has restarted."""
    more = waits = False
    while True:
        time.sleep(0 if more else POLL_S)
        try:
            query, more = _show_chunk(read(query))
            waits = False
        except CommandError as error:
            if not waits:
                _note(f"{error}. Retrying until Ctrl-C")
            more, waits = False, True


def _shortened(line: str) -> str:
    """`Nov 21 10:00:30 warning: message`, which leaves most of a terminal to the message."""
    if not (found := _LINE.fullmatch(line)):
        return line
    month, when, level, message = found.groups()
    mark = "" if level == "INFO" else f"{level.lower()}: "
    if level in _COLOURS and not os.environ.get("NO_COLOR"):
        mark = typer.style(mark, _COLOURS[level])
    return f"{calendar.month_abbr[int(month)]} {when} {mark}{message}"


def _note(text: str) -> None:
    print(f"pxd: {clean(text)}", file=sys.stderr)
