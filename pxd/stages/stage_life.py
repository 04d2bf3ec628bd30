"""Follows one stage through its processes: what memory it holds, when it is checked, and why a
process has to end.

Between steps, health checks repeat a test computation and compare the result with the baseline from
the load. A stage that is not used is not checked.
"""

import math

from msgspec.structs import replace

from pxd.cluster.engine_failure import FailureKind
from pxd.cluster.plans import EARLY_PREFIX, StagePlan
from pxd.cluster.records import MAX_OFFLOAD_S
from pxd.executors.baseline import matches_baseline
from pxd.executors.protocol import ValidationResults
from pxd.pipeline.blame import Ruling
from pxd.stages.assignment import Assignment
from pxd.stages.failure_events import Load
from pxd.stages.failure_history import FailureHistory

SHRINK_TIMEOUT_S = MAX_OFFLOAD_S + 20.0
"""How long other stages wait for the memory of a KV cache that shrinks."""
CHECK_EVERY_S = 60.0
"""The time between two health checks of a stage that is in use. There is also one at every load,
and one after a failed step."""


class FaultyStage(Exception):
    """An engine that still runs has failed a check, or a step of the self-test."""

    def __init__(self, kind: FailureKind, detail: str, ruling: Ruling | None = None) -> None:
        super().__init__(detail)
        self.kind: FailureKind = kind
        self.ruling = ruling
        """Set if the failure has been judged already."""


class StageLife:
    """Each process passes `on_load_started`, perhaps `on_loaded`, and `on_process_ended`. It has to
    end once `fault` or `reload_reason` is set."""

    def __init__(self, assignment: Assignment) -> None:
        self.assignment = assignment
        self.fault: FaultyStage | None = None
        self.reload_reason: str | None = None
        """Completes the sentence "it is reloading ...", until the next load has passed."""
        self.may_be_corrupt = False
        """Whether results may have been wrong. The next load then repeats all checks."""
        self.shrink_deadline = -math.inf
        self._held_bytes = 0  # the largest budget that the KV cache may still use
        self._is_awaited = False
        self._step_fault: FaultyStage | None = None  # the first since the last health check
        self._checked_at = math.inf  # infinite while a check runs
        self._check_interval_s = math.inf

    @property
    def is_over_budget(self) -> bool:
        """Whether others have to wait for its KV cache to shrink."""
        return self._is_awaited and self._held_bytes > self.assignment.stage.kv_bytes

    def resize(self, stage: StagePlan, now: float) -> None:
        if stage.kv_bytes < self.assignment.stage.kv_bytes:
            self.shrink_deadline = now + SHRINK_TIMEOUT_S
        self._held_bytes = max(self._held_bytes, stage.kv_bytes)
        self.assignment = replace(self.assignment, stage=stage)

    def on_cache_fits(self) -> None:
        """Note that the KV cache keeps to its present budget."""
        self._held_bytes = self.assignment.stage.kv_bytes

    def on_load_started(self) -> None:
        self.fault = self._step_fault = None
        self.on_cache_fits()
        # A small model is not to wait for the whole load of a large one. But the budget of an early
        # stage dates from before the daemon's start, and may be far too large.
        self._is_awaited = self.assignment.pipeline.id.startswith(EARLY_PREFIX)

    def choose_reusable(self, last: ValidationResults) -> ValidationResults:
        """Return the results of the last load that spare the next one its validations."""
        return ValidationResults() if self.may_be_corrupt else last

    def on_loaded(self, now: float) -> None:
        """Note that the load has passed its checks, which count as a health check."""
        self.reload_reason = None
        self.may_be_corrupt = False
        self._is_awaited = True
        self._checked_at = now
        self._check_interval_s = math.inf

    def on_process_ended(self) -> None:
        self._is_awaited = False

    def request_reload(self, why: str, *, corrupt: bool) -> None:
        """The old process is `corrupt` if it may have computed wrong results."""
        self.reload_reason = why
        self.may_be_corrupt |= corrupt

    def on_step(self) -> None:
        self._check_interval_s = min(self._check_interval_s, CHECK_EVERY_S)

    def on_step_failed(self, fault: FaultyStage, *, is_final: bool) -> None:
        """Unless the failure `is_final`, a health check shows whether the engine has survived."""
        if is_final:
            self.fault = self.fault or fault
        else:
            self._step_fault = self._step_fault or fault
            self._check_interval_s = 0.0

    def start_check_if_due(self, now: float) -> bool:
        """Return whether to run a health check now, after which `on_checked` follows."""
        is_due = now >= self._checked_at + self._check_interval_s
        if is_due:
            self._checked_at = self._check_interval_s = math.inf
        return is_due

    def on_checked(self, problem: str, now: float, *, has_raised: bool) -> None:
        """Take the result of a health check, whose `problem` is empty if it has passed."""
        self._checked_at = now
        step_fault, self._step_fault = self._step_fault, None
        if problem and not self.fault:
            # CUDA only repeats the step's error.
            is_echo = step_fault is not None and has_raised
            self.fault = step_fault if is_echo else FaultyStage("health-check", problem)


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
