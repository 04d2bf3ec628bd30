"""Explains which fast paths (optional optimizations) a stage has disabled, and why."""

from pxd.cluster.records import FailureCause, FastPath
from pxd.views.formats import sanitize

_CAUSES: dict[FailureCause, str] = {
    "trial": "loading failed with it enabled",
    "load": "loading failed",
    "steps": "steps kept failing",
    "crash": "its engine kept crashing",
    "hang": "its engine kept hanging",
    "health-check": "health checks kept failing",
}


def explain_disabled_fast_paths(paths: tuple[FastPath, ...], resume: str) -> list[str]:
    """Describe the disabled `paths`, one clause per reason. `resume` is the command to retry."""
    names_by_reason: dict[tuple[FailureCause | None, str], list[str]] = {}
    for path in paths:
        if path.reason:
            key = (path.cause, sanitize(path.reason))
            names_by_reason.setdefault(key, []).append(sanitize(path.name))
    clauses = []
    for (cause, reason), names in names_by_reason.items():
        explanation = f"{_CAUSES[cause]} ({reason}). `{resume}` tries again" if cause else reason
        clauses.append(f"runs without {' and '.join(names)}: {explanation}")
    return clauses
