"""Puts into words what a stage does without."""

from pxd.cluster.records import FailureCause, FastPath
from pxd.views.formats import clean

_CAUSES: dict[FailureCause, str] = {
    "trial": "loading failed with it enabled",
    "load": "loading failed",
    "steps": "steps kept failing",
    "crash": "its engine kept crashing",
    "hang": "its engine kept hanging",
    "health-check": "health checks kept failing",
}


def left_out(paths: tuple[FastPath, ...], resume: str) -> list[str]:
    """A clause for each reason why a stage does without some `paths`. `resume` is a command."""
    names: dict[tuple[FailureCause | None, str], list[str]] = {}
    for path in paths:
        if path.reason:
            names.setdefault((path.cause, clean(path.reason)), []).append(clean(path.name))
    return [
        f"runs without {' and '.join(some)}: "
        + (f"{_CAUSES[cause]} ({reason}). `{resume}` tries again" if cause else reason)
        for (cause, reason), some in names.items()
    ]
