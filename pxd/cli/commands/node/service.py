"""`pxd service`: have systemd or launchd run a node, and start it with the machine."""

import inspect
import os
import stat
import sys
from itertools import dropwhile
from pathlib import Path
from typing import Any

import typer

import pxd
from pxd.cli import progress
from pxd.cli.autostart import wait_for_service
from pxd.cli.commands.models.pin import pin
from pxd.cli.commands.node.config_file import (
    list_config_options,
    read_config,
    read_saved_values,
    write_option,
)
from pxd.cli.commands.node.service_managers import (
    ServiceManager,
    service_manager,
)
from pxd.cli.commands.node.start_options import (
    CONTEXT_PARAMETER,
    HELP_ALL_PARAMETER,
    SINGLE_FILE,
    build_settings,
    build_start_command,
    build_typer_parameters,
    find_explicit_options,
)
from pxd.cli.commands.node.stop import stop_and_wait
from pxd.cli.commands.node.ticket_input import (
    CommandWithJoin,
    move_ticket_to_environment,
    resolve_join_option,
)
from pxd.cli.commands.node.unusable_options import check_tp
from pxd.cli.commands.node.welcome import warn_if_state_is_dropped
from pxd.cli.find_daemon import NEEDS_SUDO, NotRunning, read_daemon_file
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, build_help, fail, print_wrapped, warn
from pxd.machine.folder_privacy import find_guarded_folder, how_to_allow
from pxd.machine.install_advice import is_from_wheel
from pxd.settings import (
    SERVICE_ADDRESS,
    SERVICE_DATA_DIR,
    Settings,
    absolute_path,
    default_data_dir,
)

INSTALL_HELP = build_help(
    "Install and start a service that runs pxd at boot. With sudo, it is a system-wide "
    "service. Takes the options of `pxd start`, and saves them as `pxd config` does.",
    ("pxd service install", "with your existing keys and models"),
    ("pxd service install --memory 8", "use at most 8 GiB"),
    ("sudo pxd service install --join", "system-wide, and join a cluster"),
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
    manager = service_manager()
    options["join"] = resolve_join_option(options["join"])
    typed = {field: options[field] for field in find_explicit_options(context, options)}
    unit_options = _read_unit_options(context, manager)
    data_dir = _choose_data_dir(unit_options)
    saved = read_config(data_dir) | unit_options
    settings = build_settings(**saved | typed | {"data_dir": data_dir})
    if "tensor_parallel" in typed:
        check_tp(settings)
    command = build_start_command(data_dir)
    if _is_system_wide():
        _check_readable_by_all(pxd.__file__ if command[0] == sys.executable else command[0])
    elif os.getuid() == 0 and "SUDO_UID" in os.environ and not data_dir.exists():
        fail(f"the service could not use {data_dir} if root created it; run this without `sudo`")
    if settings.join:
        move_ticket_to_environment(settings.join)  # May restart this command from the top.
    warn_if_state_is_dropped(settings.files, settings.join)
    if sys.platform == "darwin":
        _warn_of_guarded_folders(settings)
    _carry_over(unit_options, data_dir)

    def before_start() -> None:
        _save_options(data_dir, {field: getattr(settings, field) for field in typed})
        _take_over(manager, data_dir)

    try:
        note = manager.install(command, settings.join, before_start)
    except BaseException:
        _save_options(data_dir, {field: saved.get(field) for field in typed})
        raise
    when = note or "It will start at boot."
    print_wrapped(f"The service is running. {when} `pxd status` shows the cluster.")
    if names := list(read_saved_values(data_dir)):
        print_wrapped(f"Its saved options, which `pxd config` changes: {', '.join(names)}.")
    if settings.join or settings.model:
        wait_for_service(manager, data_dir)
    if settings.join:
        progress.wait_for_peers(Client(None, data_dir))
    if settings.model:
        pin(settings.model, only=True, data_dir=data_dir)


def _warn_of_guarded_folders(settings: Settings) -> None:
    """Warn if models are where macOS lets the terminal read them, but not a service."""
    from pxd.store.disk.disk import Disk  # Imported here, so that other commands start faster.

    disk = Disk(settings.files.store)
    disk.load()
    paths = [settings.data_dir, disk.root, *(blob.path for blob in disk.blobs.values())]
    if settings.model and os.path.isabs(settings.model):
        paths.append(Path(settings.model))
    if folders := sorted({str(folder) for folder in map(find_guarded_folder, paths) if folder}):
        warn(
            f"pxd has models in {', '.join(folders)}, where macOS lets a service read only with "
            f"your consent. If you have not given it yet, {how_to_allow()}."
        )


def _is_system_wide() -> bool:
    return os.getuid() == 0 and sys.platform != "darwin"


def _choose_data_dir(unit_options: dict[str, Any]) -> Path:
    if _is_system_wide():
        return SERVICE_DATA_DIR
    chosen = os.environ.get("PXD_DATA_DIR") or unit_options.get("data_dir") or default_data_dir()
    return absolute_path(Path(chosen))


def _read_unit_options(context: typer.Context, manager: ServiceManager) -> dict[str, Any]:
    """Return the options on the service's command line, where earlier versions kept them."""
    if not manager.definition.exists():
        return {}
    root: Any = context.find_root()
    start = root.command.get_command(root, "start")
    arguments = list(dropwhile(lambda word: word != "start", manager.read_command()))[1:]
    parsed = start.make_context(
        "start", arguments, ignore_unknown_options=True, allow_extra_args=True
    )
    if parsed.args:
        warn(f"The service had unknown options, which are dropped: {' '.join(parsed.args)}")
    fields = ["data_dir", *(entry.field for entry in list_config_options().values())]
    return {
        field: parsed.params[field]
        for field in fields
        if parsed.get_parameter_source(field).name == "COMMANDLINE"
    }


def _carry_over(unit_options: dict[str, Any], data_dir: Path) -> None:
    before = read_saved_values(data_dir) if unit_options else {}
    for name in _save_options(data_dir, unit_options):
        value = read_saved_values(data_dir)[name]
        replaced = f", in place of {before[name]}" if before.get(name, value) != value else ""
        print_wrapped(f"Saved the service's earlier option: {name} = {value}{replaced}.")


def _save_options(data_dir: Path, values: dict[str, Any]) -> list[str]:
    """Save those fields of `Settings` that config.toml takes, and return their names there."""
    options = list_config_options()
    names = [name for name in options if options[name].field in values]
    for name in names:
        write_option(data_dir, name, values[options[name].field])
    return names


def save_unit_options(context: typer.Context, manager: ServiceManager) -> Path:
    """Keep a service's options before it is removed, and return its data directory."""
    unit_options = _read_unit_options(context, manager)
    data_dir = _choose_data_dir(unit_options)
    _carry_over(unit_options, data_dir)
    return data_dir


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
    "install", cls=CommandWithJoin, help=INSTALL_HELP, short_help="Install and start the service."
)(install)


@app.command("uninstall")
def uninstall(context: typer.Context) -> None:
    """Stop and remove the service, keeping keys and models."""
    manager = _require_service()
    save_unit_options(context, manager)
    manager.uninstall()
    print_wrapped("Removed the service. Your keys, options and models are kept for `pxd start`.")


@app.command("status")
def status() -> None:
    """Check that the service is running; exit code 0 if so."""
    manager = _require_service()
    if (pid := manager.pid()) is None:
        fail(f"the service is not running; see `{manager.log_command}`. `pxd restart` starts it")
    print(f"The service is running (process {pid}).")
