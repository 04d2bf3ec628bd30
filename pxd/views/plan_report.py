"""Builds the report of `pxd plan` and converts it to JSON."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from pxd.engine.blocks import blocks_for
from pxd.planning.capacity import budget_of, layer_capacity
from pxd.planning.forecast import forecast
from pxd.planning.grouping.goal import GroupingChoice
from pxd.planning.groups import Group, ranks_of
from pxd.planning.machines import MachineSpec
from pxd.planning.model import Allocation, ModelCost, NodeOffer, Placement, node_and_device
from pxd.planning.planner import plan_cluster, plan_placement
from pxd.planning.result import ClusterPlan, PipelineEstimate, PlanInputs, Strategy
from pxd.planning.shortage import with_vision_saving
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
    kv_bits: int = 16
    """For a short name, the files and the KV cache that it has or that `pxd pull` would choose."""
    measured: Mapping[Placement, SpeedMetrics | None] | None = None
    """The running pipelines, with their speeds if known. None for the machines of a file."""
    other_cost: ModelCost | None = None
    why_no_images: str = ""
    vision: str = "auto"
    """The cost with the vision encoder, or without if `inputs` have it; why a model that has one
    is planned without; and the model's setting."""
    replicas: int = 1

    def place(self, offer: str) -> dict[str, str]:
        """The offer's `node` and, if that has several, its `device`. For a group, of rank 0."""
        offer = ranks_of(offer)[0][0]
        if offer not in self.labels:
            return {"node": offer}
        return {"node": node_and_device(offer)[0], "device": self.labels[offer]}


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
        more = WhatIfResult([], "not with water_fill_only, which names the nodes to use")
        chosen = _in_order(query.inputs, query.order)
        return PlanReport(query, chosen, more, "water_fill_only")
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
    more = one_more(query.inputs, query.machines, plan, planner, wanted)
    return PlanReport(query, plan, more, strategy, grouping)


def _in_order(inputs: PlanInputs, order: tuple[str, ...]) -> ClusterPlan:
    """The one pipeline asked for, or a plan without one whose reason is about these nodes alone."""
    found = plan_placement(inputs, order)
    if found.pipelines:
        return found
    offers = tuple(offer for offer in inputs.offers if offer.id in order)
    shortage = plan_placement(msgspec.structs.replace(inputs, offers=offers), order).shortage
    if shortage is not None and not shortage.missing_layers:
        shortage = msgspec.structs.replace(shortage, code="order", missing_bytes=0)
    return msgspec.structs.replace(found, shortage=shortage)


def capacity(
    offer: NodeOffer, inputs: PlanInputs, *, embedding: bool = False, lm_head: bool = False
) -> int:
    """How many layers a node can hold beside the embedding and `lm_head`, if it has them."""
    weights = budget_of(offer, inputs.model, inputs.settings).weights
    fitting = layer_capacity(weights, inputs.model, embedding=embedding, lm_head=lm_head)
    return fitting if offer.max_layers is None else min(fitting, offer.max_layers)


def context_of(report: PlanReport) -> int:
    """The tokens that every pipeline holds for one request."""
    inputs, held = report.query.inputs, report.plan.context
    limit = inputs.settings.min_kv_tokens if exceeds_own_context(inputs) else inputs.model.context
    return min(held, limit or held)


def exceeds_own_context(inputs: PlanInputs) -> bool:
    """Whether more than the model's own context is asked for."""
    own, settings = inputs.model.context, inputs.settings
    return not settings.has_ratios and 0 < blocks_for(own) < blocks_for(settings.min_kv_tokens)


def to_json(report: PlanReport) -> dict[str, Any]:
    """Convert the report to JSON fields. Nodes go by their ids; sizes are in GiB, times in ms."""
    inputs, plan, place = report.query.inputs, report.plan, report.query.place
    by_ratios, vision = inputs.settings.has_ratios, inputs.model.vision
    grouping, names = report.grouping, report.query.names
    used = {
        rank.node: rank.weight_bytes + rank.kv_bytes
        for pipeline in plan.pipelines
        for stage in pipeline.stages
        for rank in stage.ranks or (stage,)
    }
    return {
        "model": {
            "name": report.query.model,
            "files": report.query.files or None,
            "layers": inputs.model.layers,
            "weight_gib": inputs.model.total_bytes / GIB,
            "vision": vision
            and {
                "weight_gib": vision.weight_bytes / GIB,
                "working_gib": vision.working_bytes / GIB,
            },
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
                {**place(node), "start": start, "end": end, **_group(report, node)}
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
        "measured": [(report.query.measured or {}).get(each.placement) for each in plan.pipelines],
        "note": f"About `predicted` and `one_more`: {ESTIMATED}",
        "predicted": {
            "session_s": plan.fastest and plan.fastest.session_s,
            "tokens_per_s": sum(estimate.tokens_per_s for estimate in plan.estimates),
            "objective": plan.objective,
            "pipelines": list(map(partial(_metrics, report.query), plan.pipelines, plan.estimates)),
        },
        "nodes": [_node(offer, report.query, used.get(offer.id, 0)) for offer in inputs.offers],
        "one_more": report.one_more,
        "why_no_group": explain_no_group(grouping.why_no_group if grouping else None, names),
        "missing_gib": plan.shortage and plan.shortage.missing_bytes / GIB,
        "reason": plan.shortage and explain_shortage(plan.shortage, names),
    }


def group_called(report: PlanReport, name: str) -> Group | None:
    groups = report.grouping.basis.inputs.groups if report.grouping else ()
    return next((group for group in groups if group.id == name), None)


def _group(report: PlanReport, name: str) -> dict[str, Any]:
    """The further fields of a stage that is a group."""
    if (group := group_called(report, name)) is None:
        return {}
    return {
        "ranks": [{**report.query.place(offer), "share": share} for offer, share in group.ranks],
        "collective": group.collective,
        "all_reduce_ms": group.all_reduce_s * 1e3,
    }


def _metrics(query: PlanQuery, pipeline: Allocation, estimate: PipelineEstimate) -> dict[str, Any]:
    """Times are those of one session. `tokens_per_s` is the rate with `requests` at once."""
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


def _node(offer: NodeOffer, query: PlanQuery, used: int) -> dict[str, Any]:
    """`capacity` is in layers, given the ends of the model that the node holds."""
    inputs, place = query.inputs, query.place(offer.id)
    budget = budget_of(offer, inputs.model, inputs.settings)
    return {
        "id": place.pop("node"),
        **place,
        "memory_gib": offer.memory / GIB,
        "weight_gib": budget.weights / GIB,
        "kv_gib": budget.kv / GIB,
        "used_gib": used / GIB,
        "capacity": {
            "plain": capacity(offer, inputs),
            "embed": capacity(offer, inputs, embedding=True),
            "lm_head": capacity(offer, inputs, lm_head=True),
            "embed+lm_head": capacity(offer, inputs, embedding=True, lm_head=True),
        },
    }
