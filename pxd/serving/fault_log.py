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
        self._known: dict[tuple[str, FaultKind], tuple[float, Fault]] = {}

    def add(self, model: str, kind: FaultKind, reason: str) -> None:
        """May be called from any thread."""
        self._new.append(Fault(model, kind, 1, reason[:MAX_FAULT_REASON]))

    def clear(self) -> None:
        self._known.clear()

    def recent(self, now: float) -> tuple[Fault, ...]:
        """The latest `MAX_FAULTS`."""
        while self._new:
            model, kind, _, reason = msgspec.structs.astuple(self._new.popleft())
            _, before = self._known.pop((model, kind), (now, Fault(model, kind, 0, "")))
            # Everybody who looks for a model finds the same damaged file.
            is_new = kind != "model-file" or reason != before.reason
            if is_new:
                log.error("%s: %s", model, reason)
            self._known[model, kind] = now, Fault(model, kind, before.count + is_new, reason)
        self._known = {key: each for key, each in self._known.items() if now < each[0] + SHOWN_S}
        return tuple(fault for _, fault in self._known.values())[-MAX_FAULTS:]
