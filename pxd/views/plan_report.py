"""Builds the report of `pxd plan` and converts it to JSON."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from pxd.planning.capacity import compute_budget, layer_capacity
from pxd.planning.forecast import forecast
from pxd.planning.machines import MachineSpec
from pxd.planning.model import Allocation, DeviceOffer, ModelCost, Placement, parse_device_id
from pxd.planning.planner import plan_cluster, plan_in_given_order
from pxd.planning.result import ClusterPlan, PipelineEstimate, PlanInputs, Strategy
from pxd.planning.shortage import with_vision_saving
from pxd.planning.tensor_parallel.goal import GroupingChoice
from pxd.planning.tensor_parallel.groups import Group, parse_group_id
from pxd.scheduler.blocks import blocks_for
from pxd.views.causes import NO_ENCODER
from pxd.views.formats import GIB
from pxd.views.groups import explain_no_group
from pxd.views.one_more_machine import (
    WhatIfResult,
    one_more,
)
from pxd.views.shortage import explain_shortage
from pxd.views.speeds import ESTIMATED
from pxd.views.status_types import SpeedMetrics


class PlanQuery(msgspec.Struct, frozen=True):
    """The model and the machines to plan for, with the names to show in the report."""

    model: str
    inputs: PlanInputs
    names: Mapping[str, str] = {}
    """The nodes' names for people, where they differ from their ids."""
    machines: Mapping[str, str] = {}
    """What kind of machine each node is."""
    order: tuple[str, ...] = ()
    """The nodes that must form one pipeline in this order; empty for no such demand."""
    labels: Mapping[str, str] = {}
    """The labels of the devices of nodes that have several, by their offers' ids."""
    files: str = ""
    """For a catalog name, the repository that `pxd pull` would choose."""
    kv_bits: int = 16
    measured: Mapping[Placement, SpeedMetrics | None] | None = None
    """The running pipelines, with their speeds if known. None for the machines of a file."""
    other_cost: ModelCost | None = None
    """The model's cost with its vision encoder if `inputs` lack it, and the other way round."""
    why_no_images: str = ""
    """Why a model that has a vision encoder is planned without it."""
    vision: str = "auto"
    """The model's `vision` setting."""
    replicas: int = 1

    def place(self, offer: str) -> dict[str, str]:
        """Return an offer's `node`, and its `device` if the node has several.

        For a tensor-parallel group, these are the node and device of rank 0.
        """
        offer = parse_group_id(offer)[0][0]
        if offer not in self.labels:
            return {"node": offer}
        return {"node": parse_device_id(offer)[0], "device": self.labels[offer]}


class PlanReport(msgspec.Struct, frozen=True):
    query: PlanQuery
    plan: ClusterPlan
    one_more: WhatIfResult
    strategy: str
    """`water_fill_only` if the cluster file gives the order of the nodes."""
    grouping: GroupingChoice | None = None
    """None in a plan by ratios."""


def make_report(query: PlanQuery, strategy: Strategy, wanted: Sequence[MachineSpec]) -> PlanReport:
    """Plan as asked, and again with one more machine."""
    if query.order:
        what_if = WhatIfResult([], "not with water_fill_only, which names the nodes to use")
        chosen = _plan_in_order(query.inputs, query.order)
        return PlanReport(query, chosen, what_if, "water_fill_only")
    grouping = None
    if query.inputs.settings.has_ratios:
        plan = plan_cluster(query.inputs, strategy)
    else:
        plan, grouping = forecast(query.inputs, query.replicas)

    def planner(inputs: PlanInputs) -> ClusterPlan:
        return forecast(inputs, query.replicas).plan if grouping else plan_cluster(inputs, strategy)

    if plan.shortage and query.other_cost:
        shortage = with_vision_saving(plan.shortage, query.inputs, query.other_cost)
        plan = msgspec.structs.replace(plan, shortage=shortage)
    what_if = one_more(query.inputs, query.machines, plan, planner, wanted)
    return PlanReport(query, plan, what_if, strategy, grouping)


def _plan_in_order(inputs: PlanInputs, order: tuple[str, ...]) -> ClusterPlan:
    """Plan one pipeline in `order`. If it does not fit, the shortage counts only those nodes."""
    plan = plan_in_given_order(inputs, order)
    if plan.pipelines:
        return plan
    offers = tuple(offer for offer in inputs.offers if offer.id in order)
    shortage = plan_in_given_order(msgspec.structs.replace(inputs, offers=offers), order).shortage
    if shortage is not None and not shortage.missing_layers:
        shortage = msgspec.structs.replace(shortage, code="order", missing_bytes=0)
    return msgspec.structs.replace(plan, shortage=shortage)


def capacity(
    offer: DeviceOffer, inputs: PlanInputs, *, embedding: bool = False, lm_head: bool = False
) -> int:
    """Return how many layers an offer can hold, optionally beside the embedding and `lm_head`."""
    weights = compute_budget(offer, inputs.model, inputs.settings).weight_bytes
    fitting = layer_capacity(weights, inputs.model, embedding=embedding, lm_head=lm_head)
    return fitting if offer.max_layers is None else min(fitting, offer.max_layers)


def context_of(report: PlanReport) -> int:
    """Return the plan's context length: the tokens that every pipeline holds for one request."""
    inputs = report.query.inputs
    planned = report.plan.context
    limit = inputs.settings.min_kv_tokens if exceeds_own_context(inputs) else inputs.model.context
    return min(planned, limit or planned)


