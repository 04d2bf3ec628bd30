"""Orders waiting requests: urgent ones first, fairly among tenants.

Within a tenant, the lowest `priority` goes first, and clients of equal priority take turns. Among
the slots that become free,

- every second goes to the lowest priority of all tenants,
- the others go to the tenant that has received least, whatever its priorities,
- and every `OLDEST_EVERY`-th goes to the request that has waited longest.

So priority matters, but no tenant can use it to shut out another, and no request starves. Turns
follow start-time fair queuing (Goyal, Vin, Cheng 1996): whoever has received the least work goes
first, and nobody is compensated for time spent away.

A tenant may have several clients. A *start tag* is the work that a tenant or
client has been charged before a request. Lower tags go first. Tenants are charged tokens. Clients
are charged requests, or one message without a token limit would cost a chat dozens of turns.
"""

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Iterator
from typing import NamedTuple

from pxd.scheduler.requests import Sequence

OLDEST_EVERY = 8
CHARGED_TOKENS = 4096
"""The max output tokens charged to a request. Many clients set no limit, but few need more."""
_MAX_STALE_TAGS = 64
"""How many outdated tags may pile up before they are pruned."""
_PREEMPTED_TAG = -1.0
"""Sorts before all real start tags, which are never negative."""


class QueueFull(Exception):
    """The queue is full."""


class _SortKey(NamedTuple):
    """Sorts waiting requests; the smallest key goes first."""

    priority: int
    tag: float  # the client's start tag
    arrival: int
    request_id: int


class _Candidate(NamedTuple):
    """The next request of one tenant."""

    tenant_tag: float  # the tenant's start tag
    key: _SortKey


def _estimate_work(sequence: Sequence) -> int:
    """Return the tokens to charge for a request: its prompt and its likely max output."""
    return min(sequence.max_length, len(sequence.request.tokens) + CHARGED_TOKENS)


class _FairQueueClock:
    """Start-time fair queuing: tags count work, on a clock that advances as work starts."""

    def __init__(self) -> None:
        self._virtual_time = 0.0
        self._finish_tags: dict[str, float] = {}  # by name, the tag at which its charged work ends

    def start_tag(self, name: str) -> float:
        """Return the start tag of the next request of the tenant or client `name`."""
        return max(self._virtual_time, self._finish_tags.get(name, 0.0))

    def charge(self, name: str, work: int) -> None:
        self._finish_tags[name] = self.start_tag(name) + work

    def advance(self, tag: float) -> None:
        self._virtual_time = max(self._virtual_time, tag)

    def prune(self, num_active: int) -> None:
        """Drop entries that no longer matter once there are many more than `num_active`."""
        if len(self._finish_tags) > num_active + _MAX_STALE_TAGS:
            self._finish_tags = {
                name: end for name, end in self._finish_tags.items() if end > self._virtual_time
            }


class _TenantQueue:
    """The waiting requests of one tenant, in order."""

    def __init__(self, tenant: str) -> None:
        self.tenant = tenant
        self.clients = _FairQueueClock()
        self.keys: list[_SortKey] = []


class _Entry(NamedTuple):
    sequence: Sequence
    queue: _TenantQueue
    key: _SortKey


class WaitingQueue:
    """Accepts new requests up to `limit`; preempted ones may always return."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._entries: OrderedDict[int, _Entry] = OrderedDict()
        self._queues: dict[str, _TenantQueue] = {}
        self._preempted = _TenantQueue("")
        self._tenants = _FairQueueClock()
        self._num_turns = 0
        self._num_arrivals = 0

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, request_id: int) -> bool:
        return request_id in self._entries

    @property
    def request_ids(self) -> list[int]:
        """The ids of the waiting requests, in order of arrival."""
        return list(self._entries)

    @property
    def sequences(self) -> Iterator[Sequence]:
        return (entry.sequence for entry in self._entries.values())

    def push(self, sequence: Sequence) -> None:
        """Queue a new request. Raises `QueueFull` at the limit."""
        request = sequence.request
        if request.generated:
            # It has had its turn, and comes back after a failure or a cut of its reasoning.
            self.requeue_preempted(sequence)
            return
        if len(self._entries) >= self._limit:
            raise QueueFull(f"{self._limit} requests are already waiting")
        queue = self._queues.setdefault(request.tenant, _TenantQueue(request.tenant))
        tag = queue.clients.start_tag(request.client)
        queue.clients.charge(request.client, 1)
        self._num_arrivals += 1
        self._insert(
            sequence, queue, _SortKey(request.priority, tag, self._num_arrivals, request.request_id)
        )

    def requeue_preempted(self, sequence: Sequence) -> None:
        """Requeue a preempted request ahead of all others of its priority."""
        self._num_arrivals += 1
        # The negated arrival puts the most recently preempted request first.
        key = _SortKey(
            sequence.request.priority, _PREEMPTED_TAG, -self._num_arrivals, sequence.request_id
        )
        self._insert(sequence, self._preempted, key)
        self._entries.move_to_end(sequence.request_id, last=False)

    def peek(self) -> Sequence | None:
        """The request to admit next; the same until the queue changes."""
        if not self._entries:
            return None
        turn = self._num_turns % OLDEST_EVERY
        if turn == OLDEST_EVERY - 1:
            return next(iter(self._entries.values())).sequence
        candidates = [
            _Candidate(self._tenants.start_tag(queue.tenant), queue.keys[0])
            for queue in self._queues.values()
        ]
        if self._preempted.keys:
            candidates.append(_Candidate(_PREEMPTED_TAG, self._preempted.keys[0]))
        ignores_priority = turn % 2 == 1
        if ignores_priority:
            chosen = min(candidates, key=lambda c: (c.tenant_tag, c.key.arrival))
        else:
            chosen = min(candidates, key=lambda c: (c.key.priority, c.tenant_tag, c.key.arrival))
        return self._entries[chosen.key.request_id].sequence

    def peek_least_served(self, first: Sequence) -> Sequence:
        """The next request of the tenant that has received least; `first` if that is its tenant."""
        keys = [*self._preempted.keys, *(queue.keys[0] for queue in self._queues.values())]
        sequences = [first, *(self._entries[key.request_id].sequence for key in keys)]
        return min(sequences, key=lambda sequence: self._tenants.start_tag(sequence.request.tenant))

    def admit(self, sequence: Sequence, *, in_turn: bool = True) -> None:
        """Remove a request that is now admitted: the result of `peek`, or one that overtakes it."""
        if in_turn:
            self._num_turns += 1
        entry = self._entries[sequence.request_id]
        queue = entry.queue
        if queue is not self._preempted:
            queue.clients.advance(entry.key.tag)
            self._tenants.advance(self._tenants.start_tag(queue.tenant))
            self._tenants.charge(queue.tenant, _estimate_work(sequence))
        self.remove(sequence.request_id)

    def remove(self, request_id: int) -> Sequence | None:
        """Remove a request; returns None if it was not waiting."""
        entry = self._entries.pop(request_id, None)
        if entry is None:
            return None
        queue = entry.queue
        del queue.keys[bisect_left(queue.keys, entry.key)]
        if queue is not self._preempted:
            queue.clients.prune(len(queue.keys))
            if not queue.keys:
                del self._queues[queue.tenant]
                self._tenants.prune(len(self._queues))
        return entry.sequence

    def _insert(self, sequence: Sequence, queue: _TenantQueue, key: _SortKey) -> None:
        insort(queue.keys, key)
        self._entries[sequence.request_id] = _Entry(sequence, queue, key)
