"""Decides which of a device's executors runs a model, and whose sizes plans count on.

llama.cpp runs GGUF. For safetensors a device has at most two executors: a preferred one, such as
SGLang, and one that runs more. The preferred one runs every stage, except in these cases:

- It refused the model when that was described. `ModelCost.refusals` tells all nodes.
- It has failed on this node. The node then publishes a `Downgrade`, so that the next plan counts on
  the other one's sizes, which may be larger.
"""

import logging
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.executor_kinds import KINDS
from pxd.cluster.plans import ModelPlan, Plan
from pxd.cluster.records import (
    MAX_DOWNGRADES,
    MAX_FAST_PATH_REASON,
    Device,
    Downgrade,
    FastPath,
)
from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.planning.model import MAX_REFUSAL, ExecutorRefusal, with_larger_sizes

log = logging.getLogger("pxd.executors")

MAX_CRASHES = 3
"""So often the preferred executor may fail while it serves a model. Loading may fail only once."""


def combine(found: Mapping[str, ModelDescription | ExecutorError]) -> ModelDescription:
    """Describe a model so that either executor can run the stages of a plan. `found`
    has their answers, the preferred one first. Raises the last one's error if all refuse it."""
    answers = dict(found)
    (preferred, own), *_ = answers.items()
    *_, other = answers.values()
    if own is not other and isinstance(own, ModelDescription):
        if isinstance(other, ExecutorError):
            other = own
        elif why := _difference(own, other):
            answers[preferred] = ExecutorError(why)
        else:
            other = with_larger_sizes(other, own)
    if isinstance(other, ExecutorError):
        raise other
    refusals = (
        ExecutorRefusal(kind, str(answer)[:MAX_REFUSAL])
        for kind, answer in answers.items()
        if isinstance(answer, ExecutorError)
    )
    shardings = (
        (kind, answer.sharding)
        for kind, answer in answers.items()
        if isinstance(answer, ModelDescription)
    )
    return replace(other, refusals=tuple(refusals), shardings=tuple(shardings))


def _difference(own: ModelDescription, other: ModelDescription) -> str:
    """Why the preferred executor cannot stand in for the other; empty if it can. It refuses by
    itself to load a stage that it cannot cut out."""
    if own.context < other.context:
        return f"it allows only {own.context:,} tokens of context"
    if own.layers != other.layers or (own.splits and own.hidden_size != other.hidden_size):
        return "its stages pass on other values than those of other executors"
    return ""


class Selection(NamedTuple):
    """The executor for a stage. `passed_over` says why it is not the preferred one."""

    executor: str
    has_fallback: bool = False
    passed_over: tuple[FastPath, ...] = ()


class ExecutorSelector:
    """Selects the executor for each stage of a node. Remembers where the preferred one fails."""

    def __init__(self) -> None:
        self._variants: dict[str, str] = {}
        """By model: the weights and options that all else here is about."""
        self._downgrades: dict[str, str] = {}
        self._failures: dict[str, str] = {}
        self._crashes = Counter[str]()

    @property
    def downgrades(self) -> tuple[Downgrade, ...]:
        """For the node's record. They outlast their stages: a plan that counted on the preferred
        executor again would bring back the stage that it could not run."""
        found = sorted(Downgrade(*each) for each in self._downgrades.items())
        return tuple(found[:MAX_DOWNGRADES])

    def select(self, model: ModelPlan, device: Device) -> Selection:
        kinds = device.executors_of(model.spec.cost.gguf)
        if len(kinds) < 2:
            return Selection("".join(kinds))
        preferred, other = kinds
        kind = KINDS[preferred]
        refusals = model.basis.inputs.model.refusals if model.basis else ()
        refused = {each.executor: each.reason for each in refusals}
        if (why := refused.get(preferred)) is None:
            if other in refused:
                return Selection(preferred)
            self._variants[model.name] = model.variant_id
            if (why := self._failures.get(model.name)) is None:
                return Selection(preferred, has_fallback=True)
            self._downgrades[model.name] = f"{kind.title}: {why}"[:MAX_REFUSAL]
        return Selection(other, False, (FastPath(kind.title, why[:MAX_FAST_PATH_REASON]),))

    def loaded(self, model: str, selection: Selection) -> None:
        """Note that a stage is ready."""
        if selection.has_fallback and model not in self._failures:
            self._downgrades.pop(model, None)

    def failed(self, model: str, selection: Selection, why: str, *, loaded: bool) -> None:
        """Note that a stage's executor has failed, after it had `loaded` or before."""
        if not selection.has_fallback:
            if not loaded:
                # The cause may be common to both, such as another program's memory.
                self._failures.pop(model, None)
            return
        self._crashes[model] += 1
        if not loaded or self._crashes[model] >= MAX_CRASHES:
            log.warning("%s no longer runs %s here: %s", selection.executor, model, why)
            self._failures[model] = f"it {'keeps failing' if loaded else 'failed to load'}: {why}"

    def planned(self, plan: Plan) -> None:
        """Forget the models that are no longer planned, or now with other weights or options."""
        planned = {model.name: model.variant_id for model in plan.models}
        for name, variant in list(self._variants.items()):
            if planned.get(name) != variant:
                for known in (self._variants, self._downgrades, self._failures, self._crashes):
                    known.pop(name, None)

    def reset(self) -> None:
        """Try the preferred executor again at the next load, because a person asked for that."""
        for known in (self._downgrades, self._failures, self._crashes):
            known.clear()
