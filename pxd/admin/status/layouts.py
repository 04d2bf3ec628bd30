"""Reports the layouts that stages have allocated, which may be less than the plan gave them."""

from msgspec.structs import replace

from pxd.api_types.operations import LayoutView
from pxd.cluster.context_limits import context_limits
from pxd.cluster.pipeline_status import Members, pipeline_status, stage_report
from pxd.cluster.plans import ModelPlan, StagePlan
from pxd.planning.layout_choice import wanted_layout
from pxd.planning.model import Layout
from pxd.views.layout import explain_drafts, make_layout_view


def describe_loaded_layouts(model: ModelPlan, members: Members) -> list[LayoutView]:
    """Return the layout of each of a model's pipelines that is ready."""
    if model.replan_inputs is None or model.encoder:
        return []
    inputs = model.replan_inputs.inputs
    context = context_limits(model, members).advertised
    views = []
    for pipeline in model.pipelines:
        status = pipeline_status(pipeline, members)
        if status.is_ready:
            stages = [_allocated_layout(pipeline.id, stage, members) for stage in pipeline.stages]
            requests = status.capabilities.max_requests
            kv_tokens = status.capabilities.kv_tokens
            host_layers = [stage.host_layers for stage in pipeline.stages]
            wanted = wanted_layout(inputs, pipeline.placement, host_layers, context)
            wanted = replace(wanted, draft_bytes=0)  # `drafts` says why there is none.
            view = make_layout_view(
                inputs, pipeline.placement, wanted, stages, context, requests, kv_tokens
            )
            drafts = explain_drafts(status.capabilities, status.why_no_drafter)
            is_requantized = status.capabilities.is_requantized
            views.append(replace(view, drafts=drafts, is_requantized=is_requantized))
    return views


def _allocated_layout(pipeline_id: str, stage: StagePlan, members: Members) -> Layout:
    report = stage_report(members[stage.node].record, pipeline_id, stage.device)
    return report.built.layout if report and report.built.is_fixed else stage.layout
