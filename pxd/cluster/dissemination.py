"""Spreads updates by gossip, and limits how often a node publishes its own."""

import math
from collections.abc import Sequence
from typing import Generic, TypeVar

import msgspec

from pxd.cluster.messages import MAX_MESSAGE, Claim, SignedRecord, Updates
from pxd.cluster.records import NodeRecord
from pxd.cluster.token_bucket import TokenBucket
from pxd.wire import MAX_COUNT

UPDATES_BUDGET = MAX_MESSAGE - 512
"""Bytes of updates in one message. The rest is for the message's other fields."""
RETRANSMISSIONS = 4
"""Send each update to this many members, times log10(members)."""
RECORD_RATE, RECORD_BURST = 2.0, 6.0
"""How often this node spreads changes of its own record, per second and at once."""
FLAT_MEMBERS = 32
"""In a larger cluster each member spreads fewer updates. Full synchronisation brings the rest."""
_DENIAL_RATE, _DENIAL_BURST = 1.0, 3.0
"""How often this node contradicts a report that it is gone."""
_LOAD = frozenset({"running", "waiting", "loads", "links"})
"""Fields that change all the time; they must not delay more important changes."""
_ECHO = frozenset({"term", "plan"})
"""Fields that most nodes only copy from their leader."""

ItemT = TypeVar("ItemT", SignedRecord, Claim)

_encoder = msgspec.msgpack.Encoder()


def encoded_size(item: SignedRecord | Claim) -> int:
    return len(_encoder.encode(item))


class _Item(Generic[ItemT]):
    def __init__(self, content: ItemT, known_to: tuple[str, ...]) -> None:
        self.content: ItemT = content
        self.size = encoded_size(content)
        self.sent = 0
        self.known_to = set(known_to)


class BroadcastQueue:
    """Holds updates until enough members have them, at most one record and one claim per node.

    It sends no member what it already has. In a small cluster each member therefore gets an update
    directly from its source.
    """

    def __init__(self) -> None:
        self._records: dict[str, _Item[SignedRecord]] = {}
        self._claims: dict[str, _Item[Claim]] = {}

    def __bool__(self) -> bool:
        return bool(self._records or self._claims)

    def push_record(self, record: SignedRecord, *known_to: str) -> None:
        """Queue a record. The members `known_to` have it already, such as its sender."""
        self._records.pop(record.node, None)
        self._records[record.node] = _Item(record, (record.node, *known_to))
        claim = self._claims.get(record.node)
        if claim is not None and claim.content.incarnation < record.incarnation:
            del self._claims[record.node]

    def push_claim(self, claim: Claim, *known_to: str) -> None:
        self._claims.pop(claim.node, None)
        self._claims[claim.node] = _Item(claim, known_to)

    def discard(self, node: str) -> None:
        self._records.pop(node, None)
        self._claims.pop(node, None)

    def clear(self) -> None:
        self._records.clear()
        self._claims.clear()

    def take(self, peer: str, others: Sequence[str]) -> Updates:
        """Updates for one message to `peer`. `others` are all members that updates should reach."""
        # Claims are small and urgent, so records get what they leave of the budget.
        claims, budget = _take(self._claims, peer, others, UPDATES_BUDGET)
        records, _ = _take(self._records, peer, others, budget)
        return Updates(tuple(records), tuple(claims))


def _take(
    items: dict[str, _Item[ItemT]], peer: str, others: Sequence[str], budget: int
) -> tuple[list[ItemT], int]:
    """Choose items for `peer`; also return the budget left. Forgets items sent often enough.

    Items sent least often come first, and the latest first among equals.
    """
    taken: list[ItemT] = []
    limit = RETRANSMISSIONS * math.ceil(math.log10(len(others) + 2))
    latest_first = list(items.items())[::-1]
    for node, item in sorted(latest_first, key=lambda entry: entry[1].sent):
        if peer not in item.known_to and item.size <= budget:
            budget -= item.size
            taken.append(item.content)
            item.sent += 1
            item.known_to.add(peer)
        if item.sent >= limit or item.known_to.issuperset(others):
            del items[node]
    return taken, budget


class OwnUpdates:
    """Limits how often this node spreads changes and refutes reports that it is gone."""

    def __init__(self) -> None:
        self._unpublished: set[str] = set()
        self._changes = TokenBucket(RECORD_RATE, RECORD_BURST)
        self._reported = -1
        self._denials = TokenBucket(_DENIAL_RATE, _DENIAL_BURST)

    def changed(self, fields: set[str], own: NodeRecord, members: int) -> None:
        """Note changes of this node's record, now `own`, that others do not know yet."""
        planned = own.plan is not None and own.plan.leader == own.id
        if planned or members <= FLAT_MEMBERS or not fields <= _ECHO:
            self._unpublished |= fields

    def take_due(self, now: float, members: int) -> bool:
        """Whether to spread the record now. If so, the changes count as published."""
        self._changes.rate = RECORD_RATE / max(1.0, members / FLAT_MEMBERS)
        due = bool(self._unpublished) and self._changes.has(now, self._needed)
        if due:
            self._changes.take(now)
            self._unpublished.clear()
        return due

    def reported_gone(self, incarnation: int) -> None:
        """Note that a member reports this node missing in `incarnation`."""
        self._reported = max(self._reported, incarnation)

    def denial(self, now: float, own: NodeRecord) -> NodeRecord | None:
        """A record that contradicts the report, if there is one and it is time to."""
        if self._reported < own.incarnation or not self._denials.take(now):
            return None
        incarnation = min(self._reported + 1, MAX_COUNT)
        # After the last possible incarnation, a later version must do.
        version = own.version if incarnation > own.incarnation else own.version + 1
        self._reported = -1
        return msgspec.structs.replace(
            own, incarnation=incarnation, version=min(version, MAX_COUNT)
        )

    def next_wakeup(self, own: NodeRecord) -> float:
        return min(
            self._changes.ready_at(self._needed) if self._unpublished else math.inf,
            self._denials.ready_at() if self._reported >= own.incarnation else math.inf,
        )

    @property
    def _needed(self) -> float:
        """Tokens needed to spread the changes. Mere load leaves half of them for other changes."""
        return 1 + RECORD_BURST / 2 if self._unpublished <= _LOAD else 1.0
