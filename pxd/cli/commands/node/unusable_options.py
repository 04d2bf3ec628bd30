"""Refuses an impossible `tp` when it is typed, and ignores a saved one.

It was valid once, and an update must not keep a machine from starting.
"""

import os
import sys

from msgspec.structs import replace

from pxd.cli.options import UsageError
from pxd.machine.process.self_restart import RESTART_MODE_VAR
from pxd.settings import LAUNCHD_LABEL, Settings


def is_command_line_saved() -> bool:
    """Whether a restart, systemd or launchd has started this process, and not a person."""
    return is_service() or RESTART_MODE_VAR in os.environ


def is_service() -> bool:
    """Whether systemd or launchd has started this process."""
    return os.environ.get("XPC_SERVICE_NAME") == LAUNCHD_LABEL or "NOTIFY_SOCKET" in os.environ


def check_tp(settings: Settings) -> None:
    """Raise `UsageError` if this machine cannot honor `--tp`."""
    if problem := _find_tp_problem(settings):
        raise UsageError(f"--tp {settings.tensor_parallel}: {problem}")


def ignore_unusable_tp(settings: Settings) -> Settings:
    """Return the settings that this machine can honor, and warn if they differ."""
    if not (problem := _find_tp_problem(settings)):
        return settings
    remedy = "Remove it with `pxd config tp --unset`, or from the command that starts pxd."
    print(f"Warning: `tp` is ignored: {problem}. {remedy}", file=sys.stderr)
    return replace(settings, tensor_parallel=1)


def _find_tp_problem(settings: Settings) -> str:
    if settings.tensor_parallel == 1:
        return ""
    # Imported here, so that other commands start faster.
    from pxd.executors.joined_gpus import find_tp_problem

    return find_tp_problem(settings)
