"""Determines which models fit together, and with how much context, by planning them.

A pinned model is one that the owner chose to keep loaded (`Snapshot.choice`). All others are loaded
on demand, and may be unloaded to make room.
"""

from collections.abc import Mapping
from functools import cached_property

from pxd.cluster.causes import MAX_NAMED, Cause
from pxd.cluster.plan_memory import Reservations, all_reservations, planned_context
from pxd.cluster.plans import ModelPlan
from pxd.control.several_models import (
    PlanRequest,
    longest_context,
    plan_beside,
    plan_shortest,
    with_min_context,
)
from pxd.control.snapshot import Snapshot

MAX_LOADED = 16
"""The most models loaded at once, pinned or not. Each has its own executors and tokenizers."""

Needs = Mapping[str, int]
"""Models, each with the tokens of context that it must have; 0 for the shortest that is served."""


class Capacity:
    """Plans sets of models for one snapshot, and caches the results.

    The pinned models are part of every plan, whether or not the `Needs` name them.
    """

    def __init__(self, requests: Mapping[str, PlanRequest], snapshot: Snapshot) -> None:
        self._requests = requests
        self._snapshot = snapshot
        self._pinned = dict.fromkeys(requests.keys() & snapshot.choice.names, 0)
        self._plans: dict[object, dict[str, ModelPlan]] = {}
        self._contexts: dict[str, int] = {}

    def fits(self, needs: Needs, *, now: bool = False) -> bool:
        """Whether these models fit once all others are unloaded or, with `now`, beside them. A
        pinned one that does not fit anyway does not count."""
        if not self._requests.keys() >= needs.keys() or len({*self._pinned, *needs}) > MAX_LOADED:
            return False
        lacking = {name for name, plan in self.plan(needs, now=now).items() if not plan.pipelines}
        return not lacking or lacking <= self._pinned_without_room

    def plan(self, needs: Needs, *, now: bool = False) -> dict[str, ModelPlan]:
        """Plan these models as if all others were unloaded or, with `now`, beside them."""
        needs = self._pinned | dict(needs)
        others = [model for model in self._snapshot.models if now and model.name not in needs]
        requests = [
            with_min_context(request, needs[name])
            for name, request in self._requests.items()
            if name in needs
        ]
        settings = ((request.model.name, request.basis.inputs.settings) for request in requests)
        taken = all_reservations(others)
        # `taken` is either empty or the memory of all other models, so a bool identifies it.
        key = (tuple(settings), bool(taken))
        if key not in self._plans:
            self._plans[key] = {plan.name: plan for plan in plan_beside(requests, taken)}
        return self._plans[key]

    def context(self, name: str) -> int:
        """Return a model's context in the current plan, in tokens; 0 if it is not planned."""
        model = self._snapshot.model(name)
        return planned_context(model) if model else 0

    def full_context(self, name: str) -> int:
        """Return a model's context in tokens if all other models free what memory they can; 0 if
        the model does not fit even then."""
        if name not in self._contexts:
            pinned = (request for key, request in self._requests.items() if key in self._pinned)
            others = [request for request in pinned if request.model.name != name]
            taken = all_reservations(plan_shortest(others))
            self._contexts[name] = longest_context(self._requests[name], taken)
        return self._contexts[name]

    def refusal(self, name: str) -> Cause:
        """Why a model does not fit even if all others on demand are unloaded."""
        [alone] = plan_beside([self._requests[name]], Reservations())
        others = sorted(self._pinned.keys() - self._pinned_without_room)[:MAX_NAMED]
        return alone.cause or Cause("crowded", tuple(others))

    @cached_property
    def _pinned_without_room(self) -> set[str]:
        """The pinned models that do not fit even when no on-demand model is loaded."""
        return {name for name, plan in self.plan({}).items() if not plan.pipelines}
