"""Makes the cluster's plans while this node leads it."""

import logging
import math
from collections.abc import Sequence
from functools import partial

import msgspec
import trio

from pxd.cluster.pipeline_status import is_starting, is_stranded, readiness, resumes
from pxd.cluster.plan_memory import Claims, all_claims, draft_claims, usable_bytes
from pxd.cluster.plans import (
    ENCODER_NOT_HERE,
    MAX_REFUSALS,
    NO_MEMORY_FOR_VISION,
    NOT_EXAMINED,
    VISION_OFF,
    Epoch,
    ModelPlan,
    Plan,
)
from pxd.cluster.records import ModelChoice
from pxd.control.choose_vision import choose_vision
from pxd.control.divide_kv import divide_kv
from pxd.control.group_trials import GroupTrials
from pxd.control.inputs import (
    Key,
    able_members,
    basis_of,
    chains_before,
    inputs_of,
    left_out,
    nodes_by_software,
    offers_key,
    surviving_stages,
    taking_part,
    verdicts_of,
    with_fixed_layers,
)
from pxd.control.residency import Residency, ResidencyDecision
from pxd.control.rollout import Rollout, end_unwanted
from pxd.control.several_models import PlanRequest, plan_beside
from pxd.control.trial_plans import TrialPlans, resident_of
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.ready_executors import NO_EXECUTOR
from pxd.models.errors import ModelError
from pxd.p2p.network import Network
from pxd.planning.capacity import max_copies
from pxd.planning.groups import devices_of
from pxd.planning.model import Chain
from pxd.planning.result import PlanInputs
from pxd.serving.cluster import Cluster
from pxd.serving.models.replaced_files import are_replaced
from pxd.serving.models.source import ModelSource
from pxd.serving.models.stored import lacks_vision_encoder
from pxd.serving.plan.early_describer import EarlyDescriber
from pxd.serving.plan.sync import PlanSync
from pxd.serving.plan.verdicts import Examined, Examiner
from pxd.units import layer_range
from pxd.wire import MAX_REASON, ModelOptions

log = logging.getLogger("pxd.serving.planner")

POLL_S = 0.1
"""How often to check whether a burst of changes is over."""
QUIET_S, MAX_BURST_S = 1.0, 4.0
"""A burst is over after `QUIET_S` without a change, and at the latest after `MAX_BURST_S`."""
STRANDED_S = 0.3
"""The same if nothing is served any more: other nodes may have died of the same cause."""
RETRY_S = 30.0
AGAIN_S, SELDOM_S = 30.0, 600.0
"""When to try a plan from scratch again if there is one pipeline but memory for two. The first try
comes early, as measurements right after a change may be far from normal. Later ones are rare, since
they can take seconds of computing. `AGAIN_S` is also how long a node may be away before a plan from
scratch leaves it out."""


class _FullReplan(msgspec.Struct, frozen=True):
    """The nodes and the other models for which a model was last planned from scratch."""

    key: Key
    others: frozenset[str]
    again: float
    """When to plan from scratch again, on trio's clock."""
    missed: bool = False
    """Whether a node has gone away since."""
    context: int = 0
    """The longest context that was aimed at."""


class _Failure(msgspec.Struct, frozen=True):
    """When a model could not be examined, and which members had it then, and what software
    there was."""

    at: float
    holders: tuple[list[str], list[str]]
    plan: ModelPlan


