"""Turns the cluster's records into the planner's inputs.

A record is what a node publishes about itself. An offer is the memory and speed that one of its
devices has for one model. A placement lists a pipeline's stages as (offer id, start layer, end
layer).
"""

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from pxd.cluster.causes import Support
from pxd.cluster.executor_kinds import EXECUTOR_KINDS, planned_executor, usable_executors
from pxd.cluster.pipeline_status import Members, pipeline_status
from pxd.cluster.plan_memory import BytesByDevice
from pxd.cluster.plans import ModelPlan, StagePlan, spares_as_pipelines
from pxd.cluster.records import Device, NodeRecord, StageReport, device_labels
from pxd.control.disk_limit import max_layers_on
from pxd.planning.context import make_plan_settings
from pxd.planning.links import Link
from pxd.planning.model import DeviceOffer, MeasuredSpeed, ModelCost, Placement, make_device_id
from pxd.planning.replan import select_disjoint
from pxd.planning.result import PlanInputs, Spare
from pxd.planning.tensor_parallel.groups import devices_of
from pxd.planning.working_memory import (
    helper_bytes,
    working_bytes,
    working_bytes_on,
)

PING_OVERHEAD_S = 0.0013
"""Time that a membership ping takes on top of the network, as both daemons have to wake up."""
MIN_RTT_S = 1e-5

OffersKey = frozenset[tuple[str, int, int | None, tuple[float, float] | None]]
"""(id, memory, max layers, (TFLOP/s, GB/s)) of each offer; see `offers_key`."""


def inputs_from_members(
    name: str, cost: ModelCost, members: Members, context: int = 0
) -> PlanInputs:
    """Build a plan's inputs from the current records, with the speeds that nodes measured.
    `context` is the value of `--context` in tokens, or 0 for the longest that fits."""
    return inputs_from_records(name, cost, schedulable_nodes(members), context)


def inputs_from_records(
    name: str, cost: ModelCost, records: Iterable[NodeRecord], context: int = 0
) -> PlanInputs:
    """Like `inputs_from_members`, for nodes that are known to take part."""
    present = [record for record in records if name not in quarantined_models(record)]
    present_ids = {record.id for record in present}
    links = (link for record in present for link in _build_links(record) if link.b in present_ids)
    return PlanInputs(
        model=cost,
        offers=tuple(
            _build_offer(record, index, name, cost)
            for record in present
            for index in _usable_device_indices(record, cost)
            if not record.has_lost_gpu(index, name)
        ),
        settings=make_plan_settings(cost, context),
        links=tuple(sorted(links)),
    )


def with_fixed_layers(inputs: PlanInputs, members: Members) -> PlanInputs:
    """Add the ranges of `--layers` to the inputs of a pinned model."""

    def fixed(offer: DeviceOffer) -> DeviceOffer:
        if (layers := members[offer.node].record.fixed_layers) is None:
            return offer
        start, end = layers
        # A range without an end goes to the model's last layer.
        end = end or max(inputs.model.layers, start + 1)
        return msgspec.structs.replace(offer, fixed_layers=(start, end))

    return msgspec.structs.replace(inputs, offers=tuple(map(fixed, inputs.offers)))


def uses_missing_device(inputs: PlanInputs, placements: Iterable[Placement]) -> bool:
    """Whether one of these pipelines needs a device that is no longer offered."""
    offered = {offer.id for offer in inputs.offers}
    return any(not offered >= devices_of(placement) for placement in placements)


def find_surviving_stages(
    inputs: PlanInputs, current: ModelPlan, members: Members
) -> tuple[Spare, ...]:
    """The stages of the model that are ready, from the loss of a node until it is served again.

    At other times there are none: a plan that is loading is not given up for a worse one.
    """
    broken = uses_missing_device(inputs, placements_to_keep(current))
    pipelines = current.all_pipelines
    lost = any(pipeline_status(pipeline, members).is_lost for pipeline in pipelines)
    # `basis.loaded` is this function's result for the previous plan.
    recovering = lost or (current.basis is not None and bool(current.basis.loaded))
    if not broken and (
        not recovering or any(pipeline_status(line, members).is_loaded for line in pipelines)
    ):
        return ()
    # Nodes drop the stages that are not in the plan, which their records may not show yet.
    planned = {
        placed for line in (*pipelines, *spares_as_pipelines(current)) for placed in line.placement
    }
    ready = {
        (make_device_id(node, report.device), report.start, report.end)
        for node in {offer.node for offer in inputs.offers}
        for report in members[node].record.stages
        if report.model == current.name and report.state == "ready" and report.shard is None
    }
    return tuple(Spare(*stage) for stage in sorted(planned & ready))


