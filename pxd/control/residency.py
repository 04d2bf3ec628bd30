"""Decides which models are loaded on demand alongside the pinned ones, and how much context each
gets.

Models that do not fit together take turns. A model serves every request that waited for it. While
requests keep coming, it then stays for a multiple of the time that it took to load. So loading
takes a bounded share of the time, and no model starves. Rule numbers refer to README.md.

A pinned model is one that the owner chose to keep loaded. Each call first grants memory to the
loaded models that are still wanted, and then goes through those that requests wait for. A model is
evicted by leaving it out of the result. Contexts are in tokens.

Only `timers` and the published plan carry over between calls. A timer resets unless every call
polls it, so an early return can restart one. `tests/control/test_histories.py` checks in random
histories that no model starves or is evicted needlessly.

A model on demand is also evicted at the end of its keep-alive, after a failed load, when its name
points to other files, and when it no longer fits beside the pinned ones. One that would not fit
even if those lent all that they can is refused at once, and nothing is evicted for it.
"""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from pxd.cluster.causes import MAX_CAUSE_ITEMS, Cause
from pxd.cluster.model_status import ModelStatus, model_status
from pxd.cluster.plans import ModelPlan
from pxd.control.fit_planner import SHORTEST_CONTEXT, ContextByModel, FitPlanner
from pxd.control.rollout import SPARE_TTL_S
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers

TURN_FACTOR = 2.0
"""A busy model can be evicted once it has served for this multiple of its load time."""
MIN_TURN_S = 10.0
"""The shortest turn of a busy model, however fast it loaded."""
FAILED_S = 5.0
"""How long a load must have failed before that counts: the cause may be a node that has died."""
RETRY_S = 30.0
"""For how long requests get the cause of a failed load, before the next one tries again."""
UNPINNED_S = 2.0
"""How long an unpinned model waits for its keep-alive, as gossip is slower than the unpinning."""
NO_FIT_S = 120.0
"""How long a model keeps its stages for memory without which it no longer fits."""
CONTESTED_NO_FIT_S = 30.0
"""Replaces `NO_FIT_S` while a drain waits, or another model waits for memory."""


class Residents(msgspec.Struct, frozen=True):
    contexts: ContextByModel
    """The models to have loaded, pinned or not. All others are to be unloaded."""
    waiting_for_node: list[str]
    """Models on demand that stay in the plan, although they do not fit now."""
    pending: dict[str, Cause]
    """Why the other models that requests wait for are not loaded."""
    is_pinned_waiting: bool
    """Whether a request to a pinned model waits for the memory of those that are unloaded."""


def choose_residents(
    snapshot: Snapshot, planner: FitPlanner, undescribed: Mapping[str, Cause], timers: Timers
) -> Residents:
    """Decide which models to have loaded, and why the other requested models must wait.

    `undescribed` gives the cause for each wanted model that has no spec, and is therefore unknown
    to `planner`.
    """
    return _Residency(snapshot, planner, undescribed, timers).decide()


def may_stay_on_demand(model: ModelPlan, snapshot: Snapshot) -> bool:
    """Whether a model is loaded on demand, or serves and has just been unpinned. The old pins of a
    switch do not stay: they make room for their successor."""
    if model.on_demand:
        return True
    choice = snapshot.choice
    if model.state == "stopped" or model.name in (*choice.names, *choice.outgoing):
        return False
    return bool(model_status(model, snapshot.members).ready_pipeline_ids)


class _LoadTimes(NamedTuple):
    started_at: float
    ready_at: float


