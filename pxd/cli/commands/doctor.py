"""`pxd doctor`: run diagnostics on this node and its network, and suggest fixes."""

import logging
import signal
import sys
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from pxd.api_types.operations import EngineFailureReport
from pxd.cli import progress
from pxd.cli.commands import doctor_view
from pxd.cli.commands.models.options import resolve_model_source
from pxd.cli.commands.node.config_file import read_config
from pxd.cli.find_daemon import NotRunning, configured_data_dir, find_daemon_with_token
from pxd.cli.http_client import Client, DaemonUnreachable
from pxd.cli.options import (
    CommandError,
    DataDir,
    Json,
    Node,
    UsageError,
    build_help,
    print_json,
    warn,
)
from pxd.doctor.findings import DoctorReport, Finding, problem
from pxd.settings import (
    DEMO_MODEL,
    DataFiles,
    ExecutorChoice,
    Settings,
    data_dir_option,
    default_name,
    ensure_usable_home,
    expand_home,
)

HELP = build_help(
    "Run diagnostics on this machine and its connections, and suggest fixes: reachability, "
    "multicast, and mismatched keys, versions or model files. Takes up to ten seconds. If "
    "pxd is not running, it checks only the machine. Exits with 1 if it finds a problem.",
    ("pxd doctor", "this machine"),
    ("pxd doctor --data-dir DIR", "a second pxd on this machine"),
    ("pxd doctor --full > report.txt", "check output and speed, and write a shareable report"),
    ("pxd doctor --full qwen3:8b", "the same, with a pulled model"),
    ("pxd doctor --json", "all findings, also of the checks that passed"),
)


def _examine_without_daemon(
    data_dir: Path, first_finding: Finding, *, silent: bool = False
) -> DoctorReport:
    ensure_usable_home(data_dir)
    import trio

    from pxd.doctor.doctor import examine_without_daemon

    # The findings include what an executor says when it fails.
    logging.getLogger("pxd").setLevel(logging.CRITICAL)
    settings = Settings(data_dir=data_dir, name=default_name())
    return trio.run(
        partial(examine_without_daemon, settings, first_finding, is_unresponsive=silent)
    )


def _examine(node: str | None, data_dir: Path | None) -> DoctorReport:
    """Ask the daemon, or examine this machine alone if its daemon does not run or answer."""
    try:
        daemon = find_daemon_with_token(node, data_dir)
    except NotRunning as error:
        remedy = f"start it:\npxd start{data_dir_option(error.data_dir)}"
        return _examine_without_daemon(error.data_dir, problem("node", error.problem, remedy))
    try:
        return Client(node, data_dir).control("doctor", DoctorReport)
    except DaemonUnreachable:
        text = f"pxd (process {daemon.pid}) is running but does not respond at {daemon.url}"
        directory = data_dir or configured_data_dir()
        remedy = (
            "it may be suspended, or the machine overloaded. If this continues, kill it and "
            f"start it again:\nkill {daemon.pid}\npxd start{data_dir_option(directory)}"
        )
        return _examine_without_daemon(directory, problem("node", text, remedy), silent=True)


def _examine_fully(model: str | None, executor: str, data_dir: Path | None) -> DoctorReport:
    from pxd.doctor.full.models import find_on_disk
    from pxd.doctor.full.report import examine_fully
    from pxd.identity import IdentityError
    from pxd.models.errors import ModelError

    directory = expand_home(data_dir or configured_data_dir())
    local_model = None
    if model and model != DEMO_MODEL:
        try:
            files = DataFiles(directory, read_config(directory).get("models_dir"))
            local_model = find_on_disk(resolve_model_source(model), files)
        except (ModelError, IdentityError) as error:
            raise CommandError(str(error)) from error
    # Treat these signals like Ctrl-C, so that the test nodes stop and the report is written.
    for signum in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signum) != signal.SIG_IGN:
            signal.signal(signum, signal.default_int_handler)
    with progress.open_spinner() as show_progress:
        return examine_fully(local_model, executor, show_progress, _get_engine_failures(data_dir))


def _get_engine_failures(data_dir: Path | None) -> list[EngineFailureReport]:
    """Ask the running pxd, if there is one. The other checks must not depend on that."""
    try:
        return Client(None, data_dir).control("engine-failures", list[EngineFailureReport])
    except NotRunning:
        return []
    except CommandError as error:
        warn(f"the report lacks the failures of the running pxd: {error}")
        return []


def doctor(
    model: Annotated[
        str | None,
        typer.Argument(metavar="MODEL", help="With --full, test this model instead of tiny ones."),
    ] = None,
    full: Annotated[
        bool,
        typer.Option(
            "--full",
            help="Run tiny models on each engine, whole and split in two, and compare their "
            "output and speed with the engine on its own. Takes a few minutes, downloads "
            "nothing, and does not affect a running pxd, whose recent engine failures it adds to "
            "the report. The report contains no names, addresses, paths or prompts.",
        ),
    ] = False,
    executor: Annotated[
        ExecutorChoice,
        typer.Option(
            help="With --full, test only this engine. auto tests all of them, or the one pxd "
            "would use for MODEL."
        ),
    ] = "auto",
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if not full and (model or executor != "auto"):
        raise UsageError("MODEL and --executor need --full")
    if full and node:
        raise UsageError("--full cannot be used with --node")
    try:
        if full:
            report = _examine_fully(model, executor, data_dir)
        else:
            with progress.open_spinner(quiet=not sys.stderr.isatty()) as show_progress:
                show_progress("running diagnostics; this takes a few seconds")
                report = _examine(node, data_dir)
    except KeyboardInterrupt:
        raise typer.Exit(130) from None
    if as_json:
        print_json(report)
    else:
        doctor_view.show(report, show_all=full)
    raise typer.Exit(0 if report.healthy else 1)
