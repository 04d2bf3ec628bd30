"""Says when a model's TP groups may change, and gives up those that keep failing.

Failures are kept in the plan, so a new leader knows them. `pxd.planning.tensor_parallel` chooses
groups.

A TP (tensor-parallel) group is several devices, its ranks, that run one stage together. They
all-reduce over a `collective`: a native backend such as NCCL, or pxd's own TLS links. A group that
fails on a backend falls back to TLS. If it fails there too, it is dissolved and retried later.
"""

from collections.abc import Iterator
from typing import Literal

from msgspec.structs import replace

from pxd.cluster.pipeline_status import Members, pipeline_status, stage_report
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.control.inputs import uses_missing_device
from pxd.control.moves import has_rested, is_loading
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers
from pxd.planning.model import MAX_REFUSAL
from pxd.planning.result import ReplanInputs
from pxd.planning.tensor_parallel.goal import MAX_FAILURES, GroupFailure, TpConstraints

FAILED_S = 3.0
"""How long a group may have a failed rank before it is given up."""
MAX_BREAKS = 3
"""How many times a group may break before it falls back from its backend to TLS."""
RETRY_S = 120.0
"""The delay before a group that failed over TLS is tried again. It doubles with each failure."""
FORGET_S = 6 * 3600.0
"""The longest retry delay, and also how long a failed backend is avoided."""


def get_tp_constraints(
    replan_inputs: ReplanInputs, current: ModelPlan | None, snapshot: Snapshot, timers: Timers
) -> TpConstraints | None:
    """Return the constraints on a model's TP groups, or None if no node has `--tp`.

    `current` is the same variant of the model in the plan in force.
    """
    if all(offer.ranks == 1 for offer in replan_inputs.inputs.offers):
        return None
    if current is None:
        return TpConstraints()
    wait_reason = _why_regrouping_waits(replan_inputs, current, snapshot, timers)
    failures = _update_failures(current, snapshot, timers)
    tls_only_groups = [failure.devices for failure in failures if not failure.expired]
    if wait_reason == "busy":
        # Changing to a backend loads the stage again.
        stages = (stage for pipeline in current.pipelines for stage in _tp_stages(pipeline))
        tls_only_groups += [_device_ids(stage) for stage in stages if stage.collective == "tls"]
    return TpConstraints(
        wait_reason=wait_reason,
        failures=failures,
        tls_only_devices=frozenset().union(*tls_only_groups),
    )


def _why_regrouping_waits(
    replan_inputs: ReplanInputs, current: ModelPlan, snapshot: Snapshot, timers: Timers
) -> Literal["loading", "busy"] | None:
    """Return why regrouping must wait, or None if it need not.

    A working pipeline is regrouped only when it is idle, or when a user asks.
    """
    if replan_inputs.rebalance:
        return None
    if uses_missing_device(replan_inputs.inputs, replan_inputs.previous) or is_loading(
        current, snapshot
    ):
        return "loading"
    return "busy" if current.pipelines and not has_rested(current, snapshot, timers) else None


def _update_failures(
    current: ModelPlan, snapshot: Snapshot, timers: Timers
) -> tuple[GroupFailure, ...]:
    """Return the plan's group failures that still count, plus any new ones."""
    failures = {}
    if current.grouping:
        for recorded in current.grouping.failures:
            if failure := _age_failure(current.name, recorded, timers):
                failures[failure.devices, failure.collective] = failure

    for pipeline in current.pipelines:
        for stage in _tp_stages(pipeline):
            reason = _detect_failure(pipeline, stage, snapshot.members, timers)
            if reason is None:
                continue
            devices = _device_ids(stage)
            previous = failures.get((devices, stage.collective))
            if previous is None or previous.expired:
                times = previous.times + 1 if previous else 1
                failures[devices, stage.collective] = GroupFailure(
                    devices, stage.collective, reason[:MAX_REFUSAL], times
                )
    return tuple(failures.values())[-MAX_FAILURES:]


def _age_failure(model_name: str, failure: GroupFailure, timers: Timers) -> GroupFailure | None:
    """Return a recorded failure as it stands now, or None if it is time to forget it.

    A TLS failure blocks its group with exponential backoff. It is then kept as `expired`, so that
    the next backoff is longer.
    """
    timer = (model_name, failure)
    if failure.expired or failure.collective != "tls":
        return None if timers.has_lasted(timer, FORGET_S) else failure
    num_doublings = min(failure.times - 1, 16)  # Capped so that the power cannot overflow.
    backoff_s = min(RETRY_S * 2.0**num_doublings, FORGET_S)
    return replace(failure, expired=True) if timers.has_lasted(timer, backoff_s) else failure


def _detect_failure(
    pipeline: PipelinePlan, stage: StagePlan, members: Members, timers: Timers
) -> str | None:
    """Return why the TP group of `stage` should be given up, or None if it should not.

    An empty string means that the group has failed without giving a reason.
    """
    status = pipeline_status(pipeline, members)
    # Whatever is wrong may come from a node that is about to be declared dead.
    if status.is_lost or any(member.state == "suspect" for member in members.values()):
        return None
    if "failed" in status.states and timers.has_lasted(("group failed", pipeline.id), FAILED_S):
        return next(
            (unready.detail for unready in status.unready_stages if unready.state == "failed"), ""
        )
    first_rank = stage_report(members[stage.node].record, pipeline.id, stage.device)
    if stage.collective != "tls" and first_rank is not None and first_rank.breaks >= MAX_BREAKS:
        return f"it broke {first_rank.breaks} times"
    return None


def _tp_stages(pipeline: PipelinePlan) -> Iterator[StagePlan]:
    return (stage for stage in pipeline.stages if stage.other_ranks)


def _device_ids(stage: StagePlan) -> tuple[str, ...]:
    return tuple(sorted(rank.device_id for rank in stage.ranks))
