"""Determines which models fit together, and with how much context, by planning them.

A pinned model is one that the owner chose to keep loaded (`Snapshot.choice`). All others are loaded
on demand, and may be unloaded to make room.
"""

from collections.abc import Mapping, Set
from functools import cached_property

from msgspec.structs import replace

from pxd.cluster.causes import MAX_CAUSE_ITEMS, Cause
from pxd.cluster.plan_memory import BytesByDevice, bytes_reserved_by_models, planned_context
from pxd.cluster.plans import ModelPlan
from pxd.control.floors import REPAIR_WAIT_S
from pxd.control.pinned_caches import can_lend, hold_to, shrink_to_held_kv, size_pinned_caches
from pxd.control.several_models import (
    PlanRequest,
    longest_context,
    plan_models,
    plan_with_min_context,
    with_min_context,
)
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers

MAX_LOADED_MODELS = 16
"""The most models loaded at once, pinned or not. Each has its own executors and tokenizers."""

ContextByModel = Mapping[str, int]
"""Model names, each with the tokens of context that the model must have."""
SHORTEST_CONTEXT = 0
"""In a `ContextByModel`, asks only for the shortest context with which the model is served."""


class FitPlanner:
    """Plans sets of models for one snapshot, and caches the results.

    The pinned models are part of every plan, whether or not the `ContextByModel` name them.
    """

    def __init__(
        self, requests: Mapping[str, PlanRequest], snapshot: Snapshot, timers: Timers
    ) -> None:
        self._timers = timers
        self._requests = dict(requests)
        self._snapshot = snapshot
        self._pinned = dict.fromkeys(requests.keys() & snapshot.choice.names, SHORTEST_CONTEXT)
        self._plan_cache: dict[object, dict[str, ModelPlan]] = {}
        self._fixed_caches: dict[object, list[ModelPlan]] = {}
        self._max_context_cache: dict[str, int] = {}
        # One model's new minimum may leave too little for another.
        pinned_first = sorted(requests, key=lambda name: name not in self._pinned)
        while any(map(self._keep_served_context, pinned_first)):
            pass

    def _keep_served_context(self, name: str) -> bool:
        """Raise a model's minimum context if a new pipeline could get less than it should (rule 8).

        It gets the served context if that fits at all, as with layers on a CPU, and else that of
        its floor. Otherwise it may lend that memory, as a long request gets it back. Returns
        whether the request has changed.
        """
        request = self._requests[name]
        floor = request.floor
        wanted = max(self._snapshot.served_context(name), floor.context)
        if floor.lack or with_min_context(request, wanted) == request:
            return False
        taken = self._bytes_of_other_pinned(name)
        if longest_context(replace(request, current_plan=None), taken) >= wanted:
            return False
        if longest_context(with_min_context(request, wanted), taken):
            changed = with_min_context(request, wanted)
        elif not floor.context or longest_context(with_min_context(request, floor.context), taken):
            changed = with_min_context(request, floor.context)
        else:
            floor = floor._replace(lack="context", context=longest_context(request, taken))
            changed = replace(request, floor=floor)
        self._requests[name] = changed
        self._fixed_caches.clear()  # They were planned with the old request.
        return changed != request

    def fits(self, contexts: ContextByModel, *, keep_others: bool = False) -> bool:
        """Return whether these models fit, each with at least the given context.

        Other on-demand models count as unloaded, unless `keep_others` is set. A pinned model that
        would not fit in any case is ignored.
        """
        if any(name not in self._requests for name in contexts):
            return False
        if len({*self._pinned, *contexts}) > MAX_LOADED_MODELS:
            return False
        plans = self.plan(contexts, keep_others=keep_others)
        unplaced = [name for name, plan in plans.items() if not plan.pipelines]
        return all(name in self._unplaceable_pinned for name in unplaced)

    def plan(self, contexts: ContextByModel, *, keep_others: bool = False) -> dict[str, ModelPlan]:
        """Plan these models as if all others were unloaded or, with `keep_others`, beside them."""
        contexts = self._pinned | dict(contexts)
        requests = [
            with_min_context(request, contexts[name])
            for name, request in self._requests.items()
            if name in contexts
        ]
        settings = (
            (request.model.name, request.replan_inputs.inputs.settings) for request in requests
        )
        key = tuple(settings), tuple(request.floor for request in requests), keep_others
        if key not in self._plan_cache:
            self._plan_cache[key] = self._plan_pinned_first(requests, contexts, keep_others)
        return self._plan_cache[key]

    def _plan_pinned_first(
        self, requests: list[PlanRequest], contexts: ContextByModel, keep_others: bool
    ) -> dict[str, ModelPlan]:
        """Place the pinned models as if there were none on demand, and then those (rule 3)."""
        pinned = [request for request in requests if request.model.name in self._pinned]
        on_demand = [request for request in requests if request.model.name not in self._pinned]
        others = [old for old in self._snapshot.models if keep_others and old.name not in contexts]
        # The new model of a switch has fetched the layers that it holds without the old pins. Any
        # placement beside them would have to fetch others, while nothing serves.
        replaced = self._snapshot.choice.outgoing
        unpinned = (old for old in others if not old.on_demand and old.name not in replaced)
        alone = plan_models(pinned, bytes_reserved_by_models(unpinned))
        result = {plan.name: plan for plan in alone}
        if not on_demand and not others:
            return result
        placed = [
            hold_to(self._requests[plan.name], plan, contexts[plan.name])
            for plan in alone
            if plan.pipelines
        ]
        taken = bytes_reserved_by_models(others)
        fixed = bytes_reserved_by_models(self.fixed_caches(contexts), whole_cache=True)
        attempts = []
        for held in self._list_suspended_bytes() if keep_others else [BytesByDevice()]:
            if fixed or held:
                own = fixed or bytes_reserved_by_models(plan_with_min_context(placed))
                plans = plan_models(on_demand, taken + held + own)
                # Further replicas and spares of the pinned models get what is left after that.
                plans += plan_models(placed, taken + bytes_reserved_by_models(plans))
            else:
                plans = plan_models([*placed, *on_demand], taken)
            attempts.append(plans)
        for plan in max(attempts, key=lambda plans: sum(1 for plan in plans if plan.pipelines)):
            # A pinned model waits for its memory, rather than load twice.
            wanted = result.get(plan.name, plan)
            is_cut_down = not can_lend(plan) and plan.pipelines[:1] != wanted.pipelines[:1]
            if plan.placements[:1] != wanted.placements[:1] or (others and is_cut_down):
                plan = replace(wanted, pipelines=(), spares=(), state="waiting")
            result[plan.name] = plan
        return result

    @cached_property
    def suspended(self) -> tuple[str, ...]:
        """The pinned models whose stages wait for a machine."""
        models = (model for model in self._snapshot.models if model.suspended)
        return tuple(model.name for model in models if model.name in self._unplaceable_pinned)

    def _list_suspended_bytes(self) -> list[BytesByDevice]:
        """List what the `suspended` models may keep: all, and later their weights or nothing."""
        models = [model for model in self._snapshot.models if model.name in self.suspended]
        members = self._snapshot.members
        held = (
            shrink_to_held_kv(model, members) if model.has_fixed_cache else model
            for model in models
        )
        options = [bytes_reserved_by_models(held, whole_cache=True)]
        keys = [("suspended", entry.pipeline.id) for model in models for entry in model.suspended]
        if keys and all(self._timers.has_lasted(key, REPAIR_WAIT_S) for key in keys):
            options += [bytes_reserved_by_models(models), BytesByDevice()]
        return options

    def fixed_caches(self, contexts: ContextByModel) -> list[ModelPlan]:
        """Return what the pinned models keep; nothing if all can lend."""
        pinned = {name: contexts.get(name, SHORTEST_CONTEXT) for name in self._pinned}
        key = tuple(pinned.values())
        if key not in self._fixed_caches:
            plans = self.plan(pinned).values()
            sized = () if all(map(can_lend, plans)) else plans
            self._fixed_caches[key] = size_pinned_caches(sized, pinned, self._snapshot)
        return self._fixed_caches[key]

    def current_context(self, name: str) -> int:
        """Return a model's context in the current plan, in tokens; 0 if it is not planned."""
        model = self._snapshot.model(name)
        return planned_context(model) if model else 0

    def min_context(self, name: str) -> int:
        """Return the tokens of context that a model gets whatever its requests need."""
        request = self._requests.get(name)
        return request.replan_inputs.inputs.settings.min_kv_tokens if request else 0

    def max_context(self, name: str) -> int:
        """Return a model's context in tokens if all other models free what memory they can; 0 if
        the model does not fit even then."""
        if name not in self._max_context_cache:
            taken = self._bytes_of_other_pinned(name, ignored=self._unplaceable_pinned)
            self._max_context_cache[name] = longest_context(self._requests[name], taken)
        return self._max_context_cache[name]

    def _bytes_of_other_pinned(self, name: str, ignored: Set[str] = frozenset()) -> BytesByDevice:
        """Return the memory that the other pinned models do not give up."""
        names = self._pinned.keys() - {name, *ignored}
        others = [request for key, request in self._requests.items() if key in names]
        taken = bytes_reserved_by_models(plan_with_min_context(others))
        if others:
            fixed = [model for model in self.fixed_caches({}) if model.name != name]
            taken |= bytes_reserved_by_models(fixed, whole_cache=True)
        return taken

    def explain_no_fit(self, name: str) -> Cause:
        """Why a model does not fit even if all others on demand are unloaded."""
        [alone] = plan_models([self._requests[name]], BytesByDevice())
        others = sorted(self._pinned.keys() - self._unplaceable_pinned)[:MAX_CAUSE_ITEMS]
        [beside] = plan_models([self._requests[name]], self._bytes_of_other_pinned(name))
        shortage = beside.cause.shortage if beside.cause else None
        return alone.cause or Cause("crowded", tuple(others), shortage=shortage)

    @cached_property
    def _unplaceable_pinned(self) -> set[str]:
        """The pinned models that do not fit even when no on-demand model is loaded."""
        return {name for name, plan in self.plan({}).items() if not plan.pipelines}