def placements_to_keep(current: ModelPlan) -> tuple[Placement, ...]:
    """The pipelines that a new plan should keep as far as possible."""
    # Retiring pipelines count if the model is wanted again, or a drained node resumes.
    if current.all_pipelines:
        return tuple(
            select_disjoint(line.placement for line in current.pipelines or current.retiring)
        )
    # A missing node without which nothing could be served may also come back.
    return current.basis.previous if current.basis is not None else ()


def with_memory_taken(inputs: PlanInputs, reservations: BytesByDevice) -> PlanInputs:
    """Return the same inputs, with `reservations` of the nodes' memory taken by other models."""
    offers = (
        msgspec.structs.replace(offer, taken=reservations[offer.id]) for offer in inputs.offers
    )
    return msgspec.structs.replace(inputs, offers=tuple(offers))


def without_machine(inputs: PlanInputs, machine: str) -> PlanInputs:
    """Return the inputs after the loss of a machine."""
    offers = tuple(offer for offer in inputs.offers if offer.node != machine)
    return msgspec.structs.replace(inputs, offers=offers, groups=())


def offers_key(inputs: PlanInputs) -> OffersKey:
    """Return a key of the nodes, their memory and speed. While it stays the same, no plan from
    scratch is needed. The speed of a slow node is left out, since it keeps changing."""
    return frozenset(
        (o.id, o.memory, o.max_layers, None if o.slow else (o.tflops, o.bandwidth))
        for o in inputs.offers
    )


def participants_key(members: Members) -> frozenset[tuple[object, ...]]:
    """Return which nodes take part in plans, and with what. While this stays the same, so do the
    keys of all inputs."""
    return frozenset(
        (
            record.id,
            tuple((dev.offer, dev.tflops, dev.bandwidth, dev.lost) for dev in record.devices),
            tuple(s.model for s in record.stages if record.has_lost_gpu(s.device, s.model)),
            record.max_layers,
            record.tensor_parallel,
            record.slow > 0,
            tuple(entry.model for entry in record.quarantined),
            record.rejected_cuts,
        )
        for record in schedulable_nodes(members)
    )


def quarantined_models(record: NodeRecord) -> dict[str, str]:
    """The models that a node keeps failing to run, each with the reason."""
    return {entry.model: entry.reason for entry in record.quarantined}


def nodes_by_software(members: Members) -> dict[str, list[NodeRecord]]:
    """The nodes that take part in plans. Those with the same software run the same models."""
    records: dict[str, list[NodeRecord]] = {}
    for record in schedulable_nodes(members):
        records.setdefault(record.software, []).append(record)
    return records


def members_supporting(support: Sequence[Support], members: Members) -> Members:
    """The members that are known to run a model."""
    if not support:
        return members
    able = {entry.software for entry in support if entry.can_run}
    return {node: member for node, member in members.items() if member.record.software in able}


def schedulable_nodes(members: Members) -> Iterator[NodeRecord]:
    """The nodes that take part in plans, in the order of their ids."""
    for _, member in sorted(members.items()):
        record = member.record
        is_live = member.is_live
        is_away = record.leaving or record.drained
        if is_live and record.devices and not is_away:
            yield record


def offer_labels(records: Iterable[NodeRecord]) -> dict[str, str]:
    """The labels of the devices of nodes that have several, by the ids of their offers."""
    return {
        make_device_id(record.id, index): label
        for record in records
        for index, label in enumerate(device_labels(record.devices))
        if len(record.devices) > 1
    }


