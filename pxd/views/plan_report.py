"""Builds the report of `pxd plan` and converts it to JSON.

The planner describes each device as a `DeviceOffer`. The `node` of a planned stage is an offer's
id.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from pxd.api_types.operations import LayoutView
from pxd.api_types.status import SpeedMetrics
from pxd.cluster.records import NodeRecord
from pxd.planning.capacity import compute_budget, layer_capacity
from pxd.planning.forecast import forecast
from pxd.planning.layout_choice import wanted_layout
from pxd.planning.machines import MachineSpec
from pxd.planning.model import (
    Allocation,
    DeviceOffer,
    ModelCost,
    Placement,
    StageAllocation,
    parse_device_id,
)
from pxd.planning.planner import plan_cluster, plan_in_given_order
from pxd.planning.result import ClusterPlan, LoadedRange, PipelineEstimate, PlanInputs, Strategy
from pxd.planning.shortage import with_vision_saving
from pxd.scheduler.blocks import blocks_for
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.scheduler.capabilities import lowest_limit
from pxd.views.causes import NO_ENCODER
from pxd.views.formats import GIB
from pxd.views.layout import make_layout_view
from pxd.views.one_more_machine import (
    WhatIfResult,
    evaluate_extra_machines,
)
from pxd.views.shortage import explain_shortage
from pxd.views.slow_engine import explain_slow_engine
from pxd.views.speeds import ESTIMATE_DISCLAIMER


class DeviceLocation(NamedTuple):
    node: str
    device: str | None = None
    """A label such as "cuda:1"; None if it is the node's only device."""

    def to_json(self) -> dict[str, str]:
        if self.device is None:
            return {"node": self.node}
        return {"node": self.node, "device": self.device}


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
    counts_on: str = ""
    """The machines whose memory those files need, and cannot have right now."""
    absent: str = ""
    """The machines that the plan leaves out, as they are offline or drained."""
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
    predicted: ClusterPlan | None = None
    """What the running cluster would do."""
    obstacle: str = ""
    """Why that would not load the model now. The report then ignores all other models."""
    records: tuple[NodeRecord, ...] = ()
    """The records of the running cluster's nodes."""

    def explain_slow_engine(self, *pipelines: Allocation) -> str:
        """Say why the estimates for these pipelines do not hold; empty if they do."""
        used = {self.locate(stage.node).node for pipeline in pipelines for stage in pipeline.stages}
        records = (record for record in self.records if record.id in used)
        return explain_slow_engine(self.model, self.inputs.model, records)

    def locate(self, offer: str) -> DeviceLocation:
        if offer not in self.labels:
            return DeviceLocation(offer)
        return DeviceLocation(parse_device_id(offer)[0], self.labels[offer])


class PlanReport(msgspec.Struct, frozen=True):
    query: PlanQuery
    plan: ClusterPlan
    one_more: WhatIfResult | None
    """None without `--what-if`."""
    strategy: str
    """`water_fill_only` if the cluster file gives the order of the nodes."""


def make_report(query: PlanQuery, strategy: Strategy, wanted: Sequence[MachineSpec]) -> PlanReport:
    """Plan as asked, and again with each `wanted` machine."""
    if query.order:
        skipped = WhatIfResult([], "not with water_fill_only, which names the machines to use")
        chosen = _plan_in_order(query.inputs, query.order)
        return PlanReport(query, chosen, skipped if wanted else None, "water_fill_only")

    def planner(inputs: PlanInputs) -> ClusterPlan:
        if inputs.settings.has_ratios:
            return plan_cluster(inputs, strategy)
        return forecast(inputs, query.replicas)

    plan = query.predicted or planner(query.inputs)
    if plan.shortage and query.other_cost:
        shortage = with_vision_saving(plan.shortage, query.inputs, query.other_cost)
        plan = msgspec.structs.replace(plan, shortage=shortage)
    what_if = evaluate_extra_machines(query.inputs, plan, planner, wanted) if wanted else None
    return PlanReport(query, plan, what_if, strategy)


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


