"""Tracks the demand for each model, from the members' records.

Nodes' clocks differ, so records have no timestamps. Each node times changes by its own clock. Times
are in seconds.
"""

import math
from collections.abc import Iterable

import msgspec

from pxd.cluster.records import MAX_DEMANDS, ModelDemand, NodeRecord

MAX_REMEMBERED = 4 * MAX_DEMANDS


class ModelUse(msgspec.Struct, frozen=True, kw_only=True):
    """The requests for a model, summed over all nodes. The default is a model that never had
    any."""

    waiting_since: float | None = None
    """Since when requests wait for it to be loaded, or for more context; None if none do."""
    running: bool = False
    tokens: int = 0
    """The context that its requests need, or that the last ones needed."""
    used_at: float = -math.inf
    """When a node last began or ended to have requests for it."""
    keep_alive: float = 0.0
    """What that node said; infinite for no limit."""
    stops: frozenset[tuple[str, int]] = frozenset()
    """The commands that have just stopped it, each by its node and number."""

    @property
    def waiting(self) -> bool:
        return self.waiting_since is not None

    @property
    def busy(self) -> bool:
        return self.running or self.waiting


class DemandTracker:
    """Every node has one, so that a new leader knows as much as its predecessor."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, str], ModelDemand] = {}
        self._uses: dict[str, ModelUse] = {}

    def observe(self, records: Iterable[NodeRecord], now: float) -> dict[str, ModelUse]:
        """Take the records of all live members; return the models used lately, the latest last."""
        seen = {(record.id, each.name): each for record in records for each in record.demands}
        if seen == self._seen:
            return self._uses
        uses = dict(self._uses)
        for name in sorted({name for _, name in (*seen, *self._seen)}):
            demands = {key: each for key, each in seen.items() if key[1] == name}
            changed = [each for key, each in demands.items() if each != self._seen.get(key)]
            before = uses.get(name, ModelUse())
            since = now if before.waiting_since is None else before.waiting_since
            busy = [each for each in demands.values() if each.running or each.waiting]
            use = msgspec.structs.replace(
                before,
                waiting_since=since if any(each.waiting for each in demands.values()) else None,
                running=any(each.running for each in demands.values()),
                tokens=max((each.tokens for each in busy or demands.values()), default=0),
                stops=frozenset((node, e.stop) for (node, _), e in demands.items() if e.stop),
            )
            # Requests also end when their node dies.
            if changed or use.busy != before.busy:
                times = [math.inf if e.keep_alive is None else e.keep_alive for e in changed]
                keep_alive = max(times, default=before.keep_alive)
                use = msgspec.structs.replace(use, used_at=now, keep_alive=keep_alive)
            uses[name] = use
        ranked = sorted(uses.items(), key=lambda pair: (pair[1].busy, pair[1].used_at))
        self._seen, self._uses = seen, dict(ranked[-MAX_REMEMBERED:])
        return self._uses
