"""Adds to the status the machines that have gone, and leaves out those that were forgotten."""

from collections.abc import Iterable

import msgspec

from pxd.cluster.records import FormerMember
from pxd.units import GIB
from pxd.views.status_types import NodeView


def with_former_members(
    nodes: list[NodeView], former_members: Iterable[FormerMember], now: float
) -> list[NodeView]:
    """`nodes` are the members, and `now` is in seconds since the epoch."""
    views = {node.id: node for node in nodes}
    for each in former_members:
        member = views.get(each.id)
        if member is not None and member.live:
            continue
        if each.state == "forgotten":
            views.pop(each.id, None)
            continue
        view = member or NodeView(
            id=each.id,
            name=each.name,
            state="left" if each.state == "left" else "dead",
            device=each.device,
            memory_gib=round(each.memory / GIB, 6),
            stages=[],
            endpoint=not each.device,
        )
        since = round(max(0.0, now - each.at), 3)
        views[each.id] = msgspec.structs.replace(view, since=since, unseen=each.state == "unseen")
    return sorted(views.values(), key=lambda node: (node.name, node.id))
