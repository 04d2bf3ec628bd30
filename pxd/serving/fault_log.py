"""Remembers for a while what this node has found damaged. Times are in seconds."""

import logging
from collections import deque
from typing import NamedTuple

import msgspec

from pxd.cluster.records import MAX_FAULT_REASON, MAX_FAULTS, Fault, FaultKind

log = logging.getLogger("pxd.serving")

SHOWN_S = 3600.0


class _Entry(NamedTuple):
    fault: Fault
    last_seen_at: float


class FaultLog:
    """Counts faults by model and kind, until there has been none for `SHOWN_S`."""

    def __init__(self) -> None:
        self._new: deque[Fault] = deque()
        """Faults that `recent` has yet to count. Other threads touch only this deque."""
        self._known: dict[tuple[str, FaultKind], _Entry] = {}
        """The latest fault of each model and kind. The oldest is first."""

    def add(self, model: str, kind: FaultKind, reason: str) -> None:
        """Record a fault. Safe to call from any thread."""
        self._new.append(Fault(model, kind, 1, reason[:MAX_FAULT_REASON]))

    def clear(self) -> None:
        self._known.clear()

    def recent(self, now: float) -> tuple[Fault, ...]:
        """Log and count the faults added since the last call; return the latest `MAX_FAULTS`."""
        while self._new:
            self._count_fault(self._new.popleft(), now)
        self._known = {
            key: entry for key, entry in self._known.items() if now < entry.last_seen_at + SHOWN_S
        }
        return tuple(entry.fault for entry in self._known.values())[-MAX_FAULTS:]

    def _count_fault(self, fault: Fault, now: float) -> None:
        key = fault.model, fault.kind
        previous = self._known.pop(key, None)
        count = previous.fault.count if previous else 0
        previous_reason = previous.fault.reason if previous else ""
        # Every lookup of a model reports the same damaged file again. Count that only once.
        is_duplicate = fault.kind == "model-file" and fault.reason == previous_reason
        if not is_duplicate:
            log.error("%s: %s", fault.model, fault.reason)
            count += 1
        self._known[key] = _Entry(msgspec.structs.replace(fault, count=count), now)
