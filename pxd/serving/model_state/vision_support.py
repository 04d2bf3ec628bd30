"""Says whether a planned model supports images, and why not.

The plan may have left out its vision encoder, or a stage may have failed to load it.
"""

from pxd.cluster.pipeline_status import Members, pipeline_status, stage_report
from pxd.cluster.plans import ModelPlan
from pxd.cluster.reports import VISION_ENCODER, StageReport
from pxd.views.causes import explain_cause


def explain_no_images(model: ModelPlan, members: Members) -> str:
    """Explain why a model takes no images; empty if it does, or may once it is loaded.

    The result is a clause that calls the model "it".
    """
    planned_reason = explain_cause(model.why_no_images, model.name, members)
    return planned_reason or explain_text_only_stages(model, members)


def explain_text_only_stages(model: ModelPlan, members: Members) -> str:
    """Say which loaded stages keep a model from supporting images; empty while a pipeline may take
    images."""
    states = [pipeline_status(pipeline, members) for pipeline in model.all_pipelines]
    if not states or any(state.capabilities.takes_images or not state.is_ready for state in states):
        return ""
    # All pipelines are ready, and none takes images. Find the stages that are to blame.
    reasons = set()
    for pipeline in model.all_pipelines:
        for stage in pipeline.stages:
            record = members[stage.node].record
            report = stage_report(record, pipeline.id, stage.device)
            if report and not report.capabilities.takes_images:
                reasons.add(_explain_text_only_stage(record.name, report))
    return "; ".join(sorted(reasons))


def format_no_images_error(model: str, why: str) -> str:
    return f"{model} cannot see images: {why}"


def _explain_text_only_stage(node: str, report: StageReport) -> str:
    if failure := {path.name: path.reason for path in report.fast_paths}.get(VISION_ENCODER):
        return f"{node} cannot load its vision encoder ({failure})"
    return (
        f"the engine on {node} does not support images; start that machine with another "
        "`--executor`"
    )
