"""Decides how a node loads a model whose load has failed there. It has no I/O and no clock.

Each fallback is the first of these that is left:

1. Leave out the suspected fast paths: the one whose validation broke a load, or all that were used.
2. Use the device's next executor, if that has not refused the model. The node then publishes a
   `Downgrade`, so that the next plan counts on that one's sizes, which may be larger.
3. Undo these fallbacks, as they have not helped. The cause is the device or the files.

A node allows only a few loads, so the last one uses all remaining fallbacks at once (`use_all`).

Only a failed load leads to a fallback. What fails while a stage serves may be the fault of one
request, which must not change how the model runs for others.

A stage whose decoding differs from its prefill also tries to do without its fast paths
(`record_mismatch`). If that does not help, it serves with them and with a warning, since nobody has
measured how much a healthy GPU differs.

A fast path is an optional kernel or mode. A `FastPath` record names something that is not used, and
says why; here it also describes an executor that was passed over.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from pxd.cluster.engine_failure import EngineFailure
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
from pxd.settings import FAST_PATHS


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

    @property
    def is_against_mismatch(self) -> bool:
        """Whether it leaves out fast paths with which decoding differed from prefill."""
        return any(path.cause == "decoding" for path in self.left_out)


class FailedLoad(NamedTuple):
    """A failed load that the executor itself may have caused, with the fast paths to suspect."""

    cause: FailureCause
    failure: EngineFailure
    suspects: tuple[str, ...] = ()


@dataclass
class _History:
    """The fallbacks taken for one model."""

    variant: str  # identifies the weights and options
    disabled_paths: dict[str, FastPath] = field(default_factory=dict)  # the fast paths to leave out
    executor_failure: FastPath | None = None  # set while the preferred executor is avoided
    downgrade: EngineFailure | None = None  # the failure to publish
    is_trying_against_mismatch: bool = False  # until the load without the fast paths has ended
    accepts_mismatch: bool = False

    def disable(self, names: Iterable[str], cause: FailureCause, detail: str) -> None:
        reason = detail[:MAX_FAST_PATH_REASON]
        self.disabled_paths = {
            name: FastPath(name, reason, cause) for name in names
        } | self.disabled_paths

    def avoid_executor(self, kind: str, cause: FailureCause, failure: EngineFailure) -> None:
        reason = failure.detail[:MAX_FAST_PATH_REASON]
        self.executor_failure = FastPath(EXECUTOR_KINDS[kind].title, reason, cause)
        self.downgrade = failure

    def enable_paths(self, cause: FailureCause) -> None:
        """Use the fast paths again that were left out for this `cause`."""
        paths = self.disabled_paths
        self.disabled_paths = {name: path for name, path in paths.items() if path.cause != cause}

    def accept_mismatch(self) -> None:
        self.is_trying_against_mismatch = False
        self.accepts_mismatch = True
        self.enable_paths("decoding")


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
        downgrades = [
            Downgrade(name, history.downgrade)
            for name, history in sorted(self._histories.items())
            if history.downgrade and name in self._planned_models
        ]
        return tuple(downgrades[:MAX_DOWNGRADES])

    def _get_history(self, model: ModelPlan) -> _History:
        """Return the history of the model's variant, which begins empty."""
        history = self._histories.get(model.name)
        if history is None or history.variant != model.variant_id:
            history = self._histories[model.name] = _History(model.variant_id)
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

    def record_failure(self, model: ModelPlan, selection: Selection, load: FailedLoad) -> bool:
        """Record the failure of a load with `selection`. Return whether a fallback was left."""
        history = self._get_history(model)
        # 1. Leave out the suspects that this load had not left out already.
        if suspects := [name for name in load.suspects if name not in selection.code_path_key]:
            history.disable(suspects, load.cause, load.failure.detail)
            return True
        # 2. Use the next executor.
        if selection.has_fallback:
            history.avoid_executor(selection.executor, load.cause, load.failure)
            return True
        # 3. None of that has helped.
        self.undo(model)
        return False

    def use_all(self, model: ModelPlan, device: Device, failure: EngineFailure) -> None:
        """Have the next load use the device's last executor, and no fast path."""
        history = self._get_history(model)
        # llama.cpp has an 8-bit KV cache only with flash attention.
        required = ("flash-attention",) if model.variant.kv_bits == 8 else ()
        history.disable(set(FAST_PATHS).difference(required), "load", failure.detail)
        if (selection := self.select(model, device)).has_fallback:
            history.avoid_executor(selection.executor, "load", failure)

    def undo(self, model: ModelPlan) -> None:
        """Drop a model's fallbacks, except for the fast paths that broke their own validation."""
        history = self._get_history(model)
        history.enable_paths("load")
        history.executor_failure = None

    def end_downgrade(self, name: str) -> None:
        """Have the next plan and the next load of a model use the preferred executor again."""
        if history := self._histories.get(name):
            history.executor_failure = None
            history.downgrade = None

    def record_mismatch(
        self, model: ModelPlan, selection: Selection, in_use: Collection[str], detail: str
    ) -> bool:
        """Record that decoding differs from prefill in a load with the fast paths `in_use`.

        Returns whether to load again: first without those paths, and then with them after all.
        """
        history = self._get_history(model)
        # The load's own selection counts, as the stages of several devices load at the same time.
        if selection.is_against_mismatch:
            history.accept_mismatch()
            return True
        if history.accepts_mismatch or not in_use:
            return False
        history.is_trying_against_mismatch = True
        history.disable(in_use, "decoding", detail)
        return True

    def accept_mismatch(self, model: ModelPlan, selection: Selection) -> bool:
        """Give up any fallback against a mismatch, as a load with `selection` has failed.

        Returns whether that load was a trial of such a fallback.
        """
        history = self._get_history(model)
        if not history.is_trying_against_mismatch:
            # The stage of another device may have failed in the same trial a moment earlier.
            return selection.is_against_mismatch and history.accepts_mismatch
        history.accept_mismatch()
        return True

    def record_loaded(self, model: ModelPlan, selection: Selection) -> None:
        """Note that a stage is ready. If the preferred executor runs it, end the downgrade."""
        history = self._get_history(model)
        if selection.is_against_mismatch:
            history.is_trying_against_mismatch = False  # The fallback has helped.
        if selection.has_fallback and history.executor_failure is None:
            history.downgrade = None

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
