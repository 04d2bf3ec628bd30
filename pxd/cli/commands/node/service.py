"""`pxd service`: have systemd or launchd run a node, and start it with the machine."""

import inspect
import os
import stat
import sys
from pathlib import Path
from typing import Any

import msgspec
import typer

from pxd.cli.autostart import wait_for_service
from pxd.cli.commands.models.pin import pin
from pxd.cli.commands.node.service_managers import (
    STOP_TIMEOUT_S,
    ServiceManager,
    service_manager,
)
from pxd.cli.commands.node.start import move_ticket_to_environment
from pxd.cli.commands.node.start_options import (
    CONTEXT_PARAMETER,
    HELP_ALL_PARAMETER,
    SINGLE_FILE,
    BriefHelp,
    build_settings,
    build_start_command,
    build_typer_parameters,
    find_explicit_options,
)
from pxd.cli.commands.node.stop import stop_and_wait
from pxd.cli.commands.node.unusable_options import check_tp
from pxd.cli.commands.node.welcome import warn_if_state_is_dropped
from pxd.cli.find_daemon import NEEDS_SUDO, NotRunning, read_daemon_file
from pxd.cli.options import CommandError, UsageError, build_help, fail, print_wrapped
from pxd.machine.install_advice import is_from_wheel
from pxd.settings import SERVICE_ADDRESS, SERVICE_DATA_DIR

INSTALL_HELP = build_help(
    "Install and start a service that runs pxd at boot. With sudo, it is a system-wide "
    "service. Takes the options of `pxd start`; run it again to change them.",
    ("pxd service install", "with your existing keys and models"),
    ("pxd service install --memory 8", "use at most 8 GiB"),
    ("sudo pxd service install --join TICKET", "system-wide, and join a cluster"),
)

app = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


def _require_service() -> ServiceManager:
    manager = service_manager()
    if not manager.definition.exists():
        if SERVICE_ADDRESS.exists() and os.getuid() != 0:
            raise CommandError(NEEDS_SUDO)
        raise CommandError("the service is not installed; run `pxd service install`")
    return manager


def install(context: typer.Context, **options: Any) -> None:
    del options["help_all"]
    is_system_wide = os.getuid() == 0 and sys.platform != "darwin"
    settings = build_settings(**options, data_dir=SERVICE_DATA_DIR if is_system_wide else None)
    check_tp(settings)
    if settings.leave_timeout >= STOP_TIMEOUT_S:
        raise UsageError(
            f"--leave-timeout must be under {STOP_TIMEOUT_S} s, when the system kills the service"
        )
    # The cluster remembers its models. With `--model`, the service would pin that model again at
    # each start, and override later choices.
    service_settings = msgspec.structs.replace(settings, model=None)
    command = build_start_command(
        service_settings, find_explicit_options(context, options) - {"model"}
    )
    if is_system_wide:
        _check_readable_by_all(command[0])
    manager = service_manager()
    if settings.join:
        move_ticket_to_environment(settings.join)  # May restart this command from the top.
    warn_if_state_is_dropped(settings.files, settings.join)
    note = manager.install(command, settings.join, lambda: _take_over(manager, settings.data_dir))
    when = note or "It will start at boot."
    print_wrapped(f"The service is running. {when} `pxd status` shows the cluster.")
    if settings.model:
        wait_for_service(manager, settings.data_dir)
        pin(settings.model, only=True, data_dir=settings.data_dir)


def _check_readable_by_all(program: str) -> None:
    """Fail if the system service, which runs as another user, could not reach `program`."""
    directories = Path(program).parents
    if not all(path.stat().st_mode & stat.S_IXOTH for path in directories):
        remedy = "install pxd with `sudo scripts/install`"
        if SINGLE_FILE:
            remedy = "move it to /usr/local/bin"
        elif is_from_wheel():
            remedy = "install pxd in a directory that all users can read, such as /opt"
        fail(f"the service would not be able to read {program}; {remedy}")


def _take_over(manager: ServiceManager, data_dir: Path) -> None:
    """Stop a pxd that runs outside the service."""
    try:
        pid = read_daemon_file(data_dir).pid
    except NotRunning:
        return
    if pid != manager.pid():
        print_wrapped(
            "The service takes over from the running pxd. It uses the options of this command and "
            "of `pxd config`, not those of an earlier `pxd start`."
        )
        stop_and_wait(None, data_dir)


# Typer reads the options from the signature. A service has no --data-dir, so that other commands
# always find it.
install.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
    [
        CONTEXT_PARAMETER,
        *(parameter for parameter in build_typer_parameters() if parameter.name != "data_dir"),
        HELP_ALL_PARAMETER,
    ]
)
app.command(
    "install", cls=BriefHelp, help=INSTALL_HELP, short_help="Install and start the service."
)(install)


@app.command("uninstall")
def uninstall() -> None:
    """Stop and remove the service, keeping keys and models."""
    _require_service().uninstall()
    print_wrapped("Removed the service. Your keys and models are kept for `pxd start`.")


@app.command("status")
def status() -> None:
    """Check that the service is running; exit code 0 if so."""
    manager = _require_service()
    if (pid := manager.pid()) is None:
        fail(f"the service is not running; see `{manager.log_command}`. `pxd restart` starts it")
    print(f"The service is running (process {pid}).")
