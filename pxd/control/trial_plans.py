"""Tries out plans, to tell `Residency` which models fit beside the pinned ones.

A model does not fit just because its weights do. One that is about to be loaded needs the context
that it would have beside the pinned models alone, up to what coding agents need. Those that are
loaded give up some of theirs for it: they keep enough for coding agents or, without that, half.
"""

from collections.abc import Collection, Mapping, Sequence

from pxd.cluster.demand import ModelUse
from pxd.cluster.pipeline_status import Members, readiness
from pxd.cluster.plan_memory import all_claims
from pxd.cluster.plans import ModelPlan
from pxd.control.residency import Resident
from pxd.control.several_models import PlanRequest, plan_beside
from pxd.planning.context import AGENT_CONTEXT

SMALL_SHARE = 0.15
"""A pinned model gives all the context that it can to encoders, and to models of this share of its
size."""
MAX_LOADED = 16
"""Models, pinned or not. Each has executors and tokenizers of its own."""


class TrialPlans:
    """Implements `pxd.control.residency.FitCheck`. Its methods plan, so call them in a thread."""

    def __init__(
        self,
        requests: Sequence[PlanRequest],
        unexamined: Sequence[ModelPlan],
        pinned: Collection[str],
        in_force: Sequence[ModelPlan],
        uses: Mapping[str, ModelUse],
    ) -> None:
        """`unexamined` are the plans of the wanted models for which there is no request."""
        self._requests = {request.model.name: request for request in requests}
        self._reasons = {model.name: model.reason for model in unexamined}
        self._pinned = [name for name in self._requests if name in pinned]
        self._in_force, self._uses = in_force, uses
        self._plans: dict[tuple[frozenset[str], bool], dict[str, ModelPlan]] = {}

    def fits(self, names: Collection[str]) -> bool:
        return self._holds(names, now=False)

    def fits_now(self, names: Collection[str]) -> bool:
        if not self._holds(names, now=True):
            return False
        plans = self._planned(names, now=True)
        return all(
            _context(plans[old.name]) >= min(_context(old), self._uses[old.name].tokens)
            for old in self._in_force
            if old.name in plans and old.name in self._uses
        )

    def refusal(self, name: str) -> str:
        if name not in self._requests:
            return self._reasons[name]
        [alone] = plan_beside([self._requests[name]], all_claims(()))
        if not alone.pipelines:
            return alone.reason
        plans = self._planned([name])
        short = [
            each for each in self._pinned if _context(plans[each]) < self._needed(each, [name])
        ]
        if plans[name].pipelines and short:
            return (
                f"it would leave {short[0]}, which is pinned, only {_context(plans[short[0]]):,} "
                f"tokens of context. `pxd models use {name}` loads it all the same, and "
                f"`pxd models stop {short[0]}` lets the two take turns"
            )
        others = [each for each in self._pinned if self._planned(())[each].pipelines]
        return (
            f"there is no room for it beside {', '.join(others)}, which "
            f"{'are' if len(others) > 1 else 'is'} pinned. Add a machine, or let the models take "
            f"turns: `pxd models stop {others[0] if len(others) == 1 else 'NAME'}`"
        )

    def _holds(self, names: Collection[str], *, now: bool) -> bool:
        if not self._requests.keys() >= {*names} or len(names) + len(self._pinned) > MAX_LOADED:
            return False
        plans = self._planned(names, now=now)
        return all(plans[name].pipelines for name in names) and all(
            _context(plan) >= self._needed(name, names) for name, plan in plans.items()
        )

    def _needed(self, name: str, names: Collection[str]) -> int:
        """The context that a model must have if `names` are loaded on demand; 0 for a pinned one
        that does not fit anyway."""
        best = _context(self._planned({name} - {*self._pinned})[name])
        is_loaded = any(old.name == name and old.pipelines for old in self._in_force)
        if not is_loaded:
            return min(best, AGENT_CONTEXT)
        if name in self._pinned and all(self._is_small(other, name) for other in names):
            # They cannot take turns with it, and search must work beside a chat.
            return min(best, 1)
        return AGENT_CONTEXT if best >= AGENT_CONTEXT else best // 2

    def _is_small(self, name: str, beside: str) -> bool:
        own, other = (self._requests[each].basis.inputs.model for each in (name, beside))
        return bool(own.encoder) or own.total_bytes <= SMALL_SHARE * other.total_bytes

    def _planned(self, names: Collection[str], *, now: bool = False) -> dict[str, ModelPlan]:
        """The plans of these and the pinned models; with `now`, beside all others in force."""
        wanted = frozenset((*self._pinned, *names))
        others = [old for old in self._in_force if now and old.name not in wanted]
        key = wanted, bool(others)
        if key not in self._plans:
            requests = [request for name, request in self._requests.items() if name in wanted]
            made = plan_beside(requests, all_claims(others))
            self._plans[key] = {plan.name: plan for plan in made}
        return self._plans[key]


def _context(model: ModelPlan) -> int:
    return model.basis.inputs.settings.min_kv_tokens if model.pipelines and model.basis else 0


def resident_of(model: ModelPlan, members: Members) -> Resident:
    """The phase of a model of the plan in force that was loaded on demand."""
    if model.state == "stopped":
        return Resident("unloading")
    if not model.pipelines:
        if model.state == "failed":
            return Resident("failed", model.reason)
        holders = (members.get(node) for line in model.retiring for node in line.nodes)
        drained = any(each and each.record.drained for each in holders)
        return Resident("does-not-fit", model.reason, holds_up_drain=drained)
    states = [readiness(pipeline, members) for pipeline in model.all_pipelines]
    if any(state.ready for state in states):
        return Resident("loaded")
    # A stage also fails if the node from which it fetches has gone.
    has_suspect = any(member.state == "suspect" for member in members.values())
    if all("failed" in state.states and not state.lost for state in states) and not has_suspect:
        return Resident("failed", " | ".join(state.reason for state in states))
    return Resident("loading")
