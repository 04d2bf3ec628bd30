"""Defines the messages of the SWIM membership protocol. Each fits `MAX_MESSAGE`.

Pings and their replies detect failures, and carry gossip along. `Digest` and `GossipDelta` bring
two members fully in sync. An *incarnation* is a counter that a node raises when it starts, and to
refute a claim that it has gone.

A receiver trusts only signatures and the peer id of the authenticated connection.
"""

from typing import Annotated, Literal

import msgspec

from pxd.bounds import Count, Identifier

MAX_MESSAGE = 64 << 10
"""Maximum bytes of a message. Senders split larger ones, and receivers refuse them undecoded."""
MAX_RECORD = 32 << 10
"""Maximum bytes of an encoded record."""


MemberState = Literal["alive", "suspect", "dead", "left"]
ClaimState = Literal["suspect", "dead", "left"]

Proof = Annotated[bytes, msgspec.Meta(max_length=128)]


class SignedRecord(msgspec.Struct, frozen=True, array_like=True):
    """A node's record as the node itself encoded and signed it; see
    `pxd.cluster.membership.signing`.

    Members pass it on unchanged, including fields that only later versions of pxd know.
    """

    node: Identifier
    incarnation: Count
    version: Count
    """The record's own version, repeated so that old updates need not be decoded."""
    content: Annotated[bytes, msgspec.Meta(max_length=MAX_RECORD)]
    signature: Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]

    @property
    def order(self) -> tuple[int, int]:
        return self.incarnation, self.version


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """A member's claim that `node` does not answer, is dead or has left."""

    node: Identifier
    state: ClaimState
    incarnation: Count
    """The claim counts while the node's latest record has this incarnation."""
    by: Identifier
    """The member that makes the claim."""
    proof: Proof = b""
    """The node's own signature. `left` counts only with its signed goodbye. A claim that it is dead
    carries proof of that incarnation, for a node that has forgotten it."""


class Updates(msgspec.Struct, frozen=True, array_like=True):
    """Records and claims, which every message carries."""

    records: Annotated[tuple[SignedRecord, ...], msgspec.Meta(max_length=4096)] = ()
    claims: Annotated[tuple[Claim, ...], msgspec.Meta(max_length=4096)] = ()


class Ping(msgspec.Struct, frozen=True, tag="ping", kw_only=True):
    """Asks for an `Ack` with the same `seq`."""

    seq: Count
    updates: Updates


class Ack(msgspec.Struct, frozen=True, tag="ack", kw_only=True):
    """Answers the `Ping` or `PingRequest` with the same `seq`."""

    seq: Count
    updates: Updates


class PingRequest(msgspec.Struct, frozen=True, tag="ping-request", kw_only=True):
    """Asks the receiver to ping `target` and to pass its ack on under `seq`."""

    seq: Count
    target: Identifier
    updates: Updates


class PingNack(msgspec.Struct, frozen=True, tag="nack", kw_only=True):
    """Answers a `PingRequest` whose target was silent. It shows that the helper can be reached."""

    seq: Count
    updates: Updates


class DigestEntry(msgspec.Struct, frozen=True, array_like=True):
    """The sender's view of a node."""

    node: Identifier
    record: tuple[Count, Count]
    """Incarnation and version of the record that the sender holds."""
    state: MemberState
    incarnation: Count
    """The incarnation that `state` is about."""
    proof: Proof = b""
    """As in `Claim`."""


class Digest(msgspec.Struct, frozen=True, tag="digest", kw_only=True):
    """Lists every node that the sender knows with `after` < id <= `until`; asks for a
    `GossipDelta`.

    None stands for no bound. The bounds show the receiver which nodes the sender does not know.
    """

    after: Identifier | None
    until: Identifier | None
    entries: Annotated[tuple[DigestEntry, ...], msgspec.Meta(max_length=4096)]


class GossipDelta(msgspec.Struct, frozen=True, tag="delta", kw_only=True):
    """Updates that need no reply: plain gossip, or the reply to a digest or another delta."""

    updates: Updates
    wants: Annotated[tuple[Identifier, ...], msgspec.Meta(max_length=4096)] = ()
    """Nodes whose records the receiver should send back."""
    is_reply: bool = False
    """Whether the receiver has asked for these updates."""


GossipMessage = Ping | Ack | PingRequest | PingNack | Digest | GossipDelta