class _Residency:
    """The state of one call of `choose_residents`."""

    def __init__(
        self,
        snapshot: Snapshot,
        planner: FitPlanner,
        undescribed: Mapping[str, Cause],
        timers: Timers,
    ) -> None:
        self._snapshot = snapshot
        self._planner = planner
        self._timers = timers
        self._undescribed = undescribed
        self._pinned = [name for name in snapshot.choice.names if name not in undescribed]
        self._statuses = {
            model.name: model_status(model, snapshot.members)
            for model in snapshot.models
            if may_stay_on_demand(model, snapshot) and model.name not in snapshot.choice.names
        }
        """The status of each on-demand model. A stopping model may still stay, if no other needs
        its memory any more."""
        self._loads = {
            name: self._track_load_times(name, status) for name, status in self._statuses.items()
        }
        self._pending = self._find_failed_loads()
        self._granted: dict[str, int] = {}
        """The models to have loaded, each with its tokens of context."""
        self._promised: dict[str, int] = {}
        """The models that get the memory that is being freed, each with its tokens of context."""

    def decide(self) -> Residents:
        staying = [name for name in self._statuses if self._is_still_wanted(name)]
        waiting_for_node = self._keep_what_fits(staying)
        uses = self._snapshot.uses
        pinned = self._snapshot.choice.names
        queue = [name for name, use in uses.items() if use.waiting and name not in waiting_for_node]
        # Pinned models go first, then the others in the order of arrival.
        queue.sort(key=lambda name: (name not in pinned, uses[name].waiting_since, name))
        for name in queue:
            if name in self._pending:
                continue
            if cause := self._admit(name):
                self._pending[name] = cause
        # Granted and pinned models have entries in the plan, which carry their own causes.
        pending = {
            name: cause
            for name, cause in self._pending.items()
            if name not in self._granted and name not in pinned
        }
        is_pinned_waiting = not self._promised.keys().isdisjoint(pinned)
        return Residents(self._granted, waiting_for_node, pending, is_pinned_waiting)

    def _track_load_times(self, name: str, status: ModelStatus) -> _LoadTimes | None:
        """Return when a model's last load began and ended, or None while it does not serve."""
        timers = self._timers
        is_reloading = not status.ready_pipeline_ids and timers.was_running(("ready", name))
        started_at = timers.keep_running(("load", name), restart=is_reloading)
        if not status.ready_pipeline_ids:
            return None
        return _LoadTimes(started_at, ready_at=timers.keep_running(("ready", name)))

    def _find_failed_loads(self) -> dict[str, Cause]:
        """Return the cause for each model whose load failed recently."""
        timers = self._timers
        plan = self._snapshot.plan
        # The code "stages" marks a load that failed in an earlier call.
        failures = {
            name: cause
            for name, cause in (plan.pending.items() if plan else ())
            if cause.code == "stages" and not timers.has_lasted(("refused", name), RETRY_S)
        }
        # A stage also fails if the node from which it fetches has gone.
        if any(member.state == "suspect" for member in self._snapshot.members.values()):
            return failures
        for name, status in self._statuses.items():
            if status.state != "failed" or status.cause is None:
                continue
            if timers.has_lasted(("failed", name), FAILED_S):
                failures[name] = status.cause
        return failures

    def _is_still_wanted(self, name: str) -> bool:
        """Whether a model on demand is still wanted. `pxd stop` sets its `keep_alive` to 0."""
        use = self._snapshot.usage_of(name)
        load = self._loads[name]
        if name in self._pending or name in self._undescribed:
            return False
        if use.is_busy:
            return True
        if use.keep_alive == 0:
            return not use.stops and self._may_yet_get_keep_alive(name)
        # A client that has given up on a long load usually asks again.
        if load is None:
            return True
        idle_since = max(use.used_at, load.ready_at)
        return not self._timers.is_past(idle_since + use.keep_alive)

    def _may_yet_get_keep_alive(self, name: str) -> bool:
        """Whether a model was unpinned so lately that its keep-alive may still be on its way."""
        model = self._snapshot.model(name)
        if model and not model.on_demand:
            return not self._timers.has_lasted(("unpinned", name), UNPINNED_S)
        return self._timers.is_counting_down(("unpinned", name), UNPINNED_S)

    def _keep_what_fits(self, residents: list[str]) -> list[str]:
        """Grant memory to the pinned models first, and then to the `residents` that fit (rule 3).

        Returns the models that no longer fit, but keep their stages in case a lost node returns.
        """
        tokens_in_use = {name: self._context_in_use(name) for name in (*self._pinned, *residents)}
        if self._planner.fits(tokens_in_use):
            self._granted = tokens_in_use
            return []
        self._granted = dict.fromkeys(self._pinned, SHORTEST_CONTEXT)
        waiting_for_node = []
        for name in (*self._pinned, *self._most_wanted_first(residents)):
            if self._planner.fits(self._granted | {name: tokens_in_use[name]}):
                self._granted[name] = tokens_in_use[name]
            elif self._planner.fits(self._granted | {name: SHORTEST_CONTEXT}):
                self._granted[name] = SHORTEST_CONTEXT
            elif self._should_wait_for_node(name):
                waiting_for_node.append(name)
        return waiting_for_node

    def _should_wait_for_node(self, name: str) -> bool:
        """Return whether a model that no longer fits should wait for a lost node."""
        model = self._snapshot.model(name)
        members = self._snapshot.members
        # Do not wait if only other models are in the way, on demand or pinned ("crowded").
        if model is None or self._planner.fits({name: SHORTEST_CONTEXT}):
            return False
        if self._planner.explain_no_fit(name).code == "crowded":
            return False
        has_kv = any(entry.held_tokens for entry in model.suspended)
        if not has_kv and not self._snapshot.usage_of(name).is_busy:
            return False  # It is repaired only for a request.
        nodes = {node for pipeline in model.all_pipelines for node in pipeline.nodes}
        is_draining = any(members[node].record.is_drained for node in nodes & members.keys())
        others = (other for other in self._snapshot.uses if other != name)
        wait_s = SPARE_TTL_S if model.suspended else NO_FIT_S
        use = self._snapshot.usage_of(name)
        if model.awaits_sleeper and not self._timers.is_past(use.used_at + use.keep_alive):
            wait_s = math.inf
        if is_draining or any(map(self._waits_for_memory, others)):
            wait_s = CONTESTED_NO_FIT_S
        return not self._timers.has_lasted(("no fit", name), wait_s)

    def _waits_for_memory(self, name: str) -> bool:
        """Whether requests wait for a model that fits only if models on demand are unloaded."""
        use = self._snapshot.usage_of(name)
        planner = self._planner
        if not use.waiting or name in self._undescribed:
            return False
        need = {name: min(use.context_needed, planner.max_context(name))}
        return planner.fits(need) and not planner.fits(need, keep_others=True)

    def _context_in_use(self, name: str) -> int:
        """Return the tokens of its current context that a model's requests need (rule 5)."""
        use = self._snapshot.usage_of(name)
        is_in_use = use.running or (use.waiting and not self._is_stopping(name))
        return (
            min(use.context_needed, self._planner.current_context(name))
            if is_in_use
            else SHORTEST_CONTEXT
        )

    def _admit(self, name: str) -> Cause | None:
        """Grant a model the memory that its requests wait for, or begin to free it (rule 4).

        Returns None if the memory is granted, and otherwise the reason why not.
        """
        planner = self._planner
        granted = self._granted
        promised = self._promised
        if name in self._undescribed:
            return self._undescribed[name]
        need = {name: min(self._snapshot.usage_of(name).context_needed, planner.max_context(name))}
        if name in granted and granted[name] >= need[name]:
            return None
        if not planner.fits({name: SHORTEST_CONTEXT}):
            return planner.explain_no_fit(name)

        # Pinned models and earlier waiters cannot be evicted for this model.
        pinned = {other: granted[other] for other in self._pinned}
        # `need` comes last, to replace the model's old context if it is pinned itself.
        required = pinned | promised | need
        if not planner.fits(required):
            busy_pinned = [other for other, tokens in pinned.items() if tokens > SHORTEST_CONTEXT]
            return _waiting_cause(list(promised) if promised else busy_pinned)
        evictable = [other for other in granted if other not in required]
        victims = self._choose_victims(evictable, required)
        # Without `keep_others`, `fits` counts the memory of models that are still unloading as
        # free. A grant needs memory that is free now.
        if not victims and planner.fits(granted | promised | need, keep_others=True):
            granted.update(need)
            return None

        # Claim the memory now, but evict only when the turns of all victims are over.
        promised.update(need)
        if all(self._is_turn_over(other, name) for other in victims):
            for other in victims:
                del granted[other]
        if victims:
            return _waiting_cause(victims)
        # Nothing more has to be evicted, but earlier evictions have yet to finish.
        unloading = [model.name for model in self._snapshot.models if model.name not in granted]
        ahead = (*unloading, *promised, *planner.suspended)
        return _waiting_cause([other for other in ahead if other != name])

    def _choose_victims(self, residents: list[str], needs: ContextByModel) -> list[str]:
        """Return the `residents` to evict so that `needs` fit. The most wanted ones stay."""
        contexts = {name: self._granted[name] for name in self._most_wanted_first(residents)}
        if self._planner.fits(contexts | dict(needs)):
            return []
        staying = dict(needs)
        for name, tokens in contexts.items():
            if self._planner.fits(staying | {name: tokens}):
                staying[name] = tokens
        return [name for name in contexts if name not in staying]

    def _is_turn_over(self, name: str, waiter: str) -> bool:
        """Return whether the model `name` must now give up its memory to the model `waiter`.

        The first of these that applies decides:
        - Yes, if the waiter is pinned or the model is stopping anyway.
        - No, if its own requests wait for its load, or have waited longer than the waiter's.
        - Yes, if it does not serve or is idle.
        - Otherwise, once it has served for its whole turn.
        """
        use = self._snapshot.usage_of(name)
        load = self._loads.get(name)
        timers = self._timers
        if waiter in self._pinned or self._is_stopping(name):
            return True
        if use.waiting_since is not None:
            # A model that is loading for waiting requests is not evicted.
            is_first = use.waiting_since < (
                self._snapshot.usage_of(waiter).waiting_since or math.inf
            )
            if load is None or is_first:
                return False
        if load is None or not use.is_busy:
            return True
        load_s = load.ready_at - load.started_at
        turn_s = max(MIN_TURN_S, TURN_FACTOR * load_s)
        return timers.is_past(load.ready_at + turn_s)

    def _is_stopping(self, name: str) -> bool:
        return name in self._statuses and self._statuses[name].state == "stopping"

    def _most_wanted_first(self, names: Iterable[str]) -> list[str]:
        """Sort models: not stopping first, then busy, then serving, then most recently used."""

        def rank(name: str) -> tuple[bool, bool, bool, float, str]:
            use = self._snapshot.usage_of(name)
            serves = self._loads.get(name) is not None
            return not self._is_stopping(name), use.is_busy, serves, use.used_at, name

        return sorted(names, key=rank, reverse=True)


def _waiting_cause(models_ahead: list[str]) -> Cause:
    """Return the cause to report for a model that waits behind `models_ahead`."""
    names = tuple(dict.fromkeys(models_ahead))[:MAX_CAUSE_ITEMS]
    return Cause("turn", names) if names else Cause("planning")
