"""Explains which fast paths (optional optimizations) a stage has disabled, or could disable."""

from pxd.cluster.reports import FailureCause, FastPath
from pxd.settings import FAST_PATHS
from pxd.views.formats import sanitize
from pxd.views.messages import with_lines

_CAUSES: dict[FailureCause, str] = {
    "trial": "loading failed with it enabled",
    "load": "loading failed",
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
        explanation = (
            with_lines(f"{_CAUSES[cause]} ({reason})", f"Try again: `{resume}`")
            if cause
            else reason
        )
        clauses.append(f"runs without {' and '.join(names)}: {explanation}")
    return clauses


def suggest_disabling(paths: tuple[FastPath, ...]) -> str:
    """Say what the owner could try if a stage with these `paths` keeps failing."""
    in_use = [path.name for path in paths if not path.reason and path.name in FAST_PATHS]
    if not in_use:
        return "Test the engine on that machine: `pxd doctor --full`"
    return (
        "If this continues, turn off optimizations on that machine: "
        f"`pxd config disable {','.join(in_use)}`, then `pxd restart`"
    )
