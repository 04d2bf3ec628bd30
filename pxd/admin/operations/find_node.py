"""Finds a node by its name, its peer id, or a prefix of its peer id."""

import re

from pxd.api_types.operations import NodeRef
from pxd.serving.cluster_state.view import Cluster

_PEER_ID = re.compile(r"12D3KooW[1-9A-HJ-NP-Za-km-z]{44}")
"""A complete libp2p peer id: the prefix of Ed25519 keys, and the rest in base58."""


class NodeCallError(Exception):
    """A node is unknown, or did not do what it was asked. `code` is one word; the message is for
    people."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def find_member(name_or_id: str, cluster: Cluster) -> NodeRef:
    """Find a present or former member. Raises `NodeCallError`."""
    # A reinstalled machine has the name of its former self.
    online = {record.id: record.name for record in cluster.live_records()}
    names = online if name_or_id in online.values() else cluster.node_names()
    try:
        return resolve_node(name_or_id, names, known_only=True)
    except LookupError as error:
        raise NodeCallError("unknown_node", str(error)) from error


def resolve_node(
    name_or_id: str, names_by_id: dict[str, str], *, known_only: bool = False
) -> NodeRef:
    """Find a node in `names_by_id`. Unless `known_only`, any complete peer id is accepted too.

    Raises `LookupError`, with a message for the user, if no node or more than one matches.
    """
    matches = _matching_peers(name_or_id, names_by_id)
    if len(matches) == 1:
        return NodeRef(id=matches[0], name=names_by_id[matches[0]])
    if matches:
        listed = ", ".join(f"{names_by_id[peer] or '-'} ({peer})" for peer in sorted(matches)[:8])
        raise LookupError(
            f"{name_or_id!r} matches {len(matches)} machines; specify the peer id of one: {listed}"
        )
    if _PEER_ID.fullmatch(name_or_id) and not known_only:
        return NodeRef(id=name_or_id, name="")
    names = ", ".join(sorted(name or peer for peer, name in names_by_id.items())[:16]) or "none"
    raise LookupError(f"there is no such machine: {name_or_id!r}; known machines: {names}")


def _matching_peers(name_or_id: str, names_by_id: dict[str, str]) -> list[str]:
    """Return the peer ids that match: by full id, or else by name, or else by id prefix."""
    if name_or_id in names_by_id:
        return [name_or_id]
    if not name_or_id:
        return []
    # `pxd status` adds the end of the id to names that several nodes have.
    by_name = [
        peer for peer, name in names_by_id.items() if name_or_id in (name, f"{name}~{peer[-5:]}")
    ]
    return by_name or [peer for peer in names_by_id if peer.startswith(name_or_id)]
