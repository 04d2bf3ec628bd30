"""Works out the memory that pinned GGUF models do not lend (rule 5).

llama.cpp cannot resize a cache, so a loan would empty it.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from pxd.cluster.pipeline_status import stage_report
from pxd.cluster.plan_memory import (
    shrink_to_reserved_kv,
    usable_bytes,
    with_min_kv,
)
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.control.allocated_context import with_allocated_context
from pxd.control.divide_kv import divide_kv
from pxd.control.snapshot import Snapshot


def has_fixed_cache(model: ModelPlan) -> bool:
    return model.spec.cost.gguf and not model.encoder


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
        for pipeline in with_allocated_context(model, before, contexts[model.name]).pipelines:
            stages = tuple(
                _size_stage(model, pipeline, stage, snapshot) for stage in pipeline.stages
            )
            shrunk = replace(model, pipelines=(replace(pipeline, stages=stages),))
            sized.append(with_min_kv(shrunk, stages[0].context))
    return sized


def _size_stage(
    model: ModelPlan, pipeline: PipelinePlan, stage: StagePlan, snapshot: Snapshot
) -> StagePlan:
    """Lower a stage's limit to what its executor has allocated, or else to what it reserves."""
    reserved = shrink_to_reserved_kv(model, stage)
    member = snapshot.members.get(stage.node)
    report = stage_report(member.record, pipeline.id, stage.device) if member else None
    if report is None or report.allocated_bytes <= reserved.kv_bytes:
        return reserved
    return stage.with_kv_bytes([min(report.allocated_bytes, stage.kv_bytes)])
