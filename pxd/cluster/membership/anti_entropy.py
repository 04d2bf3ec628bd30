"""Synchronizes two members: they compare what they know and exchange only the differences.

As in Cassandra's gossip, there are three steps:

1. A sends the version and state of each node that it knows, about 80 bytes each (`build_digests`).
2. B compares them with its own table (`compare_digest`). It replies with its newer node records and
   failure claims, and asks for the records that it lacks (`build_deltas`).
3. A sends those records.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise

import msgspec

from pxd.cluster.membership.dissemination import MAX_UPDATE_BYTES, encoded_size
from pxd.cluster.membership.member_list import MemberTable, state_precedence
from pxd.cluster.membership.messages import (
    Claim,
    Digest,
    DigestEntry,
    GossipDelta,
    SignedRecord,
    Updates,
)

MAX_ENTRIES_PER_MESSAGE = 100
"""Digest entries, or claims and wanted ids, per message. One of each takes at most 600 bytes."""


class Difference(msgspec.Struct):
    """The difference between another member's digest and this node's table."""

    received_claims: list[Claim] = []
    """What the digest claims about nodes."""
    records_to_send: list[SignedRecord] = []
    """Records to send back."""
    claims_to_send: list[Claim] = []
    """Claims to send back."""
    nodes_to_request: list[str] = []
    """Nodes whose records to ask for."""


def build_digests(table: MemberTable) -> list[Digest]:
    """Summarize the whole table, in digests that each fit into a message."""
    nodes = sorted(table.members)
    parts = [
        nodes[start : start + MAX_ENTRIES_PER_MESSAGE]
        for start in range(0, len(nodes), MAX_ENTRIES_PER_MESSAGE)
    ]
    # Each digest covers a range of ids, which shows what the sender lacks. None is unbounded.
    bounds = [None, *(part[-1] for part in parts[:-1]), None]
    return [
        Digest(
            after=after,
            until=until,
            entries=tuple(_make_digest_entry(table, node) for node in part),
        )
        for part, (after, until) in zip(parts, pairwise(bounds), strict=True)
    ]


def _make_digest_entry(table: MemberTable, node: str) -> DigestEntry:
    member = table.members[node]
    return DigestEntry(node, member.record.order, member.state, member.incarnation, member.proof)


def compare_digest(table: MemberTable, sender: str, digest: Digest) -> Difference:
    """Compare a digest with the table. Neither side learns of dead nodes that it does not know."""
    difference = Difference()
    # The nodes about whose state the sender is behind.
    nodes_to_correct: list[str] = []
    for entry in digest.entries:
        member = table.members.get(entry.node)
        if member is None:
            if entry.state in ("dead", "left"):
                continue
            record_incarnation, _ = entry.record
            # If the node is known to have gone since, correct the sender instead of asking.
            if table.has_tombstone(entry.node, record_incarnation):
                nodes_to_correct.append(entry.node)
            elif not table.is_full:
                difference.nodes_to_request.append(entry.node)
            continue
        if entry.state != "alive":
            difference.received_claims.append(
                Claim(entry.node, entry.state, entry.incarnation, sender, entry.proof)
            )
        if state_precedence(member) > state_precedence(entry):
            nodes_to_correct.append(entry.node)
        if entry.record > member.record.order:
            # Even this node's own record: if a newer one is genuine, this node must refute it.
            difference.nodes_to_request.append(entry.node)
        elif entry.record < member.record.order:
            difference.records_to_send.append(table.signed_records[entry.node])
    # Add the live members that the sender does not know at all.
    listed = {entry.node for entry in digest.entries}
    for node, member in table.members.items():
        if node not in listed and member.is_live and _covers(digest, node):
            difference.records_to_send.append(table.signed_records[node])
            nodes_to_correct.append(node)
    difference.claims_to_send = [
        claim for node in nodes_to_correct if (claim := table.claim_about(node))
    ]
    return difference


def _covers(digest: Digest, node: str) -> bool:
    """Return whether `node` is in the range of ids that the digest lists."""
    after = digest.after
    until = digest.until
    return (after is None or node > after) and (until is None or node <= until)


def build_deltas(
    records: Iterable[SignedRecord], claims: list[Claim], wants: list[str]
) -> Iterator[GossipDelta]:
    """Pack updates into deltas within the size limit; always yields at least one."""
    # Records go first: a receiver ignores claims about a node whose record it lacks.
    parts = [
        GossipDelta(updates=Updates(records=batch), is_reply=True)
        for batch in _split_into_batches(records)
    ]
    for start in range(0, max(len(claims), len(wants)), MAX_ENTRIES_PER_MESSAGE):
        end = start + MAX_ENTRIES_PER_MESSAGE
        updates = Updates(claims=tuple(claims[start:end]))
        parts.append(GossipDelta(updates=updates, wants=tuple(wants[start:end]), is_reply=True))
    if not parts:
        # An empty reply tells the peer that it is in sync.
        parts.append(GossipDelta(updates=Updates(), is_reply=True))
    yield from parts


def _split_into_batches(records: Iterable[SignedRecord]) -> Iterator[tuple[SignedRecord, ...]]:
    batch: list[SignedRecord] = []
    batch_bytes = 0
    for record in records:
        record_bytes = encoded_size(record)
        if batch and batch_bytes + record_bytes > MAX_UPDATE_BYTES:
            yield tuple(batch)
            batch = []
            batch_bytes = 0
        batch.append(record)
        batch_bytes += record_bytes
    if batch:
        yield tuple(batch)
