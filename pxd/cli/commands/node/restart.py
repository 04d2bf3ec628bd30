"""`pxd restart`: restart a node as it was started, and wait until it is back."""

import time
from contextlib import suppress
from typing import Annotated

import typer

from pxd.api_types.operations import Restarting
from pxd.api_types.status import NodeView
from pxd.cli import progress
from pxd.cli.autostart import start_service
from pxd.cli.commands.node.service_managers import START_TIMEOUT_S
from pxd.cli.commands.node.shutdown_watch import ShutdownWatch
from pxd.cli.commands.node.stop import EXIT_GRACE_S, POLL_S
from pxd.cli.find_daemon import (
    NotRunning,
    find_daemon_with_token,
    is_process_running,
    local_data_dir,
)
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, DataDir, build_help, print_wrapped, warn
from pxd.settings import data_dir_option
from pxd.views.formats import format_list, sanitize

HELP = build_help(
    "Restart pxd in place, whether it runs in a terminal, in the background or as a service. "
    "It keeps its command-line options, and picks up `pxd config` changes and updates. Other "
    "machines wait for it. Running requests get as long to finish as with `pxd stop`. Also starts "
    "a stopped service.",
    ("pxd restart", "this machine"),
    ("pxd restart ben", "another machine"),
    ("pxd restart --now", "do not wait for requests"),
)


def restart(
    name: Annotated[
        str | None, typer.Argument(metavar="MACHINE", help="A name from `pxd status`.")
    ] = None,
    now: Annotated[bool, typer.Option("--now", help="Do not wait for requests.")] = False,
    data_dir: DataDir = None,
) -> None:
    try:
        pid = find_daemon_with_token(None, data_dir).pid
    except NotRunning:
        if name or not start_service(data_dir):
            raise
        print("Started the service.")
        return
    client = Client(None, data_dir)
    dir_option = data_dir_option(local_data_dir(data_dir))
    with progress.exit_on_ctrl_c("the restart continues"), progress.open_spinner() as show_progress:
        show_progress("checking that pxd can start again")
        restarting = client.control(
            "restart", Restarting, {"node": name, "now": now}, no_timeout=True
        )
        logs = f"`pxd logs{dir_option}`" if name is None else "`pxd logs` on that machine"
        timeout_s = restarting.within + EXIT_GRACE_S + START_TIMEOUT_S
        deadline = time.monotonic() + timeout_s
        watch = ShutdownWatch()
        while not (restarted := _poll_restart(client, restarting, watch, show_progress)):
            # A restart keeps the process id, so the local process must not end.
            if pid is not None and not is_process_running(pid):
                raise CommandError(f"pxd exited on this machine; see `pxd logs{dir_option}`")
            if time.monotonic() > deadline:
                raise CommandError(
                    f"{restarting.node.name} did not come back within {timeout_s:g} s; see {logs}"
                )
            time.sleep(POLL_S)
    print_wrapped(sanitize(f"{restarted.name} is back, running pxd {restarted.version}."))
    if warning := watch.explain_timeout():
        warn(warning)
    if restarting.overridden:
        options = format_list(
            (f"--{sanitize(option)}" for option in restarting.overridden), limit=16
        )
        print_wrapped(
            f"It was started with {options}, which overrides `pxd config`. To change that, stop "
            "it and start it without those options. For a service, pass the new values to "
            "`pxd service install`."
        )


def _poll_restart(
    client: Client,
    restarting: Restarting,
    watch: ShutdownWatch,
    show_progress: progress.ProgressCallback,
) -> NodeView | None:
    """Return the node if its new process is up. Otherwise show its progress and return None."""
    text = f"waiting for {sanitize(restarting.node.name)} to start"
    with suppress(CommandError):  # This machine's node does not answer while it starts.
        status = client.status()
        for node in status.nodes:
            if node.id == restarting.node.id and node.state == "alive":
                is_new_process = node.started != restarting.started
                if is_new_process:
                    return node
                text = (
                    watch.describe(status, node.id)
                    or f"{sanitize(node.name)} is leaving the cluster"
                )
    show_progress(text)
    return None
