"""`pxd start`: run a daemon until it is stopped.

The command line and the environment override config.toml, which overrides the defaults. The
options are defined in `start_options.py`.
"""

__lazy_modules__ = ["pxd.api_types.status", "pxd.cli.detach"]

import inspect
import os
import sys
import traceback
from collections.abc import Container
from functools import partial
from typing import Annotated, Any

import typer

from pxd.api_types.status import StartupInfo
from pxd.cli.commands.node import welcome
from pxd.cli.commands.node.config_file import list_config_options, read_config
from pxd.cli.commands.node.data_format import mark_format
from pxd.cli.commands.node.start_command import format_start_command
from pxd.cli.commands.node.start_options import (
    CONTEXT_PARAMETER,
    HELP_ALL_PARAMETER,
    PATH_OPTIONS,
    build_settings,
    build_typer_parameters,
    find_explicit_options,
)
from pxd.cli.commands.node.ticket_input import (
    JOIN_ENV,
    move_ticket_to_environment,
    resolve_join_option,
)
from pxd.cli.commands.node.unusable_options import (
    check_tp,
    ignore_unusable_tp,
    is_command_line_saved,
)
from pxd.cli.detach import run_detached, wait_for_starting_node
from pxd.cli.find_daemon import configured_data_dir
from pxd.cli.options import build_help, fail
from pxd.identity import IdentityError, explain_held_lock
from pxd.machine.process import log_output, open_files, self_restart
from pxd.machine.process.background_stream import write_output_in_background
from pxd.machine.process.lean_imports import import_numpy_without_threads, import_quickly
from pxd.machine.process.working_directory import leave_working_directory
from pxd.settings import (
    Settings,
    StartupError,
    data_dir_option,
    ensure_usable_home,
    expand_home,
)

HELP = build_help(
    "Start pxd on this machine. It runs in the foreground until Ctrl-C or `pxd stop`. A machine "
    "remembers its cluster and rejoins it on later starts. `pxd config` saves options.",
    ("pxd start --detach", "run in the background"),
    ("pxd start --join", "join a cluster; asks for its ticket"),
    ("pxd start --memory 8GB", "use at most 8 GB"),
    ("pxd start --model qwen3:8b", "start with this model pinned"),
)

CRASHED = "pxd has crashed; this is a bug"

_Detach = Annotated[bool, typer.Option("--detach", "-d", help="Run in the background.")]


def start(context: typer.Context, *, detach: _Detach = False, **options: Any) -> None:
    del options["help_all"]
    options["join"] = resolve_join_option(options["join"])
    is_typed = not is_command_line_saved()
    restart_mode = os.environ.pop(self_restart.RESTART_MODE_VAR, None)
    if restart_mode:
        # The cluster remembers its models, and people may have chosen others since.
        options["model"] = None
    explicit = find_explicit_options(context, options)
    saved = read_config(expand_home(options["data_dir"] or configured_data_dir()))
    from_config = {name: value for name, value in saved.items() if name not in explicit}
    settings = build_settings(**(options | from_config))
    if is_typed and "tensor_parallel" in explicit:
        check_tp(settings)
    if restart_mode == self_restart.DRY_RUN:
        overridden = {name for name in explicit & saved.keys() if options[name] != saved[name]}
        _check_restart(settings, overridden)
        return
    is_plain_detach = detach and not _has_new_options(context, explicit)
    if is_plain_detach and wait_for_starting_node(settings.data_dir):
        _print_already_running(settings)
        return
    if settings.join:
        move_ticket_to_environment(settings.join)  # May restart this command from the top.
    settings = ignore_unusable_tp(settings)
    if detach:
        welcome.warn_if_state_is_dropped(settings.files, settings.join)
        command = [part for part in sys.orig_argv if part not in ("--detach", "-d")]
        if not run_detached(settings, command):
            if not is_plain_detach:
                fail(explain_held_lock(settings.files.lock))
            _print_already_running(settings)
    else:
        self_restart.anchor_command(_format_changed_paths(settings, options, explicit))
        _run_in_foreground(settings, format_start_command(context, settings, explicit))


# Typer reads the options from the signature.
_DETACH = inspect.signature(start).parameters["detach"]
start.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
    [CONTEXT_PARAMETER, _DETACH, *build_typer_parameters(), HELP_ALL_PARAMETER]
)


def _print_already_running(settings: Settings) -> None:
    status_command = f"pxd status{data_dir_option(settings.data_dir)}"
    print(f"pxd is already running. `{status_command}` shows the cluster.")


def _format_changed_paths(
    settings: Settings, options: dict[str, Any], explicit: Container[str]
) -> list[str]:
    """Return the options that were given with a relative path, with the absolute one."""
    return [
        f"--{name.replace('_', '-')}={getattr(settings, name)}"
        for name in PATH_OPTIONS
        if name in explicit and options[name] != getattr(settings, name)
    ]


def _has_new_options(context: typer.Context, explicit: set[str]) -> bool:
    """Whether the command asks for more than the daemon that `pxd run` starts in this shell."""
    inherited = {"data_dir"}
    source = context.get_parameter_source("models_dir")
    if source and source.name == "ENVIRONMENT":
        inherited.add("models_dir")
    return bool(explicit - inherited)


def _check_restart(settings: Settings, overridden: Container[str]) -> None:
    """Fail if a node could not start, and print the saved options that it would not use."""
    from pxd.daemon import node, startup  # noqa: F401 - an update may have broken them

    try:
        startup.load_tls_context(settings)
    except StartupError as error:
        fail(str(error))
    print(*(name for name, entry in list_config_options().items() if entry.field in overridden))


def _on_started(settings: Settings, started: StartupInfo) -> None:
    mark_format(settings.data_dir)
    stop_hint = "Press Ctrl-C to stop, or twice to stop without waiting for other machines."
    welcome.print_welcome(settings, started, stop_hint)


def _describe_first_error(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return " ".join(f"{type(error).__name__}: {error}".split())


def _run_in_foreground(settings: Settings, start_command: str) -> None:
    # Executors inherit the environment, and do not need the ticket.
    os.environ.pop(JOIN_ENV, None)
    ensure_usable_home(settings.data_dir)
    leave_working_directory()
    write_output_in_background()
    open_files.raise_limit()
    log_output.set_up(settings.log_level)
    import_numpy_without_threads()
    import_quickly("pxd.daemon.run_daemon")
    import trio

    from pxd.daemon import run_daemon

    try:
        started = partial(_on_started, settings)
        should_restart = trio.run(
            partial(run_daemon.run, settings, started=started, start_command=start_command)
        )
        if should_restart:
            from pxd.p2p.address.address_book import has_saved_peers

            # Once it has joined, it remembers the cluster, which may have another key by now.
            has_joined = has_saved_peers(settings.files.peers)
            self_restart.replace_process(None if has_joined else settings.join)
    except (IdentityError, StartupError) as error:
        log_output.log_fatal(f"pxd cannot start: {error}")
        fail(str(error))
    except Exception as error:  # noqa: BLE001 - it is printed, and the process ends
        log_output.log_fatal(CRASHED, error)
        traceback.print_exception(error)
        # `pxd start --detach` shows the last line, and that of a group's trace is only dashes.
        fail(f"{CRASHED}: {_describe_first_error(error)}")
