"""Judges a load by its `ValidationResults`, and by those of the stage's earlier loads."""

from msgspec.structs import replace

from pxd.cluster.engine_failure import FailureKind
from pxd.executors.baseline import matches_baseline
from pxd.executors.protocol import ValidationResults
from pxd.pipeline.blame import Ruling
from pxd.stages.failure_events import Load
from pxd.stages.failure_history import FailureHistory


class FaultyStage(Exception):
    """An engine that still runs has failed a check, or a step of the self-test."""

    def __init__(self, kind: FailureKind, detail: str, ruling: Ruling | None = None) -> None:
        super().__init__(detail)
        self.kind: FailureKind = kind
        self.ruling = ruling
        """Set if the failure has been judged already."""


def check_probe(
    load: Load, found: ValidationResults, last: ValidationResults, history: FailureHistory
) -> None:
    """Raise `FaultyStage` if the probe has worked at an earlier load, and does not now."""
    if not matches_baseline(found.baseline, history.get_required_baseline(load)):
        detail = "a test computation gives a different result than before the restart"
        raise FaultyStage("health-check", detail)
    has_worked = last.baseline is not None or history.has_had_baseline(load)
    if has_worked and found.baseline is None and not found.is_probe_excused:
        raise FaultyStage("not-finite", "a test computation worked at an earlier load")


def should_store(found: ValidationResults, reused: ValidationResults) -> bool:
    """The baseline may differ by rounding, which is no reason to write the results again."""
    return reused == ValidationResults() or replace(found, baseline=reused.baseline) != reused
