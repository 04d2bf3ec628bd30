"""Describes the safer ways to load a model whose load has failed, as immutable values.

Each fallback is the first of these that is left:

1. Leave out the suspected fast paths: the one whose validation broke a load, or all that were used.
2. Use the device's next executor, if that has not refused the model. The node then publishes a
   `Downgrade`, so that the next plan counts on that one's sizes, which may be larger.

The *last resort* is all of them at once. `FailureHistory` decides when to take which.

A fast path is an optional kernel or mode. A `FastPath` record names something that is not used, and
says why; here it also describes an executor that was passed over.
"""

from collections.abc import Iterable
from typing import NamedTuple

from pxd.cluster.engine_failure import EngineFailure
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import Device
from pxd.cluster.reports import MAX_FAST_PATH_REASON, FailureCause, FastPath
from pxd.settings import FAST_PATHS, Settings, parse_fast_paths


class Selection(NamedTuple):
    """How to load a stage. `passed_over` says why its executor is not the preferred one."""

    executor: str
    has_fallback: bool = False  # this is the preferred executor, and another could replace it
    passed_over: tuple[FastPath, ...] = ()
    left_out: tuple[FastPath, ...] = ()  # the fast paths to disable

    @property
    def code_path_key(self) -> tuple[str, ...]:
        """The executor and the fast paths left out, which identify the code that runs."""
        return self.executor, *sorted(path.name for path in self.left_out)

    @property
    def uses_fallback(self) -> bool:
        """Whether an earlier failure has changed this load."""
        return any(path.cause for path in (*self.passed_over, *self.left_out))


def list_disabled_paths(settings: Settings) -> tuple[FastPath, ...]:
    """Return the fast paths that the node's options turn off for all models."""
    reasons = dict.fromkeys(parse_fast_paths(settings.disable), "turned off by --disable")
    if settings.speculate == "off":
        reasons |= dict.fromkeys(("mtp", "state-snapshots"), "--speculate is off")
    return tuple(FastPath(name, reason) for name, reason in reasons.items())


class Fallbacks(NamedTuple):
    """The fallbacks in force for one model."""

    left_out: tuple[FastPath, ...] = ()
    avoided_executor: FastPath | None = None
    """Set while the preferred executor is avoided."""

    def select(self, model: ModelPlan, device: Device, disabled: Iterable[FastPath]) -> Selection:
        """Choose the executor and the fast paths to leave out, beside the `disabled` ones."""
        left_out = tuple({path.name: path for path in (*self.left_out, *disabled)}.values())
        kinds = device.executors_for_format(model.spec.cost.gguf)
        if len(kinds) < 2:
            return Selection(kinds[0] if kinds else "", left_out=left_out)
        preferred, fallback = kinds
        # `replan_inputs` has the planner's inputs, which list the executors that have refused the
        # model.
        refusals = model.replan_inputs.inputs.model.refusals if model.replan_inputs else ()
        refused = {refusal.executor: refusal.reason for refusal in refusals}
        if preferred in refused:
            why = FastPath(
                EXECUTOR_KINDS[preferred].title, refused[preferred][:MAX_FAST_PATH_REASON]
            )
            return Selection(fallback, passed_over=(why,), left_out=left_out)
        if fallback in refused or self.avoided_executor is None:
            return Selection(preferred, has_fallback=fallback not in refused, left_out=left_out)
        return Selection(fallback, passed_over=(self.avoided_executor,), left_out=left_out)

    def with_next(
        self,
        failed: Selection,
        suspects: Iterable[str],
        cause: FailureCause,
        failure: EngineFailure,
    ) -> "Fallbacks | None":
        """Add the first fallback that the `failed` load has not tried; None if none is left."""
        if untried := [name for name in suspects if name not in failed.code_path_key]:
            return self._without_paths(untried, cause, failure)
        return self._without_executor(failed, cause, failure) if failed.has_fallback else None

    def with_all(self, usual: Selection, failure: EngineFailure, kv_bits: int) -> "Fallbacks":
        """Return the last resort after the `usual` way to load: the last executor, no fast path."""
        # llama.cpp has an 8-bit KV cache only with flash attention.
        names = [name for name in FAST_PATHS if kv_bits != 8 or name != "flash-attention"]
        fallbacks = self._without_paths(names, "load", failure)
        if usual.has_fallback and self.avoided_executor is None:
            return fallbacks._without_executor(usual, "load", failure)
        return fallbacks

    def undo(self) -> "Fallbacks":
        """Drop all fallbacks, except for the fast paths that broke their own validation."""
        return Fallbacks(tuple(path for path in self.left_out if path.cause == "trial"))

    def _without_paths(
        self, names: Iterable[str], cause: FailureCause, failure: EngineFailure
    ) -> "Fallbacks":
        known = {path.name for path in self.left_out}
        reason = failure.detail[:MAX_FAST_PATH_REASON]
        added = (FastPath(name, reason, cause) for name in names if name not in known)
        return self._replace(left_out=(*added, *self.left_out))

    def _without_executor(
        self, failed: Selection, cause: FailureCause, failure: EngineFailure
    ) -> "Fallbacks":
        reason = failure.detail[:MAX_FAST_PATH_REASON]
        title = EXECUTOR_KINDS[failed.executor].title
        return self._replace(avoided_executor=FastPath(title, reason, cause))
