"""Waits until the cluster has done what a command asked for, and shows the progress."""

__lazy_modules__ = [
    "pxd.api_types.status",
    "pxd.cluster.reports",
    "pxd.views.tables",
    "rich.console",
    "rich.text",
]

import contextlib
import math
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Annotated

import typer
from rich.console import Console
from rich.text import Text

from pxd.api_types.status import ClusterStatus, NodeView, Progress
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, fail
from pxd.cluster.reports import StageReport
from pxd.units import format_layer_range
from pxd.views.formats import format_list, sanitize
from pxd.views.messages import as_one_line, with_lines
from pxd.views.tables import BLUE, GREY, draw_bar

POLL_INTERVAL_S = 0.5
MIN_POLL_INTERVAL_S = 0.03
POLL_DELAY = 0.05
"""A command polls more often at first, so that it ends at most this share of its time late."""
SPINNER_DELAY_S = 1.0
"""Shorter waits show nothing, since nobody could read it."""

GIVE_UP_AFTER_S = 5.0
"""The plan takes a moment to reflect a command, so `CannotProceed` is ignored for this long."""

CONNECT_TIMEOUT_S = 30.0
"""How long a node that has just joined may take to connect to a member."""

NoWait = Annotated[
    bool, typer.Option("--no-wait", help="Do not wait; `pxd status` shows the progress.")
]

LOG_INTERVAL_S = 30.0
"""Without a terminal, a line in which only numbers changed is printed at most this often."""

_NUMBERS = re.compile(r"[\d.]+")

BAR_COLUMNS = 16
NOTE_COLUMNS = 26

type ProgressCallback = Callable[[str | Progress], None]
type PendingCheck = Callable[[ClusterStatus], str | Progress | None]
"""Returns what is still pending in a status, or None if nothing is. May raise `CannotProceed`."""


class CannotProceed(Exception):
    """The wait cannot succeed by itself; the message says why and what to do."""


class GaveUp(CommandError):
    """`CannotProceed` has lasted for `GIVE_UP_AFTER_S`."""


def spinner_text(state: str | Progress, width: int) -> Text:
    """Return the text or one-line bar that follows a spinner on a screen of `width` columns."""
    if isinstance(state, str) or state.percent is None:
        return Text(sanitize(as_one_line(str(state))), GREY)
    text = Text(sanitize(state.label), GREY)
    note_columns = max(NOTE_COLUMNS, len(state.note))
    text.truncate(max(12, width - BAR_COLUMNS - note_columns - 4), overflow="ellipsis")
    drawn = draw_bar(0, state.percent, 100, BAR_COLUMNS, color=BLUE)
    text = Text(" ").join((text, drawn, Text(sanitize(state.note), GREY)))
    text.truncate(width - 2, overflow="ellipsis")
    return text


@contextlib.contextmanager
def open_spinner(*, quiet: bool = False) -> Iterator[ProgressCallback]:
    """Yield a function that shows progress on stderr. Without a terminal, it prints lines."""
    if quiet:
        yield lambda _: None
        return
    if sys.stderr.isatty():
        console = Console(stderr=True, highlight=False)
        with console.status("", spinner_style=BLUE) as spinner:
            # Given an empty text, rich keeps the last one.
            yield lambda state: spinner.update(spinner_text(state, console.width) or " ")
        return
    yield _ProgressLog().update


class _ProgressLog:
    """Prints progress line by line, without flooding a log file with changing percentages."""

    def __init__(self) -> None:
        self._last_text = ""
        self._last_activity = ""
        self._printed_at = -math.inf

    def update(self, state: str | Progress) -> None:
        text = sanitize(as_one_line(str(state)))
        # "loading, 10%" and "loading, 20%" are the same activity.
        activity = _NUMBERS.sub("", state) if isinstance(state, str) else state.label
        elapsed_s = time.monotonic() - self._printed_at
        is_update_due = text != self._last_text and elapsed_s >= LOG_INTERVAL_S
        if text and (activity != self._last_activity or is_update_due):
            # If stdout and stderr go to one file, earlier output must come first.
            sys.stdout.flush()
            print(f"  {text}", file=sys.stderr, flush=True)
            self._last_text = text
            self._last_activity = activity
            self._printed_at = time.monotonic()


