"""Orders waiting requests: urgent ones first, fairly among sources.

Within a source, the lowest `priority` goes first, and clients of equal priority take turns. Among
the places that become free,

- every second goes to the lowest priority of all sources,
- the others go to the source that has received least, whatever its priorities,
- and every `OLDEST_EVERY`-th goes to the request that has waited longest.

So priority matters, but no source can use it to shut out another, and no request starves. Turns
follow start-time fair queuing (Goyal, Vin, Cheng 1996): whoever has received the least work goes
first, and nobody is compensated for time spent away.
"""

from bisect import bisect_left, insort
from collections import OrderedDict
from typing import NamedTuple

from pxd.engine.requests import Sequence

OLDEST_EVERY = 8
CHARGED_TOKENS = 4096
"""An answer counts for no more than this. Many clients set no limit, and few answers are longer."""
_SLACK = 64


class QueueFull(Exception):
    """The queue is full."""


class _Key(NamedTuple):
    """Sorts waiting requests; the smallest key goes first."""

    priority: int
    tag: float  # the client's start tag
    arrival: int
    number: int


def _work(sequence: Sequence) -> int:
    return min(sequence.limit, len(sequence.request.tokens) + CHARGED_TOKENS)


class _Shares:
    """Start-time fair queuing: tags count work, on a clock that advances as work starts."""

    def __init__(self) -> None:
        self._reached = 0.0
        self._ends: dict[str, float] = {}

    def start(self, name: str) -> float:
        return max(self._reached, self._ends.get(name, 0.0))

    def charge(self, name: str, work: int) -> None:
        self._ends[name] = self.start(name) + work

    def begun(self, tag: float) -> None:
        self._reached = max(self._reached, tag)

    def tidy(self, wanted: int) -> None:
        """Drop entries that no longer matter once there are many more than `wanted`."""
        if len(self._ends) > wanted + _SLACK:
            self._ends = {name: end for name, end in self._ends.items() if end > self._reached}


class _Line:
    """The waiting requests of one source, in order."""

    def __init__(self, source: str) -> None:
        self.source = source
        self.clients = _Shares()
        self.keys: list[_Key] = []


class _Place(NamedTuple):
    sequence: Sequence
    line: _Line
    key: _Key


class WaitingQueue:
    """Accepts new requests up to `limit`; preempted ones may always return."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._places: OrderedDict[int, _Place] = OrderedDict()
        self._lines: dict[str, _Line] = {}
        self._returned = _Line("")
        self._sources = _Shares()
        self._taken = self._order = 0

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, number: int) -> bool:
        return number in self._places

    @property
    def numbers(self) -> list[int]:
        """In order of arrival."""
        return list(self._places)

    def push(self, sequence: Sequence) -> None:
        """Raises `QueueFull`."""
        if len(self._places) >= self._limit:
            raise QueueFull(f"{self._limit} requests are already waiting")
        request = sequence.request
        line = self._lines.setdefault(request.source, _Line(request.source))
        tag = line.clients.start(request.client)
        line.clients.charge(request.client, _work(sequence))
        self._order += 1
        self._put(sequence, line, _Key(request.priority, tag, self._order, request.number))

    def put_back(self, sequence: Sequence) -> None:
        """Requeue a preempted request ahead of all others of its priority."""
        self._order += 1
        key = _Key(sequence.request.priority, -1.0, -self._order, sequence.number)
        self._put(sequence, self._returned, key)
        self._places.move_to_end(sequence.number, last=False)

    def first(self) -> Sequence | None:
        """The request to admit next; the same until the queue changes."""
        if not self._places:
            return None
        turn = self._taken % OLDEST_EVERY
        if turn == OLDEST_EVERY - 1:
            return next(iter(self._places.values())).sequence
        firsts = [(self._sources.start(line.source), line.keys[0]) for line in self._lines.values()]
        if self._returned.keys:
            firsts.append((-1.0, self._returned.keys[0]))
        if turn % 2:
            _, key = min(firsts, key=lambda each: (each[0], each[1].arrival))
        else:
            _, key = min(firsts, key=lambda each: (each[1].priority, each[0], each[1].arrival))
        return self._places[key.number].sequence

    def least_served(self, first: Sequence) -> Sequence:
        """The next request of the source that has received least; `first` if that is its source."""
        keys = [*self._returned.keys, *(line.keys[0] for line in self._lines.values())]
        sequences = [first, *(self._places[key.number].sequence for key in keys)]
        return min(sequences, key=lambda sequence: self._sources.start(sequence.request.source))

    def take(self, sequence: Sequence, *, in_turn: bool = True) -> None:
        """Remove a request that is now admitted: the `first` one, or one that overtakes it."""
        self._taken += in_turn
        _, line, key = self._places[sequence.number]
        if line is not self._returned:
            line.clients.begun(key.tag)
            self._sources.begun(self._sources.start(line.source))
            self._sources.charge(line.source, _work(sequence))
        self.remove(sequence.number)

    def remove(self, number: int) -> Sequence | None:
        """Remove a request; returns None if it was not waiting."""
        place = self._places.pop(number, None)
        if place is None:
            return None
        sequence, line, key = place
        del line.keys[bisect_left(line.keys, key)]
        if line is not self._returned:
            line.clients.tidy(len(line.keys))
            if not line.keys:
                del self._lines[line.source]
                self._sources.tidy(len(self._lines))
        return sequence

    def _put(self, sequence: Sequence, line: _Line, key: _Key) -> None:
        insort(line.keys, key)
        self._places[sequence.number] = _Place(sequence, line, key)
