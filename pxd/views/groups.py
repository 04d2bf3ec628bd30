"""Describes a model's tensor-parallel groups, for the CLI and the page."""

from collections.abc import Callable, Mapping, Sequence
from typing import assert_never

from pxd.api_types.status import ModelView, PipelineStageView, SpeedMetrics
from pxd.cluster.records import StageReport
from pxd.planning.tensor_parallel.goal import NoGroupReason
from pxd.views.formats import format_latency, format_list, sanitize
from pxd.wire import COLLECTIVE_NAMES

DeviceNamer = Callable[[str, int], str]
"""Returns a display name for a peer id and a device index."""


def stage_name(stage: PipelineStageView, device_name: DeviceNamer) -> str:
    """Return a stage's display name: `studio`, or `studio + mini` for a group."""
    ranks = [device_name(rank.node, rank.device) for rank in stage.ranks]
    return " + ".join(ranks) or device_name(stage.node, stage.device)


def slowest_stage_name(
    speed: SpeedMetrics, placement: Sequence[PipelineStageView], device_name: DeviceNamer
) -> str:
    """Return the name of the slowest stage; empty if it is unknown or the only stage."""
    if len(placement) <= 1:
        return ""
    for stage in placement:
        if stage.node == speed.bottleneck and stage.device == speed.bottleneck_device:
            return stage_name(stage, device_name)
    return ""


def report_key(node: str, model: str, stage: PipelineStageView | StageReport) -> tuple[object, ...]:
    """Return a key that matches a planned stage with its node's report.

    The key includes the shares, because the node may also hold the same layers unsharded.
    """
    if isinstance(stage, StageReport):
        shares = stage.shard.shares if stage.shard else ()
    else:
        shares = tuple(rank.share for rank in stage.ranks)
    return node, stage.device, model, stage.start, stage.end, shares


def format_shard(report: StageReport) -> str:
    """Format a stage's rank as `rank 1`; empty unless the stage is in a group."""
    return f"rank {report.shard.rank}" if report.shard else ""


def format_group(ranks: Sequence[tuple[str, int]], collective: str, all_reduce_s: float) -> str:
    """Describe a group's shares and all-reduce time. `ranks` are (name, share) pairs.

    Only all-reduces over TLS are measured, so other times are marked as estimates.
    """
    total_shares = sum(share for _, share in ranks)
    shares = format_list(
        [f"{name} {share / total_shares:.0%}" for name, share in ranks], len(ranks)
    )
    takes = f"take {format_all_reduce(all_reduce_s)}" if all_reduce_s else "go"
    qualifier = " (estimated)" if all_reduce_s and collective != "tls" else ""
    return f"group of {shares}; all-reduces {takes} over {COLLECTIVE_NAMES[collective]}{qualifier}"


def format_all_reduce(seconds: float) -> str:
    return f"{seconds * 1e6:.0f} µs" if seconds < 0.001 else format_latency(seconds)


def explain_no_group(why: NoGroupReason | None, names: Mapping[str, str]) -> str:
    """Explain why no group forms. "It" is the model or its group; `names` is by peer id."""
    if why is None:
        return ""
    nodes = " and ".join(sorted(names.get(node, node) for node in why.nodes))
    option = f"`--tp {why.ranks}`"
    match why.code:
        case "loading":
            return "waiting for all machines to load their layers"
        case "busy":
            return "it will form after 30 seconds without requests"
        case "unsharded":
            return why.detail or "it has one KV head"
        case "indirect":
            return f"{nodes} cannot reach each other directly"
        case "wireless":
            return f"{nodes} are connected over Wi-Fi; a group needs a cable"
        case "failed":
            return f"the last attempt failed: {why.detail}"
        case "tp-heads":
            return f"its heads cannot be divided for {option}; `--tp {why.count}` would work"
        case "tp-devices":
            return f"{option} needs {why.ranks} devices, but found only {why.count}, on {nodes}"
        case "tp-unlike":
            alike = "of the same kind, engine, software and `--layers`"
            return f"{option} needs {why.ranks} devices {alike}"
        case "tp-memory":
            return "it does not fit into groups"
        case "tp-layers":
            return "it does not fit into groups with these `--layers`"
        case _:
            assert_never(why.code)


def format_no_group_note(why: str, *, has_group: bool) -> str:
    what = "some devices are not in a group" if has_group else "no group (tensor parallelism)"
    return f"{what}: {sanitize(why)}"


def describe_groups(model: ModelView, device_name: DeviceNamer) -> list[str]:
    """Describe each of a model's groups, and why a requested group is missing."""
    notes = []
    for placement in model.pipelines:
        for stage in placement:
            if stage.ranks:
                ranks = [(device_name(rank.node, rank.device), rank.share) for rank in stage.ranks]
                all_reduce_s = (stage.all_reduce_ms or 0.0) / 1000
                notes.append(format_group(ranks, stage.collective or "tls", all_reduce_s))
    if model.why_no_group and model.pipelines:
        notes.append(format_no_group_note(model.why_no_group, has_group=bool(notes)))
    return notes
