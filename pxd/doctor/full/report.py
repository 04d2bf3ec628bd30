"""Runs all checks, and makes a report of them that has nothing private."""

import contextlib
import getpass
import os
import platform
import re
import socket
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from msgspec.structs import replace

import pxd
from pxd.api_types.operations import EngineFailureReport
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.doctor.findings import DoctorReport, Finding, note, problem
from pxd.doctor.full import model_check
from pxd.doctor.full.daemon_failures import describe_daemon_failures
from pxd.doctor.full.model_check import ModelCheck
from pxd.doctor.full.models import DEPTHS, CheckedModel, write_tiny_model
from pxd.doctor.full.redact import redact, redact_model_name
from pxd.executors.environments import describe_versions, is_installed
from pxd.machine import hardware
from pxd.views.formats import GIB, format_size, pluralize, shorten_device_name


def examine_fully(
    model: CheckedModel | None,
    executor: str,
    show: Callable[[str], None],
    daemon_failures: Sequence[EngineFailureReport] = (),
) -> DoctorReport:
    """Check `model`, or else the tiny models. Errors and Ctrl-C become findings.

    If `executor` is "auto", a given model runs on the executor that a node would choose for it, and
    the tiny models run on every installed one. `daemon_failures` are those of the running pxd.
    """
    began = time.monotonic()
    names = [*_private_names(), *{report.failure.machine for report in daemon_failures}]
    findings = _describe_setup() + describe_daemon_failures(daemon_failures, names, time.time())
    installed = [kind for kind in EXECUTOR_KINDS if is_installed(kind)]
    kinds = installed if executor == "auto" and not model else [executor]
    if model:
        model = model._replace(name=redact_model_name(model.name, names))
    if not installed:
        findings.append(problem("engine", "none is installed", "run `pxd update`"))
    try:
        for kind in kinds:
            if _check_free_memory(kind, findings):
                _check_executor(model, kind, findings, show)
    except KeyboardInterrupt:
        findings.append(problem("report", "it was interrupted, and is incomplete"))
    return DoctorReport(
        node="full check",
        version=pxd.__version__,
        daemon=True,
        healthy=all(finding.level != "problem" for finding in findings),
        seconds=round(time.monotonic() - began, 2),
        findings=tuple(_redact_finding(finding, names) for finding in findings),
    )


def _check_executor(
    model: CheckedModel | None, kind: str, findings: list[Finding], show: Callable[[str], None]
) -> None:
    try:
        with tempfile.TemporaryDirectory(prefix="pxd-doctor-") as directory:
            root = Path(directory)
            tiny = (
                write_tiny_model(name, depths[-1], kind, root) for name, depths in DEPTHS.items()
            )
            models: Iterable[CheckedModel] = [model] if model else tiny
            for checked in models:
                ModelCheck(checked, kind, root, findings, show).run()
    except Exception as error:  # noqa: BLE001 - A report is needed most where nothing works.
        findings.append(problem(kind, f"the check could not continue: {error!r}"))


def _check_free_memory(kind: str, findings: list[Finding]) -> bool:
    """Whether there is memory for one more node. If not, add a finding.

    A running node must not be pushed into swap. Loading checks that the weights fit.
    """
    needed = model_check.NODE_GIB * GIB
    free = hardware.memory_available()
    if free >= needed:
        return True
    text = (
        f"not checked: it needs {format_size(needed)} of memory, and {format_size(free)} are free"
    )
    remedy = "close other programs, or stop pxd with `pxd stop`"
    findings.append(problem(kind, text, remedy))
    return False


def _describe_setup() -> list[Finding]:
    # A kernel's full release may name who built it.
    release = re.split(r"[^\d.]", platform.mac_ver()[0] or platform.release())[0]
    system = f"{platform.system().replace('Darwin', 'macOS')} {release} ({platform.machine()})"
    cores = pluralize(os.cpu_count() or 1, "core")
    memory = format_size(hardware.memory_total())
    versions = [f"Python {platform.python_version()}"]
    if driver := hardware.nvidia_driver():
        versions.append(f"NVIDIA driver {driver}")
    # SGLang has an environment of its own.
    versions += dict.fromkeys(map(describe_versions, ("torch", "sglang")))
    machine = f"{shorten_device_name(hardware.device_name())}, {cores}, {memory}, {system}"
    terms = (
        "error: the difference of log probabilities, at the median token",
        "gap: the largest margin by which the engine prefers another token (limit "
        f"{model_check.MAX_GAP:g})",
    )
    return [note("machine", machine, "", tuple(versions)), note("terms", "in nats", "", terms)]


def _private_names() -> list[str]:
    host = socket.gethostname()
    names = [host, host.partition(".")[0], os.environ.get("SUDO_USER", "")]
    with contextlib.suppress(KeyError, OSError):  # A container's user may have no name.
        names.append(getpass.getuser())
    return names


def _redact_finding(finding: Finding, names: list[str]) -> Finding:
    """Redact a warning or a problem. Other findings never quote other programs."""
    if finding.level in ("ok", "note"):
        return finding
    details = tuple(redact(line, names) for line in finding.details)
    return replace(finding, text=redact(finding.text, names), details=details)
