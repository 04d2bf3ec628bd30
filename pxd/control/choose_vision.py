"""Decides whether a model that can see is loaded with its vision encoder.

Unless people have chosen, text comes first. The encoder is left out if the model has a better
`ServiceLevel` without it.

A change reloads all stages. So a model keeps its encoder for as long as it fits, and one without
gets it only when it is planned from scratch anyway.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from pxd.cluster.plan_memory import Claims
from pxd.cluster.plans import NO_MEMORY_FOR_VISION, ModelPlan
from pxd.control.several_models import PlanRequest, kept_pipelines, plan_beside
from pxd.planning.service_level import service_level


def choose_vision(
    requests: Sequence[PlanRequest], reserved: Claims, pinned: Collection[str]
) -> list[PlanRequest]:
    """Replace requests by their `without_vision` where that is better. Models on demand count only
    the pinned ones, since all others make room for them. Plans, so call it in a thread."""
    chosen = {each.model.name: _as_before(each) for each in requests}
    for seeing in sorted(requests, key=lambda each: each.model.name not in pinned):
        name, text = seeing.model.name, seeing.without_vision
        if text is None or _stays(chosen[name], reserved):
            continue
        names = [each for each in chosen if each in pinned or each == name]
        with_it, without = (
            plan_beside([option if each == name else chosen[each] for each in names], reserved)
            for option in (seeing, text)
        )
        own = names.index(name)
        if not with_it[own].pipelines:
            if without[own].pipelines:
                chosen[name] = text
        elif _is_decided(seeing):
            chosen[name] = seeing
        else:
            # What is pinned does not depend on the encoder of a model on demand.
            count = slice(None) if name in pinned else slice(own, own + 1)
            chosen[name] = text if _rank(without[count]) > _rank(with_it[count]) else seeing
    return [replace(each, without_vision=None) for each in chosen.values()]


def _as_before(request: PlanRequest) -> PlanRequest:
    text = request.without_vision
    return text if text is not None and _is_decided(text) else request


def _is_decided(request: PlanRequest) -> bool:
    """Whether the plan in force has made this choice, for the same options."""
    before = request.before
    return (
        before is not None
        and bool(request.basis.previous)
        and (before.options, before.why_no_images)
        == (request.model.options, request.model.why_no_images)
    )


def _stays(request: PlanRequest, reserved: Claims) -> bool:
    may_gain = request.model.why_no_images == NO_MEMORY_FOR_VISION and request.basis.rebalance
    return _is_decided(request) and not may_gain and kept_pipelines(request, reserved) is not None


def _rank(plans: Sequence[ModelPlan]) -> list[int]:
    """How many of the models have each part of a `ServiceLevel`."""
    levels = (service_level(plan.basis.inputs) for plan in plans if plan.pipelines and plan.basis)
    return [sum(part) for part in zip(*levels, strict=True)]
