"""Lets a node that starts load its last stages before there is a plan: those of the pinned models,
and those of a model that it runs alone, once a request waits for that.

A cluster settles for up to six seconds before it has a leader, whose plan is then nearly always the
last one. An *early* stage is a spare that no plan lists: it gets no steps, and a plan either adopts
it as it would any loaded layers, or ends it. While one exists, the node's offers stay as they were
at its start, so it cannot influence that plan.
"""

import math
from collections.abc import Collection

import msgspec
from msgspec.structs import replace

import pxd
from pxd.cluster.plan_memory import is_overcommitted
from pxd.cluster.plans import EARLY_PREFIX, Epoch, ModelPlan, Plan, spares_as_pipelines
from pxd.cluster.records import NodeRecord
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.check_results import CheckResults, make_cache_key
from pxd.serving.pipeline.stage_context import Assignment

MAX_UNPINNED = 8
"""How many models on demand keep their last stages."""
DEMAND_S = 12.0
"""How long a cluster may take to settle, to hear of a request, and to plan its model."""


class _LastStages(msgspec.Struct, frozen=True):
    models: tuple[ModelPlan, ...] = ()
    """Each has this node's stages as its only spares, and no pipelines."""


def list_usual_stages(plan: Plan, node: str, known: tuple[ModelPlan, ...]) -> tuple[ModelPlan, ...]:
    """Return the models with the stages that `node` usually has, the latest first.

    Machines stop one after the other, so a model keeps its `known` stages while it lacks one. A
    split model on demand has none, since its other machines would not hear of a request in time.
    """
    usual = []
    for model in plan.models:
        stages = [stage for pipeline in model.pipelines for stage in pipeline.stages]
        own = tuple(stage for stage in stages if stage.node == node)
        if not stages or plan.lacks_of(model.name):
            usual += [earlier for earlier in known if earlier.name == model.name]
        elif own and (model.is_pinned or len(own) == len(stages)):
            usual.append(
                replace(model, spares=own, pipelines=(), retiring=(), suspended=(), standby=())
            )
    unloaded = [model for model in known if not model.is_pinned and not plan.model(model.name)]
    return (*usual, *unloaded[:MAX_UNPINNED])


def is_undecided(plan: Plan, node: str, name: str) -> bool:
    """Whether the leader has yet to say if `node` has a part in a model."""
    if (model := plan.model(name)) is None:
        return False
    if node not in plan.members:  # It has just returned, and may be awaited.
        return bool(model.suspended) or not model.pipelines
    return model.cause is not None and model.cause.code == "describing"


def _is_on_disk(model: ModelPlan, record: NodeRecord) -> bool:
    """Whether its spares need no download, which an outdated pin must not start."""
    copies = (copy for copy in record.models if copy.revision == model.spec.revision)
    ranges = [layers for copy in copies for layers in copy.layer_ranges]
    return all(
        any(start <= stage.start and stage.end <= end for start, end in ranges)
        for stage in model.spares
    )


class EarlyStages:
    """Keeps this node's usual stages in a cache on its disk."""

    def __init__(self, cluster: Cluster, cache: CheckResults) -> None:
        self._cluster = cluster
        self._cache = cache
        self._usual: tuple[ModelPlan, ...] = ()
        self._requested = ""
        """The model on demand that may begin early, until a plan mentions it."""
        self.deadline = math.inf
        """When `update` gives up on that model."""
        self.models: list[ModelPlan] = []
        """The models whose spares are early stages now."""

    @property
    def _key(self) -> str:
        record = self._cluster.record
        engines = record.software, [(device.name, device.executors) for device in record.devices]
        limits = record.max_layers, record.fixed_layers
        return make_cache_key("last stages", pxd.__version__, record.id, engines, limits)

    async def restore(self) -> bool:
        """Read the last stages, and return whether any of them begin."""
        self._usual = (await self._cache.get(self._key, _LastStages) or _LastStages()).models
        return self._begin(self._cluster.choice.names or (self._requested,))

    def expect(self, name: str, now: float) -> bool:
        """Note that a request waits for the first plan. Return whether stages begin for it."""
        # The first plan would have only the pinned models, whose stages end all early ones.
        if self._requested or self._cluster.choice.names:
            return False
        self._requested = name
        self.deadline = now + DEMAND_S
        return self._begin((name,))

    def _begin(self, names: Collection[str]) -> bool:
        """Choose these models' last stages, if the settings still ask for them and they fit."""
        cluster = self._cluster
        wanted = [
            model
            for model in self._usual
            if model.name in names
            and model.is_pinned == cluster.is_pinned(model.name)
            and model.options == cluster.options_of(model.name)
            and model.spec.revision == cluster.model_settings.revision_of(model.name)
            and _is_on_disk(model, cluster.record)
        ]
        plan = Plan(Epoch(0, cluster.me, 0), tuple(wanted))
        if not cluster.record.drain and not is_overcommitted(plan, cluster.record):
            self.models = wanted
        return bool(self.models)

    def update(self, plan: Plan | None, now: float, *, must_end: bool) -> None:
        """End the stages on which a plan has decided. All `must_end` once it has any stage for
        this node, since it does not count their memory."""
        if now >= self.deadline or (plan and plan.model(self._requested)):
            self._requested = ""
            self.deadline = math.inf

        def stays(model: ModelPlan) -> bool:
            if model.name == self._requested:
                return True
            if plan is None:
                return model.is_pinned
            return is_undecided(plan, self._cluster.me, model.name)

        self.models = [] if must_end else list(filter(stays, self.models))

    def list_assignments(self) -> list[Assignment]:
        return [
            Assignment(model, replace(spare, id=EARLY_PREFIX + spare.id), spare.stages[0])
            for model in self.models
            for spare in spares_as_pipelines(model)
        ]

    async def remember(self, plan: Plan) -> None:
        usual = list_usual_stages(plan, self._cluster.me, self._usual)
        if _summarize(usual) != _summarize(self._usual):
            await self._cache.put(self._key, _LastStages(usual))
        self._usual = usual


def _summarize(models: tuple[ModelPlan, ...]) -> object:
    """Leave out the planner's inputs, whose measurements change with every plan."""
    return [
        (model.name, model.is_pinned, model.variant_id, model.options, model.spares)
        for model in models
    ]
