"""Decides which models are loaded on demand alongside the pinned ones, and how much context each
gets.

These are rules 3 to 5 of README.md. Models that do not fit together take turns. A model serves
every request that waited for it; while requests keep coming, it then stays for a multiple of the
time that it took to load. This is a polling system with setup times and time-limited service:
loading takes a bounded share of the time, and no model starves.
"""

import math
from collections.abc import Iterable, Mapping

import msgspec

from pxd.cluster.causes import MAX_NAMED, Cause
from pxd.cluster.model_status import ModelStatus, model_status
from pxd.control.capacity import Capacity, Needs
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers

TURN_FACTOR, MIN_TURN_S = 2.0, 10.0
"""A model that is in use makes room after this multiple of its load time, and at least that."""
FAILED_S = 5.0
"""How long a load must have failed before that counts: the cause may be a node that has died."""
RETRY_S = 30.0
"""For how long requests get the cause of a failed load, before the next one tries again."""
NO_FIT_S = 30.0
"""How long a model keeps its stages for a node without which it no longer fits."""


class Residents(msgspec.Struct, frozen=True):
    needs: Needs
    """The models to have loaded, pinned or not. All others are to be unloaded."""
    stranded: list[str]
    """Models on demand that stay in the plan, although they do not fit now."""
    pending: dict[str, Cause]
    """Why the other models that requests wait for are not loaded."""
    owner_waits: bool
    """Whether a request to a pinned model waits for the memory of those that are unloaded."""


def choose_residents(
    snapshot: Snapshot, capacity: Capacity, undescribed: Mapping[str, Cause], timers: Timers
) -> Residents:
    """`undescribed` are the wanted models that `capacity` knows nothing of."""
    return _Residency(snapshot, capacity, undescribed, timers).decide()


