"""Refuses `trusted-link` and an impossible `tp` when they are typed, and ignores saved ones.

Both were valid once, and an update must not keep a machine from starting.
"""

import os
from itertools import pairwise

from msgspec.structs import replace

from pxd.cli.options import UsageError
from pxd.machine.process.self_restart import RESTART_MODE_VAR
from pxd.settings import LAUNCHD_LABEL, Settings

REMOVED_OPTION = "trusted-link"
WHY_REMOVED = "it was for tensor parallelism across machines, which pxd no longer has"


def is_command_line_saved() -> bool:
    """Whether a restart, systemd or launchd has started this process, and not a person."""
    is_launchd = os.environ.get("XPC_SERVICE_NAME") == LAUNCHD_LABEL
    return is_launchd or RESTART_MODE_VAR in os.environ or "NOTIFY_SOCKET" in os.environ


def drop_removed_option(args: list[str]) -> list[str]:
    """Return a saved command line without that option. Raises `UsageError` if it was typed."""
    flag = f"--{REMOVED_OPTION}"
    kept = [
        arg
        for previous, arg in pairwise(["", *args])
        if previous != flag and arg.partition("=")[0] != flag
    ]
    if kept != args and not is_command_line_saved():
        raise UsageError(f"{flag} is gone: {WHY_REMOVED}")
    return kept


def check_tp(settings: Settings) -> None:
    """Raise `UsageError` if this machine cannot honor `--tp`."""
    if problem := _find_tp_problem(settings):
        raise UsageError(f"--tp {settings.tensor_parallel}: {problem}")


def ignore_unusable(settings: Settings, *, has_removed_option: bool) -> tuple[Settings, list[str]]:
    """Return the settings that this machine can honor, and a warning for each other one."""
    problems = {REMOVED_OPTION: WHY_REMOVED} if has_removed_option else {}
    if problem := _find_tp_problem(settings):
        problems["tp"] = problem
        settings = replace(settings, tensor_parallel=1)
    return settings, [
        f"Warning: `{name}` is ignored: {why}. Remove it with `pxd config {name} --unset`, or from "
        "the command that starts pxd."
        for name, why in problems.items()
    ]


def _find_tp_problem(settings: Settings) -> str:
    if settings.tensor_parallel == 1:
        return ""
    # Imported here, so that other commands start faster.
    from pxd.executors.client.joined_gpus import find_tp_problem

    return find_tp_problem(settings)
