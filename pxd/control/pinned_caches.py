"""Works out the memory that models cannot lend without a reload (rule 5)."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from pxd.cluster.pipeline_status import Members
from pxd.cluster.plan_memory import (
    max_fixed_cache_bytes,
    shrink_to_reserved_kv,
    usable_bytes,
    with_min_kv,
)
from pxd.cluster.plans import ModelPlan, StagePlan
from pxd.control.allocated_context import with_allocated_context
from pxd.control.divide_kv import divide_kv
from pxd.control.lapses import find_report
from pxd.control.several_models import PlanRequest, placed_at, with_min_context
from pxd.control.snapshot import Snapshot


def can_lend(model: ModelPlan) -> bool:
    """A loan would empty a fixed cache, and on a card it may push experts into RAM."""
    cards = {offer.id for offer in model.offers if offer.host}
    is_on_card = any(
        device in cards for placement in model.placements for device, _, _ in placement
    )
    return not (model.has_fixed_cache or (is_on_card and any(model.spec.cost.expert_bytes)))


def hold_to(request: PlanRequest, plan: ModelPlan, context: int = 0) -> PlanRequest:
    """Return a request for `plan`, which may lend what exceeds `context` if it can."""
    if plan.replan_inputs and not can_lend(plan):
        context = plan.replan_inputs.inputs.settings.min_kv_tokens
    return with_min_context(
        replace(placed_at(request, plan.placements), current_plan=plan), context
    )


def size_pinned_caches(
    pinned: Iterable[ModelPlan], contexts: Mapping[str, int], snapshot: Snapshot
) -> list[ModelPlan]:
    """Return the first pipeline of each pinned model, with the `kv_bytes` that it keeps.

    Args:
        pinned: Their plans, made without any model on demand.
        contexts: The tokens that the requests of each model need.
    """
    firsts = [replace(model, pipelines=model.pipelines[:1], spares=()) for model in pinned]
    usable = usable_bytes(member.record for member in snapshot.members.values())
    sized = []
    for model in divide_kv(firsts, usable):
        before = snapshot.model(model.name)
        if model.pipelines:
            allocated = with_allocated_context(model, before, contexts[model.name])
            context = allocated.pipelines[0].stages[0].context
            sized.append(with_min_kv(shrink_to_held_kv(allocated, snapshot.members), context))
    return sized


def shrink_to_held_kv(model: ModelPlan, members: Members) -> ModelPlan:
    """Lower each stage's limit to what its executor has allocated, or else to what it reserves."""

    def shrink(stage: StagePlan) -> StagePlan:
        reserved = shrink_to_reserved_kv(model, stage)
        report = find_report(model, stage, members)
        if report is None or report.built.kv_bytes <= reserved.kv_bytes:
            return reserved
        held_bytes = min(report.built.kv_bytes, stage.kv_bytes)
        if report.asked.context > model.max_context:  # The owner has lowered `--context` since.
            held_bytes = min(held_bytes, max_fixed_cache_bytes(model, stage))
        return stage.with_kv_bytes(held_bytes)

    pipelines = (
        replace(line, stages=tuple(map(shrink, line.stages))) for line in model.all_pipelines
    )
    return replace(
        model, pipelines=tuple(pipelines), retiring=(), spares=tuple(map(shrink, model.spares))
    )