def exceeds_own_context(inputs: PlanInputs) -> bool:
    """Whether more than the model's own context is asked for."""
    native_context = inputs.model.context
    settings = inputs.settings
    return not settings.has_ratios and 0 < blocks_for(native_context) < blocks_for(
        settings.min_kv_tokens
    )


def to_json(report: PlanReport) -> dict[str, Any]:
    """Convert the report to JSON fields. Nodes go by their ids; sizes are in GiB, times in ms."""
    inputs = report.query.inputs
    plan = report.plan
    place = report.query.place
    by_ratios = inputs.settings.has_ratios
    vision = inputs.model.vision
    grouping = report.grouping
    names = report.query.names
    shortage = plan.shortage
    measured = report.query.measured or {}
    used_bytes = {}
    for pipeline in plan.pipelines:
        for stage in pipeline.stages:
            for rank in stage.ranks or (stage,):
                used_bytes[rank.node] = rank.weight_bytes + rank.kv_bytes
    vision_json = None
    if vision:
        vision_json = {
            "weight_gib": vision.weight_bytes / GIB,
            "working_gib": vision.working_bytes / GIB,
        }
    return {
        "model": {
            "name": report.query.model,
            "files": report.query.files or None,
            "layers": inputs.model.layers,
            "weight_gib": inputs.model.total_bytes / GIB,
            "vision": vision_json,
            "why_no_images": "" if vision else report.query.why_no_images or NO_ENCODER,
        },
        "settings": {
            "strategy": report.strategy,
            "kv_bits": report.query.kv_bits,
            "param_ratio": inputs.settings.weight_share if by_ratios else None,
            "kv_ratio": inputs.settings.kv_share if by_ratios else None,
            "prompt_tokens": inputs.workload.prompt,
            "output_tokens": inputs.workload.output,
        },
        "context": None if by_ratios else context_of(report),
        "pipelines": [
            [
                {**place(node), "start": start, "end": end, **_group_json(report, node)}
                for node, start, end in pipeline.placement
            ]
            for pipeline in plan.pipelines
        ],
        # A leftover without a range of layers holds nothing useful.
        "leftovers": [
            {**place(spare.node), "start": spare.start, "end": spare.end}
            if spare.end > spare.start
            else {**place(spare.node), "start": None, "end": None}
            for spare in plan.spares
        ],
        "measured": [measured.get(pipeline.placement) for pipeline in plan.pipelines],
        "note": f"About `predicted` and `one_more`: {ESTIMATED}",
        "predicted": {
            "session_s": plan.fastest.session_s if plan.fastest else None,
            "tokens_per_s": sum(estimate.tokens_per_s for estimate in plan.estimates),
            "objective": plan.objective,
            "pipelines": list(
                map(partial(_metrics_json, report.query), plan.pipelines, plan.estimates)
            ),
        },
        "nodes": [
            _node_json(offer, report.query, used_bytes.get(offer.id, 0)) for offer in inputs.offers
        ],
        "one_more": report.one_more,
        "why_no_group": explain_no_group(grouping.why_no_group if grouping else None, names),
        "missing_gib": shortage.missing_bytes / GIB if shortage else None,
        "reason": explain_shortage(shortage, names) if shortage else None,
    }


def group_called(report: PlanReport, name: str) -> Group | None:
    groups = report.grouping.basis.inputs.groups if report.grouping else ()
    return next((group for group in groups if group.id == name), None)


def _group_json(report: PlanReport, name: str) -> dict[str, Any]:
    """Return the extra fields of a stage that is a tensor-parallel group."""
    if (group := group_called(report, name)) is None:
        return {}
    return {
        "ranks": [{**report.query.place(offer), "share": share} for offer, share in group.ranks],
        "collective": group.collective,
        "all_reduce_ms": group.all_reduce_s * 1e3,
    }


def _metrics_json(
    query: PlanQuery, pipeline: Allocation, estimate: PipelineEstimate
) -> dict[str, Any]:
    """Convert an estimate to JSON. `tokens_per_s` is the rate with `requests` running at once."""
    return {
        "session_s": estimate.session_s,
        "prompt_tokens": estimate.prompt_tokens,
        "ttft_ms": estimate.ttft_s * 1e3,
        "token_ms": estimate.token_s * 1e3,
        "tokens_per_s": estimate.tokens_per_s,
        "requests": estimate.requests,
        "bottleneck": query.place(pipeline.stages[estimate.bottleneck].node)["node"],
        "stages": [
            {
                **query.place(stage.node),
                "host_layers": stage.host_layers,
                "decode_ms": times.decode_s * 1e3,
                "prefill_ms": times.prefill_s * 1e3,
                "hop_ms": times.hop_s * 1e3,
            }
            for stage, times in zip(pipeline.stages, estimate.stages, strict=True)
        ],
    }


def _node_json(offer: DeviceOffer, query: PlanQuery, used_bytes: int) -> dict[str, Any]:
    """Convert an offer to JSON. `capacity` is in layers, by what else the node holds."""
    inputs = query.inputs
    place = query.place(offer.id)
    budget = compute_budget(offer, inputs.model, inputs.settings)
    return {
        "id": place.pop("node"),
        **place,
        "memory_gib": offer.memory / GIB,
        "weight_gib": budget.weight_bytes / GIB,
        "kv_gib": budget.kv_bytes / GIB,
        "used_gib": used_bytes / GIB,
        "capacity": {
            "plain": capacity(offer, inputs),
            "embed": capacity(offer, inputs, embedding=True),
            "lm_head": capacity(offer, inputs, lm_head=True),
            "embed+lm_head": capacity(offer, inputs, embedding=True, lm_head=True),
        },
    }