class _Residency:
    def __init__(
        self,
        snapshot: Snapshot,
        capacity: Capacity,
        undescribed: Mapping[str, Cause],
        timers: Timers,
    ) -> None:
        self._snapshot, self._capacity, self._timers = snapshot, capacity, timers
        self._undescribed = undescribed
        self._pinned = [name for name in snapshot.choice.names if name not in undescribed]
        self._statuses = {
            model.name: model_status(model, snapshot.members)
            for model in snapshot.models
            if model.on_demand and model.name not in snapshot.choice.names
        }
        """Of the models on demand. One that is stopping stays after all if nobody needs its
        memory any more."""
        self._loads = {name: self._load_times(name, each) for name, each in self._statuses.items()}
        self._pending = self._failures()
        self._granted: dict[str, int] = {}
        self._promised: dict[str, int] = {}
        """Who gets the memory that is being freed."""

    def decide(self) -> Residents:
        staying = [name for name in self._statuses if self._stays(name)]
        stranded = self._keep_what_fits(staying)
        uses, pinned = self._snapshot.uses, self._snapshot.choice.names
        queue = [name for name, use in uses.items() if use.waiting and name not in stranded]
        for name in sorted(queue, key=lambda n: (n not in pinned, uses[n].waiting_since, n)):
            if name not in self._pending and (cause := self._admit(name)):
                self._pending[name] = cause
        pending = {
            name: cause
            for name, cause in self._pending.items()
            if name not in self._granted and name not in pinned
        }
        owner_waits = not self._promised.keys().isdisjoint(pinned)
        return Residents(self._granted, stranded, pending, owner_waits)

    def _load_times(self, name: str, status: ModelStatus) -> tuple[float, float] | None:
        """When a model's last load began and ended; None while it does not serve."""
        timers = self._timers
        began = timers.began(("load", name), anew=not status.ready and timers.held(("ready", name)))
        return (began, timers.began(("ready", name))) if status.ready else None

    def _failures(self) -> dict[str, Cause]:
        """The models whose load has failed lately."""
        timers, plan = self._timers, self._snapshot.plan
        failures = {
            name: cause
            for name, cause in (plan.pending.items() if plan else ())
            if cause.code == "stages" and not timers.has_lasted(("refused", name), RETRY_S)
        }
        # A stage also fails if the node from which it fetches has gone.
        if any(member.state == "suspect" for member in self._snapshot.members.values()):
            return failures
        return failures | {
            name: status.cause
            for name, status in self._statuses.items()
            if status.state == "failed" and status.cause
            if timers.has_lasted(("failed", name), FAILED_S)
        }

    def _stays(self, name: str) -> bool:
        """Whether a model on demand is still wanted. `pxd stop` sets its `keep_alive` to 0."""
        use, load = self._snapshot.use(name), self._loads[name]
        if name in self._pending or name in self._undescribed:
            return False
        if use.busy or not use.keep_alive:
            return use.busy
        # A client that has given up on a long load usually asks again.
        return not load or not self._timers.is_past(max(use.used_at, load[1]) + use.keep_alive)

    def _keep_what_fits(self, residents: list[str]) -> list[str]:
        """Rule 3: the pinned models get their memory first, also after the loss of a node. Returns
        the `residents` that wait for that node."""
        everything = {name: self._in_use(name) for name in (*self._pinned, *residents)}
        if self._capacity.fits(everything):
            self._granted = everything
            return []
        self._granted = dict.fromkeys(self._pinned, 0)
        stranded = []
        for name in (*self._pinned, *self._most_wanted_first(residents)):
            for tokens in (everything[name], 0):
                if self._capacity.fits(self._granted | {name: tokens}):
                    self._granted[name] = tokens
                    break
            else:
                stranded += [name] if self._waits_for_node(name) else []
        return stranded

    def _waits_for_node(self, name: str) -> bool:
        model, members = self._snapshot.model(name), self._snapshot.members
        if model is None or self._capacity.fits({name: 0}):
            return False
        if self._capacity.refusal(name).code == "crowded":
            return False
        nodes = {node for line in model.all_pipelines for node in line.nodes} & members.keys()
        if not self._snapshot.use(name).busy and any(members[n].record.drained for n in nodes):
            return False
        return not self._timers.has_lasted(("no fit", name), NO_FIT_S)

    def _in_use(self, name: str) -> int:
        """Rule 5: of its context, a model keeps only what its requests need."""
        use = self._snapshot.use(name)
        holds = use.running or (use.waiting and not self._is_stopping(name))
        return min(use.tokens, self._capacity.context(name)) if holds else 0

    def _admit(self, name: str) -> Cause | None:
        """Rule 4: give a model the memory that its requests wait for, or begin to free it."""
        capacity, granted, promised = self._capacity, self._granted, self._promised
        if name in self._undescribed:
            return self._undescribed[name]
        need = {name: min(self._snapshot.use(name).tokens, capacity.full_context(name))}
        if granted.get(name, -1) >= need[name]:
            return None
        if not capacity.fits({name: 0}):
            return capacity.refusal(name)
        pinned = {each: granted[each] for each in self._pinned}
        if not capacity.fits(pinned | promised | need):
            return _turn([*promised] or [each for each in pinned if pinned[each]])
        others = [each for each in granted if each not in pinned | promised | need]
        victims = self._victims(others, pinned | promised | need)
        if not victims and capacity.fits(granted | promised | need, now=True):
            granted |= need
            return None
        promised |= need
        if all(self._yields(each, name) for each in victims):
            for each in victims:
                del granted[each]
        leaving = [model.name for model in self._snapshot.models if model.name not in granted]
        return _turn(victims or [each for each in (*leaving, *promised) if each != name])

    def _victims(self, residents: list[str], needs: Needs) -> list[str]:
        """The fewest and least recently used `residents` that have to go for `needs`."""
        held = {name: self._granted[name] for name in self._most_wanted_first(residents)}
        if self._capacity.fits(held | dict(needs)):
            return []
        staying = dict(needs)
        for name, tokens in held.items():
            if self._capacity.fits(staying | {name: tokens}):
                staying[name] = tokens
        return [name for name in held if name not in staying]

    def _yields(self, name: str, waiter: str) -> bool:
        """Whether a model's turn is over."""
        use, load, timers = self._snapshot.use(name), self._loads.get(name), self._timers
        if waiter in self._pinned or self._is_stopping(name):
            return True
        if use.waiting_since is not None:
            # Rule 6: a model that is loading for waiting requests is not evicted.
            is_first = use.waiting_since < (self._snapshot.use(waiter).waiting_since or math.inf)
            if load is None or is_first:
                return False
        if load is None or not use.busy:
            return True
        return timers.is_past(load[1] + max(MIN_TURN_S, TURN_FACTOR * (load[1] - load[0])))

    def _is_stopping(self, name: str) -> bool:
        return name in self._statuses and self._statuses[name].state == "stopping"

    def _most_wanted_first(self, names: Iterable[str]) -> list[str]:
        def rank(name: str) -> tuple[bool, bool, bool, float, str]:
            use, serves = self._snapshot.use(name), self._loads.get(name) is not None
            return not self._is_stopping(name), use.busy, serves, use.used_at, name

        return sorted(names, key=rank, reverse=True)


def _turn(before: list[str]) -> Cause:
    names = tuple(dict.fromkeys(before))[:MAX_NAMED]
    return Cause("turn", names) if names else Cause("planning")