def _usable_device_indices(record: NodeRecord, cost: ModelCost) -> list[int]:
    """Return the indices of the node's devices that may get a stage of the model."""
    devices = [
        index for index, device in enumerate(record.devices) if device.can_run_format(cost.gguf)
    ]
    # The CPU beside a GPU lacks the preferred executor, which may alone run the model.
    return [index for index in devices if usable_executors(record.devices[index], cost)] or devices


def _build_offer(record: NodeRecord, index: int, model: str, cost: ModelCost) -> DeviceOffer:
    """Build the offer of the node's device number `index` for a model."""
    device = record.devices[index]
    reports = (stage for stage in record.stages if (stage.model, stage.device) == (model, index))
    report = next((stage for stage in reports if stage.decode_s > 0 and stage.shard is None), None)
    # Speeds that a stage measured since the node became slow already include the slowness.
    slowdown = max(1.0, record.slow if report is None else report.slow)
    executors = usable_executors(device, cost) or device.executors_for_format(cost.gguf)
    kinds = [EXECUTOR_KINDS[name] for name in executors if name in EXECUTOR_KINDS]
    planned_kind = EXECUTOR_KINDS.get(executor := planned_executor(record, index, model, cost))
    # Whether this GPU can keep experts in RAM. Only the last of its executors is checked.
    offloads = device.has_own_memory and all(kind.can_offload_experts for kind in kinds[-1:])
    fallback_cpus = [i for i in range(len(record.devices)) if record.is_fallback_cpu(i, cost.gguf)]
    executor_overhead = planned_kind.gpu_overhead if planned_kind and device.kind == "cuda" else 0
    return DeviceOffer(
        id=make_device_id(record.id, index),
        device=index,
        memory=device.offer,
        tflops=device.tflops / slowdown,
        bandwidth=device.bandwidth / slowdown,
        max_layers=max_layers_on(record, index, model, cost),
        measured=_build_measured_speed(report, slowdown) if report is not None else None,
        slow=record.slow > 0,
        expansion=cost.expansion if planned_kind and planned_kind.dequantizes_weights else 1.0,
        skips_layers=all(kind.can_skip_layers for kind in kinds),
        reserved=record.reserved_bytes_on(index),
        fallback=index in fallback_cpus,
        host=make_device_id(record.id, fallback_cpus[0]) if offloads and fallback_cpus else None,
        overhead=stage_overhead(device, cost) + executor_overhead,
        kind=device.kind,
        executor=executor,
        software=record.software,
        ranks=1 if index in fallback_cpus else record.tensor_parallel,
    )


def stage_overhead(device: Device, cost: ModelCost) -> int:
    """What a stage takes on a device beside weights, KV and `PlanSettings.working_bytes`; 0 if the
    device has not been measured."""
    if not (overhead := device.overhead_for_format(cost.gguf)):
        return 0
    working = working_bytes_on(cost, device.kind) - working_bytes(cost)
    helpers = 0 if device.has_own_memory else helper_bytes(cost)
    return overhead + working + helpers


def _build_measured_speed(report: StageReport, slow: float) -> MeasuredSpeed:
    """Return a stage's timings, multiplied by `slow`, for the layers that it does not skip."""
    start = min(report.start + report.skipped, report.end)
    return MeasuredSpeed(
        start,
        report.end,
        report.decode_s * slow,
        report.prefill_s * slow,
        report.decode_depth,
        report.prefill_depth,
        report.prefill_chunk,
    )


def timed_all_reduce_s(stage: StagePlan, members: Members) -> float:
    """The seconds of an all-reduce over TLS between the nodes of a group; 0 if none was timed. Only
    one end of each link publishes them."""
    nodes = {rank.node for rank in stage.ranks}
    links = (link for node in nodes & members.keys() for link in members[node].record.links)
    return max((link.group.p90 for link in links if link.peer in nodes), default=0.0)


def _build_links(record: NodeRecord) -> Iterator[Link]:
    return (
        Link(
            record.id,
            link.peer,
            max(MIN_RTT_S, link.rtt - PING_OVERHEAD_S),
            link.bandwidth,
            link.group,
        )
        for link in record.links
    )