def max_layers_on_device(
    offer: DeviceOffer, inputs: PlanInputs, *, embedding: bool = False, lm_head: bool = False
) -> int:
    """Return how many layers an offer can hold, optionally beside the embedding and `lm_head`."""
    weights = compute_budget(offer, inputs.model, inputs.settings).weight_bytes
    fitting = layer_capacity(weights, inputs.model, embedding=embedding, lm_head=lm_head)
    return fitting if offer.max_layers is None else min(fitting, offer.max_layers)


def report_context_length(report: PlanReport) -> int:
    """Return the plan's context length: the tokens that every pipeline holds for one request."""
    inputs = report.query.inputs
    planned = report.plan.context
    limit = (
        inputs.settings.min_kv_tokens if exceeds_native_context(inputs) else inputs.model.context
    )
    return min(planned, limit or planned)


def describe_layout(report: PlanReport, pipeline: Allocation) -> LayoutView | None:
    """Return a pipeline's layout; None for an encoder, and in a plan by ratios."""
    inputs = report.query.inputs
    if inputs.settings.has_ratios or inputs.model.encoder:
        return None
    context = report_context_length(report)
    stages = pipeline.stages
    requests = lowest_limit(_count_requests(inputs.model, stage, context) for stage in stages)
    layouts = [stage.layout for stage in stages]
    host_layers = [stage.host_layers for stage in stages]
    wanted = wanted_layout(inputs, pipeline.placement, host_layers, context)
    return make_layout_view(inputs, pipeline.placement, wanted, layouts, context, requests)


def _count_requests(model: ModelCost, stage: StageAllocation, context: int) -> int:
    """Return how many requests a stage runs at once; 0 if only its KV limits them."""
    layers = slice(stage.start, stage.end)
    token_bytes = sum(model.kv_bytes_per_token[layers])
    state_bytes = sum(model.state_bytes[layers])
    sizes = CacheSizes(token_bytes, state_bytes, model.hidden_size, stage.layout.min_requests)
    return stage.layout.requests or sizes.max_requests(sizes.bytes_for(context))


def exceeds_native_context(inputs: PlanInputs) -> bool:
    """Whether more than the model's own context is asked for."""
    native_context = inputs.model.context
    settings = inputs.settings
    if settings.has_ratios or not native_context:
        return False
    return blocks_for(native_context) < blocks_for(settings.min_kv_tokens)


def to_json(report: PlanReport) -> dict[str, Any]:
    """Convert the report to JSON fields. Nodes go by their ids; sizes are in GiB, times in ms."""
    query = report.query
    plan = report.plan
    shortage = plan.shortage
    measured = query.measured or {}
    if query.obstacle and plan.pipelines:
        alone = msgspec.structs.replace(report, query=msgspec.structs.replace(query, obstacle=""))
        refused = msgspec.structs.replace(report, plan=ClusterPlan())
        return to_json(refused) | {"alone": to_json(alone)}
    used_bytes = _used_bytes_by_offer(plan)
    caveat = query.explain_slow_engine(*plan.pipelines) or ESTIMATE_DISCLAIMER
    return {
        "model": _model_json(query),
        "settings": _settings_json(report),
        "context": None if query.inputs.settings.has_ratios else report_context_length(report),
        "pipelines": [_stages_json(report, pipeline) for pipeline in plan.pipelines],
        "layouts": [describe_layout(report, pipeline) for pipeline in plan.pipelines],
        "leftovers": [_spare_json(query, spare) for spare in plan.spares],
        "measured": [measured.get(pipeline.placement) for pipeline in plan.pipelines],
        "note": f"About `predicted` and `one_more`: {caveat}",
        "predicted": _predictions_json(query, plan),
        "nodes": [
            _node_json(offer, query, used_bytes.get(offer.id, 0)) for offer in query.inputs.offers
        ],
        "absent": query.absent or None,
        "one_more": report.one_more,
        "missing_gib": shortage.missing_bytes / GIB if shortage else None,
        "reason": explain_shortage(shortage, query.names) if shortage else query.obstacle or None,
    }


