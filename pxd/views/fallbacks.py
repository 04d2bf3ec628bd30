"""Puts into words what a stage does without, and what may help if no fallback does."""

from pxd.cluster.model_names import called
from pxd.cluster.records import FailureCause, FastPath, NodeRecord
from pxd.models.catalogue import catalogue
from pxd.views.formats import clean

_CAUSES: dict[FailureCause, str] = {
    "trial": "a load failed after it was tried",
    "load": "a load failed",
    "steps": "steps kept failing",
    "crash": "its executor kept crashing",
    "hang": "its executor kept hanging",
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


def other_files(model: str, node: NodeRecord, *, is_gguf: bool) -> str:
    """Name the pull that gets a model in the other format, which another executor runs."""
    for entry in catalogue():
        sources = (entry.name, *(each.id for each in (*entry.gguf, *entry.repositories)))
        if any(called(source, {model: model}) for source in sources):
            for other in entry.repositories if is_gguf else entry.gguf:
                if other.runs_on(node) or other.is_gguf:
                    return f"`pxd pull {other.id}` gets it for another executor"
    if is_gguf:
        return "`pxd pull OWNER/REPO` with its safetensors gets it for another executor"
    return "`pxd pull OWNER/REPO:Q4_K_M` with a GGUF of it gets it for another executor"