class Planner:
    """Replans only when the inputs of the plan in force have changed.

    A plan by another leader stays in force while it still fits.
    """

    def __init__(
        self, network: Network, cluster: Cluster, models: ModelSource, sync: PlanSync
    ) -> None:
        self._examiner = Examiner(network, cluster, models)
        self._cluster = cluster
        self._models = models
        self._sync = sync
        self._rollout = Rollout()
        self._residency, self._describer = Residency(), EarlyDescriber(cluster, models)
        self._last_chains: dict[str, tuple[Chain, ...]] = {}
        """Of models on demand. Their nodes have the files of these layers for the next load."""
        self._planned_for: tuple[object, object] = None, None
        """The `_view` and the `_demand` of the last plan."""
        self._failures: dict[str, _Failure] = {}
        self._full_replans: dict[str, _FullReplan] = {}
        self._trials: dict[str, GroupTrials] = {}

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._describer.run)
            await self._keep_planning()

    async def _keep_planning(self) -> None:
        while True:
            event, rest = self._cluster.changed.event, math.inf
            if self._cluster.leads:
                rest = await self._replan()
            else:
                self._full_replans.clear()
                self._trials.clear()
                self._examiner.keep({})
                self._residency = Residency()
            due = trio.current_time() + rest
            with trio.move_on_at(due):
                await event.wait()
            await self._settle(due)

    async def _settle(self, due: float) -> None:
        """Wait for the end of a burst of changes. Nodes often come and go together, and a plan that
        is replaced before anything is loaded helps nobody. Without such changes, requests for
        models on demand do not wait; `due` is when they need a new plan anyway."""
        view, quiet_since = self._view(), trio.current_time()
        latest = quiet_since + MAX_BURST_S
        while self._cluster.leads:
            now, before, view = trio.current_time(), view, self._view()
            if view != before:
                quiet_since = now
            if self._is_stranded():
                latest = min(latest, now + STRANDED_S)
            if now >= min(quiet_since + QUIET_S, latest):
                return
            await trio.sleep(POLL_S)
            demand, (old_view, old_demand) = self._demand(), self._planned_for
            is_urgent = demand != old_demand or (demand and trio.current_time() >= due)
            if is_urgent and self._view() == old_view:
                return

    def _demand(self) -> dict[str, object]:
        """What `Residency` and the end of an unloaded model depend on."""
        cluster = self._cluster
        found: dict[str, object] = {}
        uses = cluster.model_uses()
        for name in (
            *uses,
            *(model.name for model in (cluster.plan.models if cluster.plan else ())),
        ):
            if cluster.is_on_demand(name):
                model, members = cluster.planned(name), cluster.members
                phase = resident_of(model, members).phase if model else None
                held = [m.record.plan for m in members.values()] if phase == "unloading" else ()
                found[name] = uses.get(name), phase, held, name in self._describer.done
        return found

    def _view(self) -> tuple[object, ...]:
        """The inputs whose change may need a new plan, except for measurements and readiness."""
        return self._cluster.choice, taking_part(self._cluster.members)

    def _is_stranded(self) -> bool:
        models = self._cluster.plan.models if self._cluster.plan else ()
        chosen, members = self._cluster.choice.names, self._cluster.members
        return any(model.name in chosen and is_stranded(model, members) for model in models)

    async def _replan(self) -> float:
        """Publish a plan if it differs from the one in force. Returns the seconds until the next
        check if nothing changes."""
        before, choice = self._cluster.plan, self._cluster.choice
        self._planned_for = self._view(), self._demand()
        requests, fixed, decision = await self._wanted(before, choice)
        made = await self._side_by_side(requests, fixed, before, choice, decision.names)
        term = self._cluster.leads
        if not term:
            return math.inf
        if self._cluster.plan is not before:
            return 0.0
        now = trio.current_time()
        members = self._cluster.members
        models, rest = self._rollout.arrange(made, before, members, now)
        records = [member.record for member in members.values()]
        copies = Claims({record.id: record.copy_bytes for record in records})
        models = divide_kv(models, usable_bytes(records) - copies, draft_claims(records))
        held = {
            each.name: each.source for record in records for each in record.models if each.source
        }
        sources = held | dict(choice.sources)
        models = [
            msgspec.structs.replace(
                model,
                source=sources.get(model.name, ""),
                resumes=resumes(model, self._cluster.planned(model.name), members),
            )
            for model in models
        ]
        # A node that is left out may only have failed to answer.
        partly = any(len(able_members(m.verdicts, members)) < len(members) for m in models)
        rest = min(rest, RETRY_S) if fixed or partly else rest
        rest = min(
            [rest, *(last.again - now for last in self._full_replans.values() if last.again > now)]
        )
        again = min([decision.again, *(trials.due for trials in self._trials.values())])
        rest = max(0.0, min(rest, again - now))
        refused = sorted(decision.refusals.items())[:MAX_REFUSALS]
        refusals = tuple((name, reason[:MAX_REASON]) for name, reason in refused)
        if before is not None and _is_same(models, before.models) and refusals == before.refusals:
            return rest
        version = 1
        if before is not None and before.epoch.term == term:
            version = before.epoch.version + 1
        earlier = {m.name: m.reason or _describe_chain(m) for m in before.models} if before else {}
        for model in models:
            level = logging.ERROR if model.state == "failed" else logging.INFO
            words = model.reason or _describe_chain(model)
            if words and words != earlier.get(model.name):
                log.log(level, "planning %s: %s", model.name, words)
        for name, reason in {*refusals} - {*(before.refusals if before else ())}:
            log.warning("%s cannot be loaded: %s", name, reason)
        epoch = Epoch(term, self._cluster.me, version)
        await self._sync.publish(Plan(epoch, tuple(models), refusals))
        return rest

    async def _wanted(
        self, before: Plan | None, choice: ModelChoice
    ) -> tuple[list[PlanRequest], list[ModelPlan], ResidencyDecision]:
        """As `_requests`, for the pinned models and those that are to be loaded on demand."""
        cluster, pinned, in_force = self._cluster, choice.names, before.models if before else ()
        on_demand = [model for model in in_force if model.on_demand and model.name not in pinned]
        staying = [model.name for model in on_demand if model.state != "stopped"]
        waiting = sorted(self._describer.done)
        self._last_chains |= {m.name: chains_before(m) for m in on_demand if m.pipelines}
        requests, fixed = await self._requests(_in_order(before, (*pinned, *staying, *waiting)))
        if any(request.without_vision for request in requests):
            choose = partial(choose_vision, requests, all_claims(fixed), pinned)
            requests = await trio.to_thread.run_sync(choose)
        # Examining takes time, in which requests come and go.
        examined = {request.model.name for request in requests}
        examined |= {m.name for m in fixed if m.state == "failed" or m.waits_for == "memory"}
        uses = cluster.model_uses()
        served = {model.name for model in in_force if model.pipelines}
        decide = partial(
            self._residency.decide,
            trio.current_time(),
            {model.name: resident_of(model, cluster.members) for model in on_demand},
            {name: uses[name] for name in uses.keys() & {*examined, *staying} - {*pinned}},
            TrialPlans(requests, fixed, pinned, in_force, uses),
            crowded=not served >= {*pinned},
        )
        decision = await trio.to_thread.run_sync(decide) if on_demand or waiting else decide()
        wanted = {*pinned, *decision.names}
        return (
            [request for request in requests if request.model.name in wanted],
            [model for model in fixed if model.name in wanted],
            decision,
        )

    async def _requests(self, names: list[str]) -> tuple[list[PlanRequest], list[ModelPlan]]:
        """Returns the models to plan, and the plans of those that cannot be examined."""
        requests, fixed = [], []
        self._examiner.keep({name: self._cluster.options_of(name) for name in names})
        self._failures = {
            name: failure
            for name, failure in self._failures.items()
            if name in names and failure.plan.options == self._cluster.options_of(name)
        }
        self._full_replans = {
            name: self._full_replans[name] for name in names if name in self._full_replans
        }
        self._trials = {
            name: self._trials.get(name) or GroupTrials()
            for name in names
            if self._wants_groups(name)
        }
        for name in names:
            current, options = self._cluster.planned(name), self._cluster.options_of(name)
            if name in self._trials:
                self._trials[name].due = math.inf
            known = await self._known(name, current, options)
            if isinstance(known, Examined):
                known = await self._with_verdicts(name, known, current)
                requests.append(self._request(name, known, current, options))
            else:
                fixed.append(known)
        return requests, fixed

    def _wants_groups(self, name: str) -> bool:
        is_asked = any(record.tensor_parallel > 1 for record in self._cluster.live_records())
        return is_asked or self._cluster.options_of(name).prefer == "latency"

    async def _known(
        self, name: str, current: ModelPlan | None, options: ModelOptions
    ) -> Examined | ModelPlan:
        planned = _from_plan(current, options) if current else None
        if current is None or planned is None:
            return await self._examine(name, options)
        # Plans of the last release do not say how a model is sharded.
        is_old = self._wants_groups(name) and not planned.cost.shardings
        is_old |= current.why_no_images == NOT_EXAMINED
        if is_old or are_replaced(current, self._cluster.members):
            known = await self._examine(name, options)
            if isinstance(known, Examined):
                return known
            log.error(
                "%s is served as it was, since it cannot be examined again: %s", name, known.reason
            )
        return planned

    async def _with_verdicts(
        self, name: str, known: Examined, current: ModelPlan | None
    ) -> Examined:
        """Ask the nodes with other software whether they run a model. After the loss of a node,
        those that have not answered are left out until the next plan."""
        if kinds := self._examiner.unasked(name, known) if known.verdicts else []:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._wait_broken, nursery.cancel_scope)
                await self._examiner.ask(name, kinds)
                nursery.cancel_scope.cancel()
        return self._examiner.agreed(name, known, current)

    async def _examine(self, name: str, options: ModelOptions) -> Examined | ModelPlan:
        """Examine a model. If that fails, return a plan that says why."""
        members = self._cluster.members
        if not self._cluster.record.devices and not nodes_by_software(members):
            reason = left_out(name, members)[:MAX_REASON] or NO_EXECUTOR
            return ModelPlan(
                name=name, options=options, state="waiting", waits_for="memory", reason=reason
            )
        failure = self._failures.get(name)
        holders = self._models.holders(name), sorted(nodes_by_software(members))
        if failure and trio.current_time() < failure.at + RETRY_S and failure.holders == holders:
            return failure.plan
        unknown = ModelPlan(
            name=name,
            options=options,
            state="waiting",
            waits_for="node",
            reason="it waits until the node that is missing is known to be gone",
        )
        found: Examined | ModelPlan = unknown
        # This can take minutes, for example if the hub is slow, and blocks all other planning.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wait_broken, nursery.cancel_scope)
            try:
                found = await self._examiner.describe(name)
            except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
                found = msgspec.structs.replace(
                    unknown, state="failed", waits_for="", reason=str(error)[:MAX_REASON]
                )
                self._failures[name] = _Failure(trio.current_time(), holders, found)
            nursery.cancel_scope.cancel()
        return found

    async def _wait_broken(self, scope: trio.CancelScope) -> None:
        """Cancel `scope` once a pipeline of the plan in force has lost a node."""
        while not any(
            readiness(pipeline, self._cluster.members).lost
            for model in (self._cluster.plan.models if self._cluster.plan else ())
            for pipeline in model.pipelines
        ):
            await trio.sleep(POLL_S)
        scope.cancel()

    def _request(
        self, name: str, known: Examined, current: ModelPlan | None, options: ModelOptions
    ) -> PlanRequest:
        """Ask for the model with its vision encoder if possible, and say if it may go without."""
        why = known.why_no_images or self._why_left_out(name, known, current, options)
        plans = [known.plan(name, options, why)]
        if not why and options.vision == "auto":
            plans.append(known.plan(name, options, NO_MEMORY_FOR_VISION))
        same = next((p for p in plans if current and p.variant_id == current.variant_id), None)
        due = self._full_replan_due(name, self._inputs(known, same or plans[0]), same and current)
        if current and current.why_no_images == NOT_EXAMINED and not why:
            due = True, False  # Its stages were cut without the encoder in mind.
        if current and current.options.prefer != options.prefer:
            due = True, False
        requests = [
            self._request_for(plan, known, current if plan is same else None, *due)
            for plan in plans
        ]
        if trials := self._trials.get(name):
            inputs, now = self._inputs(known, same or plans[0]), trio.current_time()
            goal = trials.goal(inputs, same and current, self._cluster.members, now)
            goal = msgspec.structs.replace(goal, prefers_latency=options.prefer == "latency")
            requests = [msgspec.structs.replace(each, grouping=goal) for each in requests]
        first, *others = requests
        return msgspec.structs.replace(first, without_vision=next(iter(others), None))

    def _why_left_out(
        self, name: str, known: Examined, current: ModelPlan | None, options: ModelOptions
    ) -> str:
        """Why a vision encoder that could run is not loaded, however much memory there is."""
        if options.vision != "auto":
            return VISION_OFF if options.vision == "off" else ""
        # A first stage may be fetching it. Otherwise the text must not wait for the hub.
        sees = current is not None and not current.why_no_images
        lacks = lacks_vision_encoder(name, known.files_digest, self._cluster.live_records())
        return ENCODER_NOT_HERE if lacks and not sees else ""

    def _inputs(self, known: Examined, plan: ModelPlan) -> PlanInputs:
        members = self._cluster.members
        cost = known.with_vision if known.with_vision and not plan.why_no_images else known.cost
        able = able_members(verdicts_of(plan), members)
        inputs = inputs_of(plan.name, cost, able, plan.options.context)
        if plan.name in self._cluster.choice.names and not cost.encoder:
            return with_fixed_layers(inputs, members)
        return inputs

    def _request_for(
        self,
        plan: ModelPlan,
        known: Examined,
        current: ModelPlan | None,
        rebalance: bool,
        second: bool,
    ) -> PlanRequest:
        """`current` is the same variant in the plan in force."""
        name, members, inputs = plan.name, self._cluster.members, self._inputs(known, plan)
        last = self._full_replans[name]
        only_losses = offers_key(inputs) < last.key and last.others == self._others(name)
        basis = msgspec.structs.replace(
            basis_of(inputs, current, rebalance=rebalance, second=second),
            loaded=surviving_stages(inputs, current, self._cluster.members) if current else (),
            after_loss=rebalance and only_losses,
        )
        if current is None and name not in self._cluster.choice.names:
            basis = msgspec.structs.replace(basis, previous=self._last_chains.get(name, ()))
        hints = filter(None, (known.hint, left_out(name, members)))
        names = {offer.node: members[offer.node].record.name for offer in inputs.offers}
        return PlanRequest(plan, basis, before=current, hint="; ".join(hints), names=names)

    async def _side_by_side(
        self,
        requests: list[PlanRequest],
        fixed: list[ModelPlan],
        before: Plan | None,
        choice: ModelChoice,
        on_demand: tuple[str, ...],
    ) -> list[ModelPlan]:
        """Plan all models. Those about to end continue while there is memory for all."""
        served, names = before.models if before else (), (*choice.names, *on_demand)
        unwanted = [m for m in served if m.name not in names and m.all_pipelines]
        plan = partial(plan_beside, requests)
        reserved = all_claims((*fixed, *unwanted))
        made = alone = await trio.to_thread.run_sync(plan, reserved)
        if unwanted and any(model.state == "waiting" for model in made):
            alone = await trio.to_thread.run_sync(plan, all_claims(fixed))
        for request in requests:
            self._record_full_replan(request)
        models = [*end_unwanted(unwanted, choice, made, alone, self._cluster.members), *fixed]
        rank = {name: number for number, name in enumerate(_in_order(before, names))}
        models = [
            msgspec.structs.replace(model, on_demand=True) if model.name in on_demand else model
            for model in models
        ]
        return sorted(models, key=lambda model: rank.get(model.name, -1))

    def _full_replan_due(
        self, name: str, inputs: PlanInputs, current: ModelPlan | None
    ) -> tuple[bool, bool]:
        """Whether to plan from scratch, and whether to try at least for a second pipeline.

        Plan from scratch once per set of nodes, and when another model has left them. A node that
        becomes slow changes the set. Wait while stages load: they would be dropped for others that
        are not loaded either.

        A new leader takes over from its predecessor's plan what was tried.
        """
        now, key, others = trio.current_time(), offers_key(inputs), self._others(name)
        last, context = self._full_replans.get(name), inputs.settings.max_kv_tokens
        if last is None:
            basis = current.basis if current is not None else None
            seen = offers_key(basis.inputs) if basis is not None else frozenset()
            last = _FullReplan(seen, others, now + AGAIN_S, context=context)
        there = {node for node, *_ in key}
        missed = any(node not in there for node, *_ in last.key)
        again = now + AGAIN_S if missed and not last.missed else last.again
        last = _FullReplan(last.key, last.others | others, again, missed, last.context)
        self._full_replans[name] = last
        pipelines = current.pipelines if current else ()
        before = chains_before(current) if current else ()
        if any(not there >= devices_of(chain) for chain in before):
            return False, False
        if any(is_starting(pipeline, self._cluster.members) for pipeline in pipelines):
            return False, False
        if missed and now < again:
            return False, False
        if (key, others, context) != (last.key, last.others, last.context):
            return True, False
        alone = len(pipelines) == 1 and now >= again
        return False, alone and max_copies(inputs.offers, inputs.model, inputs.settings) > 1

    def _record_full_replan(self, request: PlanRequest) -> None:
        name, basis = request.model.name, request.basis
        if basis.rebalance or basis.second:
            again = trio.current_time() + (AGAIN_S if basis.rebalance else SELDOM_S)
            key, context = offers_key(basis.inputs), basis.inputs.settings.max_kv_tokens
            self._full_replans[name] = _FullReplan(key, self._others(name), again, context=context)

    def _others(self, name: str) -> frozenset[str]:
        """The other models that have stages on any node."""
        models = self._cluster.plan.models if self._cluster.plan else ()
        loaded = (model.name for model in models if model.all_pipelines or model.spares)
        return frozenset(loaded) - {name}


