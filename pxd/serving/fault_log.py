"""Remembers for a while what this node has found damaged. Times are in seconds."""

import logging
from collections import deque

import msgspec

from pxd.cluster.records import MAX_FAULT_REASON, MAX_FAULTS, Fault, FaultKind

log = logging.getLogger("pxd.serving")

SHOWN_S = 3600.0


class FaultLog:
    """Counts faults by model and kind, until there has been none for `SHOWN_S`."""

    def __init__(self) -> None:
        self._new: deque[Fault] = deque()
        """Faults that `recent` has yet to count. Other threads touch only this deque."""
        self._known: dict[tuple[str, FaultKind], tuple[float, Fault]] = {}
        """By model and kind: the time of the latest fault, and that fault. The oldest is first."""

    def add(self, model: str, kind: FaultKind, reason: str) -> None:
        """Record a fault. Safe to call from any thread."""
        self._new.append(Fault(model, kind, 1, reason[:MAX_FAULT_REASON]))

    def clear(self) -> None:
        self._known.clear()

    def recent(self, now: float) -> tuple[Fault, ...]:
        """Log and count the faults added since the last call; return the latest `MAX_FAULTS`."""
        while self._new:
            fault = self._new.popleft()
            key = fault.model, fault.kind
            _, previous = self._known.pop(key, (now, Fault(fault.model, fault.kind, 0, "")))
            count = previous.count
            # Everybody who looks for a model finds the same damaged file.
            if fault.kind != "model-file" or fault.reason != previous.reason:
                log.error("%s: %s", fault.model, fault.reason)
                count += 1
            self._known[key] = now, msgspec.structs.replace(fault, count=count)
        self._known = {
            key: (seen_at, fault)
            for key, (seen_at, fault) in self._known.items()
            if now < seen_at + SHOWN_S
        }
        return tuple(fault for _, fault in self._known.values())[-MAX_FAULTS:]
