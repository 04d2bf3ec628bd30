"""Remembers for a while what this node has found damaged. Times are in seconds."""

import logging
from collections import deque
from typing import NamedTuple

import msgspec

from pxd.cluster.records import MAX_FAULT_REASON, MAX_FAULTS, Fault, FaultKind

log = logging.getLogger(__name__)

RETENTION_S = 3600.0


class _Entry(NamedTuple):
    fault: Fault
    last_seen_at: float


class FaultLog:
    """Counts faults by model and kind, until there has been none for `RETENTION_S`."""

    def __init__(self) -> None:
        self._uncounted: deque[Fault] = deque()
        """Faults that `collect_recent` has yet to count. Other threads touch only this deque."""
        self._entries: dict[tuple[str, FaultKind], _Entry] = {}
        """The latest fault of each model and kind. The oldest is first."""
        self._forgotten: set[tuple[str, FaultKind]] = set()

    def add(self, model: str, kind: FaultKind, reason: str) -> None:
        """Record a fault. Safe to call from any thread."""
        self._uncounted.append(Fault(model, kind, 1, reason[:MAX_FAULT_REASON]))

    def forget(self, model: str, kind: FaultKind) -> None:
        """Drop a fault that no longer applies, even if it has yet to be counted."""
        self._forgotten.add((model, kind))

    def clear(self) -> None:
        self._entries.clear()

    def collect_recent(self, now: float) -> tuple[Fault, ...]:
        """Log and count the faults added since the last call; return the latest `MAX_FAULTS`."""
        while self._uncounted:
            self._count_fault(self._uncounted.popleft(), now)
        self._entries = {
            key: entry
            for key, entry in self._entries.items()
            if now < entry.last_seen_at + RETENTION_S and key not in self._forgotten
        }
        self._forgotten.clear()
        return tuple(entry.fault for entry in self._entries.values())[-MAX_FAULTS:]

    def _count_fault(self, fault: Fault, now: float) -> None:
        key = fault.model, fault.kind
        previous = self._entries.pop(key, None)
        count = previous.fault.count if previous else 0
        previous_reason = previous.fault.reason if previous else ""
        # Every lookup of a model reports the same damaged file again. Count that only once.
        is_duplicate = fault.kind == "model-file" and fault.reason == previous_reason
        if not is_duplicate:
            log.error("%s: %s", fault.model, fault.reason)
            count += 1
        self._entries[key] = _Entry(msgspec.structs.replace(fault, count=count), now)