def _in_order(before: Plan | None, names: Sequence[str]) -> list[str]:
    """These models in the order of the plan in force, with new ones last."""
    served = [m.name for m in before.models if m.all_pipelines] if before else []
    return [name for name in dict.fromkeys((*served, *names)) if name in names]


def _from_plan(current: ModelPlan, options: ModelOptions) -> Examined | None:
    """What the plan in force says about a loaded model, which defines the model for all nodes.
    Examining the model itself takes time, and clients may be waiting after a leader's death."""
    if not (current.all_pipelines or current.spares) or current.basis is None:
        return None
    if current.options.variant(current.context) != options.variant(current.context):
        return None
    cost, other = current.basis.inputs.model, current.other_cost
    text, seeing = (other, cost) if other and cost.vision else (cost, other)
    return Examined(
        fingerprint=current.fingerprint,
        revision=current.revision,
        files_digest=current.files_digest,
        context=current.context,
        cost=text,
        with_vision=seeing,
        why_no_images="" if seeing else current.why_no_images,
        text_only=seeing is None and current.variant.vision,
        verdicts=current.verdicts,
    )


def _is_same(models: list[ModelPlan], others: tuple[ModelPlan, ...]) -> bool:
    """Compare plans, but ignore the wording of a model's failure."""

    def essence(model: ModelPlan) -> ModelPlan:
        reason = "" if model.state == "failed" else model.reason
        return msgspec.structs.replace(model, basis=None, reason=reason, resumes=False)

    return [essence(model) for model in models] == [essence(model) for model in others]


def _describe_chain(model: ModelPlan) -> str:
    return " | ".join(
        " -> ".join(
            f"{stage.holder} {layer_range(stage.start, stage.end)}" for stage in pipeline.stages
        )
        for pipeline in model.pipelines
    )
