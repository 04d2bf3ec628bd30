"""Tracks which models are in use, so that the leader can load and unload them on demand.

Each node gossips one `ModelDemand` per model that its own clients ask for. This module sums them up
into one `ModelUse` per model. Demands have no timestamps, because the nodes' clocks differ: each
tracker notes by its own clock, in seconds, when it saw a demand change.
"""

import math
from collections.abc import Iterable

import msgspec

from pxd.cluster.records import MAX_DEMANDS, ModelDemand, NodeRecord, WaitingPrompt

MAX_REMEMBERED = 4 * MAX_DEMANDS


class ModelUse(msgspec.Struct, frozen=True, kw_only=True):
    """The requests for a model, summed over all nodes. The default is a model that never had
    any."""

    waiting_since: float | None = None
    """Since when requests wait for it to be loaded, or for more context; None if none do."""
    waiting_prompts: frozenset[WaitingPrompt] = frozenset()
    running: bool = False
    context_needed: int = 0
    """The context that its requests need, or that the last ones needed."""
    used_at: float = -math.inf
    """When a node last started or stopped having requests for the model."""
    keep_alive: float = 0.0
    """Idle seconds before unloading, as the latest requests asked; infinite for no limit."""
    stops: frozenset[tuple[str, int]] = frozenset()
    """Recent commands to stop the model, as (node id, number of the command)."""

    @property
    def waiting(self) -> bool:
        return self.waiting_since is not None

    @property
    def is_busy(self) -> bool:
        return self.running or self.waiting


def _update_use(
    before: ModelUse, demands: dict[str, ModelDemand], changed: list[ModelDemand], now: float
) -> ModelUse:
    """Return a model's new use, from its `demands` by node and those of them that `changed`."""
    waiting_since = None
    if any(demand.has_waiting for demand in demands.values()):
        waiting_since = now if before.waiting_since is None else before.waiting_since
    busy = [demand for demand in demands.values() if demand.has_running or demand.has_waiting]
    prompts = (
        prompt
        for demand in demands.values()
        if demand.has_waiting
        for prompt in demand.prompts or (WaitingPrompt(demand.tokens),)
    )
    use = msgspec.structs.replace(
        before,
        waiting_since=waiting_since,
        waiting_prompts=frozenset(prompts),
        running=any(demand.has_running for demand in demands.values()),
        context_needed=max((demand.tokens for demand in busy or demands.values()), default=0),
        stops=frozenset(
            (node, demand.stop_serial) for node, demand in demands.items() if demand.stop_serial
        ),
    )
    # Restart the idle time. `is_busy` can change without a changed demand, when a node dies.
    if changed or use.is_busy != before.is_busy:
        keep_alives = [
            math.inf if demand.keep_alive_s is None else demand.keep_alive_s for demand in changed
        ]
        keep_alive = max(keep_alives, default=before.keep_alive)
        use = msgspec.structs.replace(use, used_at=now, keep_alive=keep_alive)
    return use


class DemandTracker:
    """Sums up the demand for each model.

    Every node has a tracker, so that a new leader knows as much as its predecessor.
    """

    def __init__(self) -> None:
        # The demands at the last `observe`, by (node id, model name).
        self._last_demands: dict[tuple[str, str], ModelDemand] = {}
        self._uses: dict[str, ModelUse] = {}

    def observe(self, records: Iterable[NodeRecord], now: float) -> dict[str, ModelUse]:
        """Update from the records of all live members, and return the recently used models.

        Idle models come before busy ones, and within each group the most recently used is last.
        """
        seen = {(record.id, demand.name): demand for record in records for demand in record.demands}
        if seen == self._last_demands:
            return self._uses
        uses = dict(self._uses)
        for name in sorted({name for _, name in (*seen, *self._last_demands)}):
            demands = {node: demand for (node, model), demand in seen.items() if model == name}
            changed = [
                demand
                for node, demand in demands.items()
                if demand != self._last_demands.get((node, name))
            ]
            uses[name] = _update_use(uses.get(name, ModelUse()), demands, changed, now)
        ranked = sorted(uses, key=lambda name: (uses[name].is_busy, uses[name].used_at))
        self._last_demands = seen
        self._uses = {name: uses[name] for name in ranked[-MAX_REMEMBERED:]}
        return self._uses
