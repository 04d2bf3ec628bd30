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
from pxd.control.moves import is_idle, is_loading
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
    basis: ReplanInputs, current: ModelPlan | None, snapshot: Snapshot, timers: Timers
) -> TpConstraints | None:
    """Return the constraints on a model's TP groups, or None if no node has `--tp`.

    `current` is the same variant of the model in the plan in force.
    """
    if all(offer.ranks == 1 for offer in basis.inputs.offers):
        return None
    if current is None:
        return TpConstraints()
    waits = _why_regrouping_waits(basis, current, snapshot, timers)
    failures = _update_failures(current, snapshot, timers)
    over_tls = [failure.devices for failure in failures if not failure.expired]
    if waits == "busy":
        # Changing to a backend loads the stage again.
        stages = (stage for pipeline in current.pipelines for stage in _tp_stages(pipeline))
        over_tls += [_device_ids(stage) for stage in stages if stage.collective == "tls"]
    return TpConstraints(
        wait_reason=waits,
        failures=failures,
        tls_only_devices=frozenset().union(*over_tls),
    )


def _why_regrouping_waits(
    basis: ReplanInputs, current: ModelPlan, snapshot: Snapshot, timers: Timers
) -> Literal["", "loading", "busy"]:
    """Return why regrouping must wait, or an empty string if it need not.

    Rule 6 of README.md: a working pipeline is regrouped only when it is idle, or when a user asks.
    """
    if basis.rebalance:
        return ""
    if uses_missing_device(basis.inputs, basis.previous) or is_loading(current, snapshot):
        return "loading"
    return "busy" if current.pipelines and not is_idle(current.name, snapshot, timers) else ""


def _update_failures(
    current: ModelPlan, snapshot: Snapshot, timers: Timers
) -> tuple[GroupFailure, ...]:
    """Return the plan's group failures that still count, plus any new ones.

    A TLS failure blocks its group for a delay, and then becomes `expired`: it blocks nothing, but
    its count still lengthens the next delay. Expired failures and those of backends are dropped
    after `FORGET_S`.
    """
    failures = {}
    for failure in current.grouping.failures if current.grouping else ():
        # The exponent is capped so that the power cannot overflow.
        pause_s = min(RETRY_S * 2.0 ** min(failure.times - 1, 16), FORGET_S)
        is_kept_long = failure.expired or failure.collective != "tls"
        if not timers.has_lasted((current.name, failure), FORGET_S if is_kept_long else pause_s):
            failures[failure.devices, failure.collective] = failure
        elif not is_kept_long:
            failures[failure.devices, failure.collective] = replace(failure, expired=True)
    for pipeline in current.pipelines:
        for stage in _tp_stages(pipeline):
            key = _device_ids(stage), stage.collective
            last = failures.get(key)
            reason = _detect_failure(pipeline, stage, snapshot.members, timers)
            if reason is not None and (last is None or last.expired):
                failures[key] = GroupFailure(
                    *key, reason[:MAX_REFUSAL], last.times + 1 if last else 1
                )
    return tuple(failures.values())[-MAX_FAILURES:]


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
