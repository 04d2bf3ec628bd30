"""Lets a node that starts load its last stages of the pinned models before there is a plan.

A cluster settles for up to six seconds before it has a leader, whose plan is then nearly always the
last one. An *early* stage is a spare that no plan lists: it gets no steps, and a plan either adopts
it as it would any loaded layers, or ends it. While one exists, the node's offers stay as they were
at its start, so it cannot influence that plan.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.plan_memory import is_overcommitted
from pxd.cluster.plans import EARLY_PREFIX, Epoch, ModelPlan, Plan, spares_as_pipelines
from pxd.cluster.records import NodeRecord
from pxd.stages.assignment import Assignment


def list_usual_stages(plan: Plan, node: str, known: tuple[ModelPlan, ...]) -> tuple[ModelPlan, ...]:
    """Return the pinned models with the stages that `node` usually has, as their only spares.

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


def choose_early_models(
    usual: Iterable[ModelPlan], settings: SettingsTable, record: NodeRecord
) -> list[ModelPlan]:
    """Return the `usual` models that the settings still ask for, if all of those fit."""
    wanted = [
        model
        for model in usual
        if model.name in settings.choice.names
        and model.options == settings.for_model(model.name).options
        and model.spec.revision == settings.revision_of(model.name)
        and _is_on_disk(model, record)
    ]
    plan = Plan(Epoch(0, record.id, 0), tuple(wanted))
    return [] if record.drain or is_overcommitted(plan, record) else wanted


def list_early_assignments(models: Iterable[ModelPlan]) -> list[Assignment]:
    return [
        Assignment(model, replace(spare, id=EARLY_PREFIX + spare.id), spare.stages[0])
        for model in models
        for spare in spares_as_pipelines(model)
    ]


def summarize_stages(models: Iterable[ModelPlan]) -> object:
    """Leave out the planner's inputs, whose measurements change with every plan."""
    return [(model.name, model.variant_id, model.options, model.spares) for model in models]
