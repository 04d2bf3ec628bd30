"""Checks whether the processes that read models run in a sandbox."""

import sys
from pathlib import Path

from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.machine.process.sandbox import ENV_VAR, is_turned_off, landlock_version, system_paths


def check_sandbox(data_dir: Path) -> list[Finding]:
    no_sandbox = "models are read without a sandbox"
    if is_turned_off():
        return [findings.note("sandbox", f"{no_sandbox}: {ENV_VAR} is off", f"unset {ENV_VAR}")]
    version = landlock_version()
    if not version:
        remedy = "use Linux 5.13 or later, with landlock in the kernel's option `lsm`"
        text = f"{no_sandbox}: this system does not offer Landlock"
        return [findings.note("sandbox", text, remedy if sys.platform == "linux" else "")]
    for path in (*system_paths(), Path("/dev/shm")):
        if data_dir.resolve().is_relative_to(path):
            text = f"the sandbox does not hide this machine's keys: it lets all of {path} be read"
            return [findings.warning("sandbox", text, "choose another --data-dir")]
    return [findings.ok("sandbox", f"models are read in a sandbox (Landlock, ABI {version})")]
