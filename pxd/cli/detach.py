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
from pxd.identity import IdentityError, explain_unusable_dir, is_locked, prepare_data_dir
from pxd.machine.process.notify import READY_PIPE_VAR
from pxd.settings import DataFiles, Settings

POLL_S = 0.2
LOCK_TIMEOUT_S = 120.0


def run_detached(settings: Settings, command: list[str]) -> bool:
    """Call `start_detached`, and if that has started the daemon, print how to use it."""
    if not start_detached(settings, command):
        return False
    client = Client(None, settings.data_dir)
    if settings.join:
        progress.wait_for_peers(client)
    started = client.control("started", StartupInfo)
    welcome.print_welcome(settings, started, "`pxd logs` shows its log, and `pxd stop` stops it.")
    return True


def start_detached(settings: Settings, command: list[str]) -> bool:
    """Run `command` in a session of its own, and wait until a daemon is up. Its log goes into the
    data directory. Return False if the daemon is that of another command, which was faster."""
    try:
        prepare_data_dir(settings.data_dir)
        settings.files.log.touch(0o600)
    except IdentityError as error:
        fail(str(error))
    except OSError as error:
        fail(explain_unusable_dir(settings.data_dir, error))
    ticket_env = {"PXD_JOIN": settings.join} if settings.join else {}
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
        if not has_started and not wait_for_starting_node(settings.data_dir):
            log.seek(log_offset)
            last_line = log.read().decode(errors="replace").strip().rpartition("\n")[2]
            fail(f"{last_line.removeprefix('pxd: ')} (from {settings.files.log})")
    return has_started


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
    lock = DataFiles(data_dir).lock
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    with progress.open_spinner() as show_progress:
        while is_locked(lock) and time.monotonic() < deadline:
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
