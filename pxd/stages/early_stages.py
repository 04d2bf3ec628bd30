"""Lets a node that starts load its last stages of the pinned models before there is a plan.

A cluster settles for up to six seconds before it has a leader, whose plan is then nearly always the
last one. An *early* stage is a spare that no plan lists: it gets no steps, and a plan either adopts
it as it would any loaded layers, or ends it. While one exists, the node's offers stay as they were
at its start, so it cannot influence that plan.
"""

import msgspec
from msgspec.structs import replace

import pxd
from pxd.cluster.plan_memory import is_overcommitted
from pxd.cluster.plans import EARLY_PREFIX, Epoch, ModelPlan, Plan, spares_as_pipelines
from pxd.cluster.records import NodeRecord
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.check_results import CheckResults, make_cache_key
from pxd.serving.pipeline.stage_context import Assignment


class _LastStages(msgspec.Struct, frozen=True):
    models: tuple[ModelPlan, ...] = ()
    """Each has this node's stages as its only spares, and no pipelines."""


def list_usual_stages(plan: Plan, node: str, known: tuple[ModelPlan, ...]) -> tuple[ModelPlan, ...]:
    """Return the pinned models with the stages that `node` usually has.

    Machines stop one after the other, so a model keeps its `known` stages while it lacks one.
    """
    usual = []
    for model in (model for model in plan.models if model.is_pinned):
        if not model.pipelines or plan.lacks_of(model.name):
            usual += [earlier for earlier in known if earlier.name == model.name]
        elif stages := [
            stage for pipeline in model.pipelines for stage in pipeline.stages if stage.node == node
        ]:
            usual.append(
                replace(
                    model, spares=tuple(stages), pipelines=(), retiring=(), suspended=(), standby=()
                )
            )
    return tuple(usual)


def is_undecided(plan: Plan | None, node: str, name: str) -> bool:
    """Whether the leader has yet to say if `node` has a part in a model."""
    if plan is None:
        return True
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
        self.models: list[ModelPlan] = []
        """The models whose spares are early stages now."""

    @property
    def _key(self) -> str:
        record = self._cluster.record
        engines = record.software, [(device.name, device.executors) for device in record.devices]
        limits = record.max_layers, record.fixed_layers
        return make_cache_key("last stages", pxd.__version__, record.id, engines, limits)

    async def restore(self) -> bool:
        """Read the last stages, and choose those that the settings still ask for, if they fit.
        Return whether there are any."""
        cluster = self._cluster
        self._usual = (await self._cache.get(self._key, _LastStages) or _LastStages()).models
        wanted = [
            model
            for model in self._usual
            if model.name in cluster.choice.names
            and model.options == cluster.options_of(model.name)
            and model.spec.revision == cluster.model_settings.revision_of(model.name)
            and _is_on_disk(model, cluster.record)
        ]
        plan = Plan(Epoch(0, cluster.me, 0), tuple(wanted))
        if not cluster.record.drain and not is_overcommitted(plan, cluster.record):
            self.models = wanted
        return bool(self.models)

    def list_assignments(self, plan: Plan | None, *, has_stages: bool) -> list[Assignment]:
        """Return the early stages that stay under a plan. If it `has_stages` for this node, none
        does, since it does not count their memory."""
        me = self._cluster.me
        staying = (model for model in self.models if is_undecided(plan, me, model.name))
        self.models = [] if has_stages else list(staying)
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
    return [(model.name, model.variant_id, model.options, model.spares) for model in models]