@contextlib.contextmanager
def exit_on_ctrl_c(note: str, *, undo: str = "") -> Iterator[None]:
    """At Ctrl-C, say in `note` what goes on, and name the command that would `undo` it."""
    try:
        yield
    except KeyboardInterrupt:
        remedy = f"Undo it: `{sanitize(undo)}`" if undo else ""
        fail(with_lines(f"stopped waiting; {note}", remedy), 130)


def poll_until_done(client: Client, pending: PendingCheck, *, quiet: bool) -> ClusterStatus:
    """Poll the status until `pending` returns None, and return that status.

    Shows the progress unless `quiet`. Ends the command if the wait stays blocked, or if the daemon
    goes away.
    """
    began = time.monotonic()
    blocked_since = None
    with open_spinner(quiet=quiet) as show_progress:
        while True:
            try:
                status = client.status()
                text = pending(status)
                blocked_since = None
            except CannotProceed as error:
                if blocked_since is None:
                    blocked_since = time.monotonic()
                if time.monotonic() - blocked_since > GIVE_UP_AFTER_S:
                    raise GaveUp(str(error)) from error
                text = "planning"
            if not text:
                return status
            show_progress(text)
            interval_s = max(MIN_POLL_INTERVAL_S, POLL_DELAY * (time.monotonic() - began))
            time.sleep(min(interval_s, POLL_INTERVAL_S))


def list_peer_names(status: ClusterStatus) -> list[str]:
    """Return the names of the other nodes that are alive."""
    alive = (node for node in status.nodes if node.state == "alive")
    return [sanitize(node.name) for node in alive if node.id != status.self_id]


def wait_for_peers(client: Client) -> None:
    """Wait until a node that has just joined is connected with a member, and say with whom."""
    deadline = time.monotonic() + CONNECT_TIMEOUT_S

    def pending(status: ClusterStatus) -> str | None:
        if list_peer_names(status):
            return None
        if status.outdated:
            machine = status.outdated[0]
            why = sanitize(f"{machine.name} {machine.problem}; {machine.remedy}")
            raise CannotProceed(f"{why}. The join then completes by itself")
        if time.monotonic() > deadline:
            why = "; ".join(map(sanitize, status.hints)) or "run `pxd doctor` to find out why"
            raise CannotProceed(
                "this machine has the cluster key but cannot connect to any other machine yet. It "
                f"will keep trying: {why}"
            )
        return "connecting to the other machines"

    with exit_on_ctrl_c("this machine keeps trying to connect"):
        status = poll_until_done(client, pending, quiet=False)
    print(f"Joined the cluster with {format_list(list_peer_names(status))}.")


@contextlib.contextmanager
def poll_in_background(
    client: Client, describe: Callable[[ClusterStatus], str | Progress], *, quiet: bool
) -> Iterator[None]:
    """Show `describe(status)` from a thread while the `with` block waits for the daemon."""
    began = time.monotonic()
    done = threading.Event()

    def watch() -> None:
        if done.wait(SPINNER_DELAY_S):
            return
        with open_spinner(quiet=quiet) as show_progress:
            while not done.wait(POLL_INTERVAL_S):
                # Off a terminal every change prints a line, so leave the time out.
                elapsed = f" ({time.monotonic() - began:.0f} s)" if sys.stderr.isatty() else ""
                with contextlib.suppress(CommandError):
                    state = describe(client.status())
                    show_progress(state + elapsed if isinstance(state, str) else state)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        done.set()
        watcher.join()


def append_loading_stages(text: str, status: ClusterStatus) -> str:
    """Return `text`, followed by any loading stages: "...; qwen3:8b: ben 1–16 loading, 40%"."""
    by_model: dict[str, list[str]] = {}
    for node in status.nodes:
        for stage in node.stages:
            if stage.state == "loading":
                by_model.setdefault(sanitize(stage.model), []).append(
                    _format_loading_stage(node, stage)
                )
    descriptions = [f"{model}: {', '.join(parts)}" for model, parts in by_model.items()]
    return "; ".join([text, *descriptions])


def _format_loading_stage(node: NodeView, stage: StageReport) -> str:
    name = f"{node.name} {node.label(stage.device)}".strip()
    who = f"{sanitize(name)} {format_layer_range(stage.start, stage.end)}"
    why = f" ({sanitize(stage.reason)})" if stage.reason else ""
    return f"{who} loading, {stage.progress:.0%}{why}"
