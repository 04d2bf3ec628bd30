"""Decides how a node loads a model whose load has failed there. It has no I/O and no clock.

Each fallback is the first of these that is left:

1. Leave out the suspected fast paths: the one whose validation broke a load, or all that were used.
2. Use the device's next executor, if that has not refused the model. The node then publishes a
   `Downgrade`, so that the next plan counts on that one's sizes, which may be larger.
3. Undo these fallbacks, as they have not helped. The cause is the device or the files.

Only a failed load leads to a fallback, and not if the disk was full. What fails while a stage
serves may be the fault of one request, which must not change how the model runs for others.

A fast path is an optional kernel or mode. A `FastPath` record names something that is not used, and
says why; here it also describes an executor that was passed over.
"""

import errno
import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.plans import ModelPlan, Plan
from pxd.cluster.records import (
    MAX_DOWNGRADES,
    MAX_FAST_PATH_REASON,
    Device,
    Downgrade,
    FailureCause,
    FastPath,
)
from pxd.planning.model import MAX_REFUSAL

_DISK_FULL = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))
"""Python, compilers and native libraries all quote these system messages."""

Outcome = Literal["retry", "fall-back", "exhausted"]
"""After a failure: load the same way again, load with a new fallback, or no fallback is left."""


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


class ExecutorFailure(NamedTuple):
    """A failed load that the executor itself may have caused, with the fast paths to suspect."""

    cause: FailureCause
    detail: str
    suspects: tuple[str, ...] = ()


@dataclass
class _History:
    """The fallbacks taken for one model."""

    variant: str  # identifies the weights and options
    disabled_paths: dict[str, FastPath] = field(default_factory=dict)  # the fast paths to leave out
    executor_failure: FastPath | None = None  # set while the preferred executor is avoided
    downgrade_reason: str = ""  # the reason to publish


class Fallbacks:
    """Remembers the failures of each model until its weights or options change, or `reset`."""

    def __init__(self, disabled: Iterable[str] = (), *, speculates: bool = True) -> None:
        """The `disabled` fast paths are always left out."""
        self._disabled = {name: FastPath(name, "turned off by --disable") for name in disabled}
        if not speculates:
            for name in ("mtp", "state-snapshots"):
                self._disabled[name] = FastPath(name, "--speculate is off")
        self._histories: dict[str, _History] = {}
        self._planned_models: set[str] = set()  # those in the cluster's current plan

    @property
    def downgrades(self) -> tuple[Downgrade, ...]:
        """The planned models whose preferred executor has failed, for the node's record.

        They outlast their stages, or the next plan would bring back the stage that failed.
        """
        downgrades = (
            Downgrade(name, history.downgrade_reason)
            for name, history in self._histories.items()
            if history.downgrade_reason and name in self._planned_models
        )
        return tuple(sorted(downgrades)[:MAX_DOWNGRADES])

    def _get_history(self, model: ModelPlan) -> _History:
        """Return the model's history, or a new one, not yet stored, if its variant has none."""
        history = self._histories.get(model.name)
        if history is None or history.variant != model.variant_id:
            return _History(model.variant_id)
        return history

    def select(self, model: ModelPlan, device: Device) -> Selection:
        """Choose the executor and the fast paths to leave out, for a model's next load."""
        history = self._get_history(model)
        left_out = tuple((history.disabled_paths | self._disabled).values())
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
        if fallback in refused or history.executor_failure is None:
            return Selection(preferred, has_fallback=fallback not in refused, left_out=left_out)
        return Selection(fallback, passed_over=(history.executor_failure,), left_out=left_out)

    def record_failure(
        self, model: ModelPlan, selection: Selection, failure: ExecutorFailure
    ) -> Outcome:
        """Record the failure of a load with `selection`, and decide what to do next."""
        if any(message in failure.detail for message in _DISK_FULL):
            return "retry"
        history = self._get_history(model)
        self._histories[model.name] = history
        cause = failure.cause
        detail = failure.detail[:MAX_FAST_PATH_REASON]
        # 1. Leave out the suspects that this load had not left out already.
        if suspects := [name for name in failure.suspects if name not in selection.code_path_key]:
            history.disabled_paths |= {name: FastPath(name, detail, cause) for name in suspects}
            return "fall-back"
        # 2. Use the next executor.
        if selection.has_fallback:
            title = EXECUTOR_KINDS[selection.executor].title
            history.executor_failure = FastPath(title, detail, cause)
            history.downgrade_reason = f"{title}: {failure.detail}"[:MAX_REFUSAL]
            return "fall-back"
        # 3. Undo the fallbacks, except for paths that broke their own validation.
        history.disabled_paths = {
            name: path for name, path in history.disabled_paths.items() if path.cause == "trial"
        }
        history.executor_failure = None
        return "exhausted"

    def record_loaded(self, model: ModelPlan, selection: Selection) -> None:
        """Note that a stage is ready. If the preferred executor runs it, end the downgrade."""
        if not selection.has_fallback:
            return
        history = self._get_history(model)
        if history.executor_failure is None:
            history.downgrade_reason = ""

    def apply_plan(self, plan: Plan) -> None:
        """Forget the models that are now planned with other weights or options."""
        self._planned_models = {model.name for model in plan.models}
        for model in plan.models:
            history = self._histories.get(model.name)
            if history is not None and history.variant != model.variant_id:
                del self._histories[model.name]

    @property
    def has_active_fallbacks(self) -> bool:
        """Whether `reset` would bring anything back."""
        return any(
            history.disabled_paths or history.executor_failure
            for history in self._histories.values()
        )

    def reset(self) -> None:
        """Try everything again at the next load, because a person asked for that."""
        self._histories.clear()