def _used_bytes_by_offer(plan: ClusterPlan) -> dict[str, int]:
    used_bytes = {}
    for pipeline in plan.pipelines:
        for stage in pipeline.stages:
            used_bytes[stage.node] = stage.weight_bytes + stage.kv_bytes
    return used_bytes


def _model_json(query: PlanQuery) -> dict[str, Any]:
    model = query.inputs.model
    if model.vision:
        vision = {
            "weight_gib": model.vision.weight_bytes / GIB,
            "working_gib": model.vision.working_bytes / GIB,
        }
        why_no_images = ""
    else:
        vision = None
        why_no_images = query.why_no_images or NO_ENCODER
    return {
        "name": query.model,
        "files": query.files or None,
        "layers": model.layers,
        "weight_gib": model.file_bytes / GIB,
        "vision": vision,
        "why_no_images": why_no_images,
    }


def _settings_json(report: PlanReport) -> dict[str, Any]:
    inputs = report.query.inputs
    by_ratios = inputs.settings.has_ratios
    return {
        "strategy": report.strategy,
        "kv_bits": report.query.kv_bits,
        "param_ratio": inputs.settings.weight_share if by_ratios else None,
        "kv_ratio": inputs.settings.kv_share if by_ratios else None,
        "prompt_tokens": inputs.request_mix.prompt,
        "output_tokens": inputs.request_mix.output,
    }


def _stages_json(report: PlanReport, pipeline: Allocation) -> list[dict[str, Any]]:
    stages = []
    for offer, start, end in pipeline.placement:
        location = report.query.locate(offer).to_json()
        stages.append({**location, "start": start, "end": end})
    return stages


def _spare_json(query: PlanQuery, spare: LoadedRange) -> dict[str, Any]:
    location = query.locate(spare.node).to_json()
    if spare.end > spare.start:
        return {**location, "start": spare.start, "end": spare.end}
    return {**location, "start": None, "end": None}


def _predictions_json(query: PlanQuery, plan: ClusterPlan) -> dict[str, Any]:
    return {
        "session_s": plan.fastest.workload_s if plan.fastest else None,
        "tokens_per_s": sum(estimate.tokens_per_s for estimate in plan.estimates),
        "objective": plan.objective,
        "pipelines": [
            _metrics_json(query, pipeline, estimate)
            for pipeline, estimate in zip(plan.pipelines, plan.estimates, strict=True)
        ],
    }


def _metrics_json(
    query: PlanQuery, pipeline: Allocation, estimate: PipelineEstimate
) -> dict[str, Any]:
    """Convert an estimate to JSON. `tokens_per_s` is the rate with `requests` running at once."""
    return {
        "session_s": estimate.workload_s,
        "prompt_tokens": estimate.prompt_tokens,
        "ttft_ms": estimate.ttft_s * 1e3,
        "token_ms": estimate.token_s * 1e3,
        "tokens_per_s": estimate.tokens_per_s,
        "requests": estimate.requests,
        "bottleneck": query.locate(pipeline.stages[estimate.bottleneck].node).node,
        "stages": [
            {
                **query.locate(stage.node).to_json(),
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
    location = query.locate(offer.id).to_json()
    budget = compute_budget(offer, inputs.model, inputs.settings)
    return {
        "id": location.pop("node"),
        **location,
        "memory_gib": offer.memory / GIB,
        "weight_gib": budget.weight_bytes / GIB,
        "kv_gib": budget.kv_bytes / GIB,
        "used_gib": used_bytes / GIB,
        "capacity": {
            "plain": max_layers_on_device(offer, inputs),
            "embed": max_layers_on_device(offer, inputs, embedding=True),
            "lm_head": max_layers_on_device(offer, inputs, lm_head=True),
            "embed+lm_head": max_layers_on_device(offer, inputs, embedding=True, lm_head=True),
        },
    }
