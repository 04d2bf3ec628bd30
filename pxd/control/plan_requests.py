"""Says what the planner is to plan for each model, with its vision encoder or without.

A variant is a way to load a model, here with or without that encoder. Stages of one variant are of
no use to another. A pinned model is one that the owner chose to keep loaded.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from pxd.cluster.causes import Cause
from pxd.cluster.partial_copies import lacks_vision_encoder
from pxd.cluster.plan_memory import BytesByDevice
from pxd.cluster.plans import ModelPlan
from pxd.control.describe import Description
from pxd.control.floors import choose_floor
from pxd.control.groups import get_tp_constraints
from pxd.control.inputs import inputs_from_members, members_supporting, with_fixed_layers
from pxd.control.moves import build_replan_inputs, is_return_due
from pxd.control.several_models import (
    NO_FLOOR,
    PlanRequest,
    keep_existing_pipelines,
    plan_models,
    with_min_context,
)
from pxd.control.snapshot import ReconcilerState, Snapshot
from pxd.control.timers import Timers
from pxd.planning.result import PlanInputs, ReplanInputs


def build_plan_requests(
    described: Mapping[str, Description],
    snapshot: Snapshot,
    state: ReconcilerState,
    timers: Timers,
) -> dict[str, PlanRequest]:
    """Return a request for each model that has a spec, in the order of `described`."""
    variants = {
        name: _build_variant_requests(name, description, snapshot, state, timers)
        for name, description in described.items()
        if description.cause is None
    }
    return _choose_variants(variants, snapshot)


def _build_variant_requests(
    name: str, description: Description, snapshot: Snapshot, state: ReconcilerState, timers: Timers
) -> list[PlanRequest]:
    """Return the request for the preferred variant, then any text-only fallback."""
    variants = _list_variants(name, description, snapshot)
    current = snapshot.model(name)
    # Only the variant that is loaded can keep its pipelines. The other is planned from scratch.
    main_variant = variants[0]
    loaded_plan = None
    for variant in variants:
        if current and variant.variant_id == current.variant_id:
            main_variant = variant
            loaded_plan = current
            break
    inputs = _build_inputs(main_variant, snapshot)
    basis = build_replan_inputs(main_variant, inputs, loaded_plan, snapshot, state, timers)
    tp_constraints = get_tp_constraints(basis, loaded_plan, snapshot, timers)

    requests = []
    for variant in variants:
        if variant is main_variant:
            requests.append(PlanRequest(variant, basis, loaded_plan, tp_constraints))
        else:
            from_scratch = ReplanInputs(
                inputs=_build_inputs(variant, snapshot),
                rebalance=True,
                max_pipelines=basis.max_pipelines,
                on_disk=basis.on_disk,
                stored=basis.stored,
            )
            requests.append(PlanRequest(variant, from_scratch, grouping=tp_constraints))
    service = snapshot.plan.unmet_service(name) if snapshot.plan else None
    if service and is_return_due(requests, service, snapshot, timers):
        rebalanced = (replace(old, basis=replace(old.basis, rebalance=True)) for old in requests)
        return [with_min_context(request, service.context) for request in rebalanced]
    return [
        replace(request, floor=choose_floor(request.model, snapshot, timers))
        for request in requests
    ]


def _list_variants(name: str, description: Description, snapshot: Snapshot) -> list[ModelPlan]:
    """Return a plan without pipelines for each way to load the model, the preferred one first."""
    why_no_images = description.spec.why_no_images
    if why_no_images is None:
        why_no_images = _why_vision_is_disabled(name, description, snapshot)
    variants = [_make_variant(name, description, why_no_images)]
    if why_no_images is None and description.options.vision == "auto":
        variants.append(_make_variant(name, description, Cause("vision-no-memory")))
    return variants


def _make_variant(name: str, description: Description, why_no_images: Cause | None) -> ModelPlan:
    spec = description.spec
    omits_encoder = why_no_images is not None and spec.has_vision_encoder
    variant = replace(description.options.variant(spec.context), vision=not omits_encoder)
    return ModelPlan(
        name=name,
        spec=spec,
        options=description.options,
        variant=variant,
        why_no_images=why_no_images,
    )


def _why_vision_is_disabled(
    name: str, description: Description, snapshot: Snapshot
) -> Cause | None:
    """Why a vision encoder that could run is not loaded, however much memory there is."""
    if description.options.vision != "auto":
        return Cause("vision-off") if description.options.vision == "off" else None
    # If the plan has the encoder already, a first stage may be fetching it. Otherwise it is used
    # only if it is on disk, so that text requests do not wait for its download.
    current = snapshot.model(name)
    if current and current.spec.is_known and current.why_no_images is None:
        return None
    records = (member.record for member in snapshot.members.values() if member.is_live)
    lacks = lacks_vision_encoder(name, description.spec.revision, records)
    return Cause("vision-not-fetched") if lacks else None


def _build_inputs(plan: ModelPlan, snapshot: Snapshot) -> PlanInputs:
    assert plan.cost is not None, "only described models are planned"
    members = members_supporting(plan.support, snapshot.members)
    inputs = inputs_from_members(plan.name, plan.cost, members, plan.options.context)
    if plan.name in snapshot.choice.names and not plan.encoder:
        return with_fixed_layers(inputs, snapshot.members)
    return inputs


def _choose_variants(
    variants: Mapping[str, list[PlanRequest]], snapshot: Snapshot
) -> dict[str, PlanRequest]:
    """Choose one variant of each model.

    A model gets its vision encoder unless that keeps it, or a pinned model, from fitting. A change
    reloads all stages, so a model that serves text only gains the encoder when it may move anyway.
    """
    # Start with the variant that is loaded, or else the preferred one.
    chosen = {}
    for name, requests in variants.items():
        loaded = [request for request in requests if request.current_plan]
        chosen[name] = loaded[0] if loaded else requests[0]

    pinned = snapshot.choice.names
    pinned_first = sorted(variants, key=lambda name: name not in pinned)
    for name in pinned_first:
        has_choice = len(variants[name]) > 1
        if not has_choice:
            continue
        with_vision, text_only = variants[name]
        if not _may_switch_variant(chosen[name], is_text_only=chosen[name] is text_only):
            continue
        other_pinned = [chosen[other] for other in chosen if other in pinned and other != name]
        served_context = snapshot.served_context(name)
        chosen[name] = _choose_variant(with_vision, text_only, other_pinned, served_context)
    return chosen


def _choose_variant(
    with_vision: PlanRequest,
    text_only: PlanRequest,
    other_pinned: list[PlanRequest],
    served_context: int,
) -> PlanRequest:
    """Take the variant that keeps the served context, else meets its floor, else fits at all."""
    demands: list[Callable[[PlanRequest], PlanRequest]] = [
        lambda request: with_min_context(request, max(served_context, request.floor.context)),
        lambda request: with_min_context(request, request.floor.context),
        lambda request: replace(request, floor=NO_FLOOR),
    ]
    for with_demand in demands:
        num_unplaced = _count_unplaced([*other_pinned, with_demand(with_vision)])
        if num_unplaced == 0:
            break
        if _count_unplaced([*other_pinned, with_demand(text_only)]) < num_unplaced:
            return text_only
    return with_vision


def _may_switch_variant(request: PlanRequest, *, is_text_only: bool) -> bool:
    """Whether a model may be reloaded with or without its vision encoder now."""
    # A text-only model may gain its encoder when it may move anyway, or when the reason for leaving
    # the encoder out has changed, as after its download.
    current = request.current_plan
    reason_changed = current is None or current.why_no_images != request.model.why_no_images
    if is_text_only and (request.basis.rebalance or reason_changed):
        return True
    # Otherwise, switch only if no pipeline can stay as it is.
    return keep_existing_pipelines(request, BytesByDevice()) is None


def _count_unplaced(requests: list[PlanRequest]) -> int:
    """Plan these models together, and count those that get no pipeline."""
    return sum(1 for plan in plan_models(requests, BytesByDevice()) if not plan.pipelines)
