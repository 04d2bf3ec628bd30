"""Lists the features and optimizations that a served model lacks, for `pxd status`."""

import shlex

from pxd.cluster.context_limits import context_limits
from pxd.cluster.executor_kinds import usable_executors
from pxd.cluster.pipeline_status import Members, pipeline_status, stage_report
from pxd.cluster.plans import (
    ModelPlan,
)
from pxd.control.inputs import (
    nodes_by_software,
    schedulable_nodes,
)
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.serving.model_state.vision_support import explain_no_images
from pxd.views.causes import explain_joined_gpus, explain_shared_gpus, explain_unsupported_nodes
from pxd.views.formats import format_list
from pxd.views.slow_engine import explain_slow_engine


def list_limitations(model: ModelPlan, members: Members) -> list[str]:
    """Return one message per limitation, such as "on laptop it has no speculative decoding"."""
    return [
        *explain_unsupported_nodes(model.support, members),
        *_describe_image_limitations(model, members),
        *_describe_missing_features(model, members),
        *_describe_fewer_requests(model, members),
        *_describe_slow_engine(model, members),
        *_describe_small_disks(model, members),
        *_describe_offloaded_experts(model, members),
        *_describe_8_bit_kv_on_cpus(model, members),
        *(explain_shared_gpus(members) if _uses_cpu(model) else ()),
        *_describe_joined_gpus(model, members),
    ]


def _describe_fewer_requests(model: ModelPlan, members: Members) -> list[str]:
    """Say why a pipeline runs fewer requests at once than `--parallel` asks for."""
    wanted = model.options.parallel
    notes = []
    for pipeline in model.pipelines:
        count = pipeline_status(pipeline, members).capabilities.max_requests
        if not 0 < count < wanted:
            continue
        problem = f"it runs only {count} of the {wanted} requests of `--parallel` at once"
        records = (members[node].record for node in pipeline.nodes)
        if names := sorted(record.name for record in records if record.max_requests == count):
            notes.append(
                f"{problem}, because of `--max-requests` on {format_list(names)}; run "
                f"`pxd config max-requests {wanted}` and `pxd restart` there"
            )
        elif pipeline.stages[0].layout.min_requests < wanted:
            notes.append(f"{problem}, until more machines or more memory are available")
    return list(dict.fromkeys(notes))


def _describe_slow_engine(model: ModelPlan, members: Members) -> list[str]:
    node_ids = {node for pipeline in model.pipelines for node in pipeline.nodes}
    records = (members[node].record for node in node_ids if node in members)
    warning = explain_slow_engine(model.name, model.spec.cost, records)
    return [warning] if warning else []


def _describe_small_disks(model: ModelPlan, members: Members) -> list[str]:
    """Name the machines that cannot save a conversation of the model's whole context."""
    context = context_limits(model, members).advertised
    notes = []
    for record in (member.record for member in members.values() if member.is_live):
        for report in record.stages:
            tokens = max(0, report.usable_slots - report.capabilities.state_blocks) * BLOCK_TOKENS
            if report.model != model.name or not report.capabilities.offload_slots:
                continue
            if tokens < context:
                is_disk_full = report.num_fitting_slots is not None
                advice = "free disk space" if is_disk_full else "raise `pxd config kv-offload SIZE`"
                notes.append(
                    f"{record.name} can save only {tokens:,} tokens of a conversation to disk, so "
                    f"longer ones are recomputed after an unload; {advice} there"
                )
                break
    return notes


def _describe_8_bit_kv_on_cpus(model: ModelPlan, members: Members) -> list[str]:
    """Give llama.cpp's price for a setting that a pull may have chosen."""
    cpus = {offer.id for offer in model.offers if offer.kind == "cpu"}
    stages = (stage for pipeline in model.pipelines for stage in pipeline.stages)
    nodes = {stage.node for stage in stages if stage.device_id in cpus} & members.keys()
    if not nodes or model.options.kv_bits != 8 or not model.spec.cost.gguf:
        return []
    names = format_list(sorted(members[node].record.name for node in nodes))
    return [
        f"its 8-bit KV cache can double the time to read a prompt on the CPU of {names}; "
        f"`pxd set {shlex.quote(model.name)} --kv-bits 16` is faster, but may halve the context"
    ]


def _uses_cpu(model: ModelPlan) -> bool:
    cpus = {offer.id for offer in model.offers if offer.kind == "cpu"}
    stages = (stage for pipeline in model.pipelines for stage in pipeline.stages)
    return any(stage.host_layers or stage.device_id in cpus for stage in stages)


def _describe_image_limitations(model: ModelPlan, members: Members) -> list[str]:
    """Explain why a vision model takes no images. Returns nothing for a text model."""
    why = explain_no_images(model, members)
    if not why or not model.spec.has_vision_encoder:
        return []
    notes = [f"it does not accept images: {why}"]
    present = nodes_by_software(members) if model.spec.cost_with_vision else {}
    return notes + [
        f"{', '.join(node.name for node in present[support.software])} cannot run it with images: "
        f"{support.detail}"
        for support in model.spec.support
        if support.problem == "text-only" and support.software in present
    ]


def _describe_missing_features(model: ModelPlan, members: Members) -> list[str]:
    """Say on which nodes a model lacks prefix caching, speculation or concurrent requests."""
    if model.encoder:
        return []
    ready_stages = []
    for pipeline in model.pipelines:
        for stage in pipeline.stages:
            member = members.get(stage.node)
            if member is None:
                continue
            report = stage_report(member.record, pipeline.id, stage.device)
            if report and report.state == "ready":
                ready_stages.append((member.record.name, report))
    node_names_by_feature = {
        "prefix caching, so each prompt is computed in full": [
            name for name, report in ready_stages if not report.capabilities.prefix_cache
        ],
        "speculative decoding": [
            name for name, report in ready_stages if not report.capabilities.can_rollback
        ],
        "room for a second request, so only one runs at a time": [
            name for name, report in ready_stages if report.capabilities.max_requests == 1
        ],
    }
    return [
        f"on {', '.join(dict.fromkeys(names))} it has no {feature}"
        for feature, names in node_names_by_feature.items()
        if names
    ]


def _describe_joined_gpus(model: ModelPlan, members: Members) -> list[str]:
    """Name the machines whose GPUs the model cannot use because of `--tp`."""
    cost = model.cost
    return [
        explain_joined_gpus(record)
        for record in schedulable_nodes(members)
        if cost
        and any(
            device.other_gpus and not usable_executors(device, cost) for device in record.devices
        )
    ]


def _describe_offloaded_experts(model: ModelPlan, members: Members) -> list[str]:
    return [
        f"{members[stage.node].record.name} runs the experts of {stage.host_layers} of its "
        f"{stage.end - stage.start} layers on its CPU because they do not fit on its GPU"
        for pipeline in model.pipelines
        for stage in pipeline.stages
        if stage.host_layers and stage.node in members
    ]
