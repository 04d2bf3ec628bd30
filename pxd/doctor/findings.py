"""Defines the doctor's findings, each with a text in plain words and a remedy."""

from functools import partial
from typing import Literal

import msgspec

Level = Literal["ok", "note", "warning", "problem"]


class Finding(msgspec.Struct, frozen=True):
    level: Level
    check: str
    """What was checked, as a machine-readable name."""
    text: str
    remedy: str = ""
    """What to do, in one line. Further lines are commands to copy as they are."""
    details: tuple[str, ...] = ()
    """Additional lines, such as measurements."""


class DoctorReport(msgspec.Struct, frozen=True, kw_only=True):
    node: str
    version: str
    daemon: bool
    """Whether a daemon ran the checks."""
    healthy: bool
    """Whether none of the findings is a problem."""
    seconds: float
    """How long the checks took."""
    findings: tuple[Finding, ...]


ok = partial(Finding, "ok")
note = partial(Finding, "note")
"""Worth knowing, but nothing to worry about."""
warning = partial(Finding, "warning")
"""Something works, but not as well as it could."""
problem = partial(Finding, "problem")
"""Part of the node's job does not work."""
