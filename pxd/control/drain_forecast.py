"""Predicts the plan that follows a drain, by calling `reconcile`. Nothing is published."""

from msgspec.structs import replace

from pxd.cluster.records import DrainMode
from pxd.control.reconcile import reconcile
from pxd.control.snapshot import Snapshot


def forecast_drain(snapshot: Snapshot, node: str, mode: DrainMode, now: float) -> Snapshot:
    """Return the cluster once the leader has reacted to the drain, and before anything has loaded.

    The snapshot needs a plan. This may take a second, so call it in a thread.
    """
    member = snapshot.members[node]
    record = replace(member.record, drain=mode)
    if mode == "forced":
        record = replace(record, stages=(), heads=())
    snapshot = replace(snapshot, members={**snapshot.members, node: replace(member, record=record)})
    plan = reconcile(snapshot, {}, now).plan
    return replace(snapshot, plan=plan or snapshot.plan)
