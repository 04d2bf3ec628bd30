"""Adds to the status the machines that have gone, and leaves out those that were forgotten.

Membership soon drops a machine that is offline. A `FormerMember` is what is remembered of it, until
a user has it forgotten.
"""

from collections.abc import Iterable

import msgspec

from pxd.api_types.status import NodeView
from pxd.cluster.records import FormerMember
from pxd.units import GIB


def with_former_members(
    nodes: list[NodeView], former_members: Iterable[FormerMember], now: float
) -> list[NodeView]:
    """Return the members' views and those of former members, by name. `now` is Unix time."""
    views = {node.id: node for node in nodes}
    for former in former_members:
        member = views.get(former.id)
        if member is not None and member.live:
            continue
        if former.state == "forgotten":
            views.pop(former.id, None)
            continue
        view = member or NodeView(
            id=former.id,
            name=former.name,
            state="left" if former.state == "left" else "dead",
            device=former.device,
            memory_gib=round(former.offered_bytes / GIB, 6),
            stages=[],
            # An endpoint only takes requests, and has no device to run layers on.
            endpoint=not former.device,
        )
        seconds_gone = round(max(0.0, now - former.ended_at), 3)
        views[former.id] = msgspec.structs.replace(
            view, since=seconds_gone, unseen=former.state == "unseen"
        )
    return sorted(views.values(), key=lambda node: (node.name, node.id))
