"""Starts a local node in the background, for commands that need one."""

__lazy_modules__ = [
    "pxd.cli.commands.node.config_file",
    "pxd.cli.commands.node.service_managers",
    "pxd.cli.commands.node.start_options",
    "pxd.cli.commands.node.welcome",
    "pxd.cli.detach",
]

import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from pxd.cli import progress
from pxd.cli.commands.node.config_file import read_config
from pxd.cli.commands.node.service_managers import START_TIMEOUT_S, ServiceManager, service_manager
from pxd.cli.commands.node.start_options import build_settings, build_start_command
from pxd.cli.commands.node.welcome import warn_if_state_is_dropped
from pxd.cli.detach import start_detached, wait_for_starting_node
from pxd.cli.find_daemon import (
    NotRunning,
    configured_data_dir,
    find_daemon,
    local_data_dir,
    read_daemon_file,
)
from pxd.cli.http_client import Client
from pxd.cli.options import fail
from pxd.settings import DataFiles, absolute_path, data_dir_option


def start_if_needed(node: str | None, data_dir: Path | None) -> Client:
    """Return a client for the selected node. Start the node first if it is local and stopped."""
    try:
        find_daemon(node, data_dir)
    except NotRunning as error:
        if not wait_for_starting_node(error.data_dir):
            warn_if_state_is_dropped(DataFiles(error.data_dir), None)
            if start_service(data_dir) or start_local_node(data_dir, ticket=None):
                stop = f"pxd stop{data_dir_option(error.data_dir)}"
                print(f"Started pxd in the background. `{stop}` stops it.", file=sys.stderr)
    return Client(node, data_dir)


def start_service(data_dir: Path | None) -> bool:
    """Start the service, and wait for it. Return False if the selected node is not a service."""
    if data_dir or os.environ.get("PXD_DATA_DIR"):
        return False
    service_dir = local_data_dir(None)  # Raises if only root may start the service.
    manager = service_manager()
    if not manager.definition.exists():
        return False
    manager.start()
    wait_for_service(manager, service_dir)
    return True


def wait_for_service(manager: ServiceManager, data_dir: Path) -> None:
    """Wait until the service's node is up. Unlike systemd, launchd returns before that."""
    deadline = time.monotonic() + START_TIMEOUT_S
    with progress.open_spinner() as show_progress:
        show_progress("starting pxd")
        while time.monotonic() < deadline:
            with suppress(NotRunning):
                read_daemon_file(data_dir)
                return
            time.sleep(progress.POLL_INTERVAL_S)
    fail(f"pxd did not start; see `{manager.log_command}`")


def start_local_node(data_dir: Path | None, ticket: str | None) -> bool:
    """Start a node in the background, with the options that `pxd config` keeps.

    Returns False if another command has just started it, and so without the ticket.
    """
    root = absolute_path(data_dir or configured_data_dir())
    settings = build_settings(**read_config(root) | {"data_dir": root, "join": ticket})
    # Saved options stay off the command line, where they would hide later changes from a restart.
    return start_detached(settings, build_start_command(root))
