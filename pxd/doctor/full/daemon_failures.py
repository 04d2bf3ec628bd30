"""Turns the running daemon's engine failures into findings for the report.

The checks of `pxd doctor --full` run on one machine, and mostly with tiny models. They may all pass
while the owner's real model keeps crashing, and the report is all that a maintainer gets.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from pxd.api_types.operations import EngineFailureReport
from pxd.doctor.findings import Finding, warning
from pxd.doctor.full.redact import redact_model_name
from pxd.machine.process.child_process import LAST_OUTPUT
from pxd.settings import FAST_PATHS
from pxd.views.engine_failures import describe_failure
from pxd.views.formats import format_duration, format_list

MAX_FINDINGS = 8


def describe_daemon_failures(
    reports: Sequence[EngineFailureReport], private_names: Iterable[str], now: float
) -> list[Finding]:
    """Return a warning for each of the latest distinct failures, the oldest first.

    The caller must still redact them. `now` is in seconds since the epoch.
    """
    names = list(private_names)
    repeats: dict[object, list[EngineFailureReport]] = {}
    for report in reports:
        failure = report.failure
        key = report.model, replace(failure, detail=""), report.is_at_load, report.left_out
        repeats[key] = [*repeats.pop(key, ()), report]
    return [_describe(group, names, now) for group in list(repeats.values())[-MAX_FINDINGS:]]


def _describe(repeats: Sequence[EngineFailureReport], names: list[str], now: float) -> Finding:
    latest = repeats[-1]
    # The details have the output line by line, and in full.
    what = latest.failure.detail.partition(LAST_OUTPUT)[0]
    failure = replace(latest.failure, machine="this machine", detail=what)
    facts = [
        "while loading" if latest.is_at_load else "while serving",
        f"without {format_list(sorted(latest.left_out), len(FAST_PATHS))}"
        if latest.left_out
        else "",
        f"{len(repeats)} times" if len(repeats) > 1 else "",
        f"last {format_duration(max(1.0, now - latest.at))} ago",
    ]
    text = describe_failure(redact_model_name(latest.model, names), failure)
    # A traceback underlines parts of its lines, which is of no use once they are indented anew.
    output = [line for line in latest.output if line.strip("^~")]
    return warning("running pxd", text, details=(", ".join(filter(None, facts)), *output))
