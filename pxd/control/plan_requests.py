"""Says what the planner is to plan for each model, with its vision encoder or without.

A variant is a way to load a model, here with or without that encoder. Stages of one variant are of
no use to another. A pinned model is one that the owner chose to keep loaded.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from pxd.cluster.causes import Cause
from pxd.cluster.held_models import lacks_vision_encoder
from pxd.cluster.plan_memory import BytesByDevice
from pxd.cluster.plans import ModelPlan
from pxd.control.describe import Description
from pxd.control.groups import get_tp_constraints
from pxd.control.inputs import inputs_from_members, members_supporting, with_fixed_layers
from pxd.control.moves import build_replan_inputs
from pxd.control.several_models import PlanRequest, keep_existing_pipelines, plan_models
from pxd.control.snapshot import ReconcilerState, Snapshot
from pxd.control.timers import Timers
from pxd.planning.result import PlanInputs, ReplanInputs


def build_plan_requests(
    described: Mapping[str, Description],
    snapshot: Snapshot,
    memory: ReconcilerState,
    timers: Timers,
) -> dict[str, PlanRequest]:
    """Return a request for each model that has a spec, in the order of `described`."""
    variants = {
        name: _build_variant_requests(name, description, snapshot, memory, timers)
        for name, description in described.items()
        if description.cause is None
    }
    return _choose_variants(variants, snapshot.choice.names)


def _build_variant_requests(
    name: str, description: Description, snapshot: Snapshot, memory: ReconcilerState, timers: Timers
) -> list[PlanRequest]:
    """Return the request for the preferred variant, then any text-only fallback."""
    spec = description.spec
    options = description.options
    current = snapshot.model(name)
    # One entry per variant: why it takes no images, or None if it does.
    causes = [spec.why_no_images or _why_vision_is_disabled(name, description, snapshot)]
    if causes == [None] and options.vision == "auto":
        causes.append(Cause("vision-no-memory"))
    plans = [
        ModelPlan(
            name=name,
            spec=spec,
            options=options,
            variant=replace(
                options.variant(spec.context), vision=not (why and spec.has_vision_encoder)
            ),
            why_no_images=why,
        )
        for why in causes
    ]
    # Only the variant that is loaded can keep its pipelines. The other is planned from scratch.
    loaded_variant = next(
        (plan for plan in plans if current and plan.variant_id == current.variant_id), None
    )
    before = current if loaded_variant else None
    main_variant = loaded_variant or plans[0]
    basis = build_replan_inputs(
        main_variant, _build_inputs(main_variant, snapshot), before, snapshot, memory, timers
    )
    goal = get_tp_constraints(basis, before, snapshot, timers)
    return [
        PlanRequest(plan, basis, before, goal)
        if plan is main_variant
        else PlanRequest(
            plan,
            ReplanInputs(
                inputs=_build_inputs(plan, snapshot),
                rebalance=True,
                max_pipelines=basis.max_pipelines,
                on_disk=basis.on_disk,
            ),
            grouping=goal,
        )
        for plan in plans
    ]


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
    lacks = lacks_vision_encoder(name, description.spec.files_digest, records)
    return Cause("vision-not-fetched") if lacks else None


def _build_inputs(plan: ModelPlan, snapshot: Snapshot) -> PlanInputs:
    assert plan.cost is not None, "only described models are planned"
    able = members_supporting(plan.support, snapshot.members)
    inputs = inputs_from_members(plan.name, plan.cost, able, plan.options.context)
    if plan.name in snapshot.choice.names and not plan.encoder:
        return with_fixed_layers(inputs, snapshot.members)
    return inputs


def _choose_variants(
    variants: Mapping[str, list[PlanRequest]], pinned: Collection[str]
) -> dict[str, PlanRequest]:
    """Choose one variant of each model.

    A model gets its vision encoder unless that keeps it, or a pinned model, from fitting. A change
    reloads all stages, so a model that serves text only gains the encoder when it may move anyway.
    """
    chosen = {
        name: next((variant for variant in requests if variant.current_plan), requests[0])
        for name, requests in variants.items()
    }

    def count_unplaced(request: PlanRequest) -> int:
        name = request.model.name
        beside = (variant for other, variant in chosen.items() if other in pinned and other != name)
        return sum(not plan.pipelines for plan in plan_models([*beside, request], BytesByDevice()))

    for name in sorted(variants, key=lambda name: name not in pinned):
        with_vision, *text_only = variants[name]
        if not text_only:
            continue
        request = chosen[name]
        # False if the model is new, or if the reason why it takes no images has changed.
        is_decided = (
            request.current_plan
            and request.current_plan.why_no_images == request.model.why_no_images
        )
        may_gain = request is not with_vision and (request.basis.rebalance or not is_decided)
        if may_gain or not keep_existing_pipelines(request, BytesByDevice()):
            num_unplaced = count_unplaced(with_vision)
            text_fits_better = num_unplaced > 0 and count_unplaced(text_only[0]) < num_unplaced
            chosen[name] = text_only[0] if text_fits_better else with_vision
    return chosen
