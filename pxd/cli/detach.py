"""Runs a daemon in the background, where it outlives its terminal."""

__lazy_modules__ = ["pxd.api_types.status"]

import os
import select
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import typer

from pxd.api_types.status import StartupInfo
from pxd.cli import progress
from pxd.cli.commands.node import welcome
from pxd.cli.find_daemon import NotRunning, read_daemon_file
from pxd.cli.http_client import Client
from pxd.cli.options import fail
from pxd.machine.process.notify import READY_PIPE_VAR
from pxd.settings import DataFiles, Settings

POLL_S = 0.2
LOCK_TIMEOUT_S = 120.0


def run_detached(settings: Settings, command: list[str]) -> None:
    """Start a daemon in the background, and print how to use it."""
    start_detached(settings, command)
    client = Client(None, settings.data_dir)
    if settings.join:
        progress.wait_for_peers(client)
    started = client.control("started", StartupInfo)
    welcome.print_welcome(settings, started, "`pxd logs` shows its log, and `pxd stop` stops it.")


def start_detached(settings: Settings, command: list[str]) -> None:
    """Run `command` in a session of its own, and return when its daemon is up. Its log goes into
    the data directory."""
    from pxd.identity import IdentityError, prepare_data_dir

    try:
        prepare_data_dir(settings.data_dir)
    except IdentityError as error:
        fail(str(error))
    ticket_env = {"PXD_JOIN": settings.join} if settings.join else {}
    settings.files.log.touch(0o600)
    reader, writer = os.pipe()
    with settings.files.log.open("a+b") as log, open(reader, "rb", buffering=0) as ready_pipe:
        log_offset = log.tell()
        with open(writer, "wb"):
            daemon = subprocess.Popen(
                command,
                env=os.environ | ticket_env | {READY_PIPE_VAR: str(writer)},
                pass_fds=[writer],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,
            )
        try:
            has_started = _wait_until_up(settings.data_dir, daemon, ready_pipe)
        except KeyboardInterrupt:
            daemon.terminate()
            raise typer.Exit(130) from None
        if not has_started:
            log.seek(log_offset)
            last_line = log.read().decode(errors="replace").strip().rpartition("\n")[2]
            fail(f"{last_line.removeprefix('pxd: ')} (from {settings.files.log})")


def _wait_until_up(data_dir: Path, daemon: "subprocess.Popen[bytes]", ready_pipe: BinaryIO) -> bool:
    """Return True once the daemon has published its address, or False if it has ended."""
    with progress.open_spinner() as show_progress:
        show_progress("starting pxd")
        # The pipe closes when the daemon is up or has ended. Only its file tells which.
        pipes = [ready_pipe]
        while not _is_up(data_dir, daemon.pid):
            if daemon.poll() is not None:
                return False
            if select.select(pipes, [], [], POLL_S)[0]:
                pipes = []
    return True


def wait_for_starting_node(data_dir: Path) -> bool:
    """Wait for a daemon that has locked the data directory, and return whether it came up."""
    from pxd.identity import IdentityError, lock_data_dir

    lock = DataFiles(data_dir).lock
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    with progress.open_spinner() as show_progress:
        while lock.exists() and time.monotonic() < deadline:
            with suppress(IdentityError), lock_data_dir(lock):
                return False  # The lock is free, so no daemon is starting.
            with suppress(NotRunning):
                read_daemon_file(data_dir)
                return True
            show_progress("waiting for pxd to start")
            time.sleep(POLL_S)
    return False


def _is_up(data_dir: Path, pid: int) -> bool:
    """Whether the daemon with that process id has published its address."""
    with suppress(NotRunning):
        return read_daemon_file(data_dir).pid == pid
    return False
