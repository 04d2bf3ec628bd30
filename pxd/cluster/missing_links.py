"""Finds the pairs of online members that have no connection, not even through a relay.

That is rare, as any member that reaches both relays for them. No plan uses both ends of such a
pair: one of them is left out until they connect.
"""

from collections import Counter
from itertools import chain

from pxd.cluster.plan_acceptance import Members


def find_unreachable(node: str, members: Members) -> list[str]:
    """Return the members to which `node` has no link. Both ends must say so, and be online."""
    member = members[node]
    if not member.is_live:
        return []
    peers = (members[peer] for peer in member.record.unreachable if peer in members)
    return [peer.record.id for peer in peers if peer.is_live and node in peer.record.unreachable]


def choose_unlinked(nodes: list[str], members: Members) -> set[str]:
    """Choose some of `nodes` to leave out, so that all others have links with each other.

    Those that lack the most links go first, and of these the one with the least memory.
    """
    pairs = [
        (node, peer) for node in nodes for peer in find_unreachable(node, members) if peer in nodes
    ]
    left_out = set()
    while pairs:
        counts = Counter(chain(*pairs))
        worst = min(counts, key=lambda node: (-counts[node], members[node].record.memory, node))
        left_out.add(worst)
        pairs = [pair for pair in pairs if worst not in pair]
    return left_out
