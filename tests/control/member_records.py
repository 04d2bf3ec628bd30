"""Makes the members that the leader's policy sees."""

from pxd.cluster.membership.member_list import Member
from pxd.cluster.membership.messages import MemberState
from pxd.cluster.records import Device, NodeRecord


def member(name: str, state: MemberState = "alive", **more: object) -> Member:
    record = NodeRecord(id=name, name=name, **{"devices": (Device(offer=1),), **more})  # type: ignore[arg-type]
    return Member(record, state, 0.0, 1)
