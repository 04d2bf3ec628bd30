"""Loads a draft model for pipelines that start at this node, if requested and memory allows."""

import math
from collections.abc import Iterator

import msgspec
import trio

from pxd.cluster.model_choice import AUTO, OFF
from pxd.cluster.plan_memory import all_claims, stage_bytes, usable_bytes
from pxd.cluster.plans import DRAFT_PREFIX, ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.models.errors import ModelError
from pxd.planning.memory_split import PLAN_SETTINGS
from pxd.serving.cluster import Cluster
from pxd.serving.models.source import ModelSource
from pxd.serving.pipeline.stage_host import StageHost
from pxd.serving.plan.inputs import basis_of, inputs_of
from pxd.serving.readiness import readiness, stage_report

KV_TOKENS = 16384
"""How many tokens of all requests together a draft can hold. Longer ones have none."""
LARGEST = 0.25
"""`auto` takes no model that is larger than this part of the one that it guesses for."""
AGAIN_S = 30.0


class _Found(msgspec.Struct, frozen=True):
    """The draft found for a model, or `problem`, and for what. `again` is when to look again."""

    key: object
    draft: ModelPlan | None = None
    problem: str = ""
    again: float = math.inf


class DraftModelChooser:
    """Chooses the drafts, one for each model. Their stages run like all others of this node."""

    def __init__(self, cluster: Cluster, models: ModelSource, stages: StageHost) -> None:
        self._cluster = cluster
        self._models = models
        self._stages = stages
        self._found: dict[str, _Found] = {}
        stages.drafts = self.planned

    async def run(self) -> None:
        """Look for drafts at every change, until cancelled."""
        while True:
            event = self._cluster.changed.event
            before, plan = self._found, self._cluster.plan
            here = [model for model in (plan.models if plan else ()) if self._begins_here(model)]
            self._found = {model.name: await self._look(model) for model in here}
            if self._found != before:
                self._stages.reconcile_again()
            self._cluster.report_problem("draft", self._problems(plan) if plan else "")
            with trio.move_on_after(AGAIN_S):
                await event.wait()

    def _begins_here(self, model: ModelPlan) -> bool:
        return any(pipeline.head == self._cluster.me for pipeline in model.pipelines)

    async def _look(self, model: ModelPlan) -> _Found:
        wish = self._cluster.choice.draft_of(model.name)
        here = tuple(held.name for held in self._cluster.record.models)
        key = model.fingerprint, wish, here if wish == AUTO else ()
        before = self._found.get(model.name)
        if before and before.key == key and trio.current_time() < before.again:
            return before
        if wish == OFF:
            return _Found(key)
        try:
            if wish == AUTO:
                return _Found(key, await self._best(model, here))
            if not await self._models.shares_vocabulary(model.name, wish):
                raise ModelError(f"{wish} has another vocabulary")
            return _Found(key, await self._describe(wish))
        except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
            problem = f"there is no draft for {model.name}: {error}"
            return _Found(key, None, problem, trio.current_time() + AGAIN_S)

    def _problems(self, plan: Plan) -> str:
        """Why drafts that people want do not run."""
        placed = {pipeline.id for _, pipeline in self.planned(plan)}
        found = [found.problem for found in self._found.values()]
        for model, draft, line in self._wanted(plan):
            if DRAFT_PREFIX + line.id not in placed:
                found.append(f"there is no room here for {draft.name}, the draft of {model.name}")
                continue
            state = readiness(line, self._cluster.members, tested=False)
            own = stage_report(self._cluster.record, DRAFT_PREFIX + line.id)
            stuck = [model.name] if state.ready and not state.can_rollback else []
            stuck += [draft.name] if own and own.state == "ready" and not own.can_rollback else []
            found += [f"{name} cannot take guesses back, so a draft is no use" for name in stuck]
        return "; ".join(filter(None, found))

    def _wanted(self, plan: Plan) -> Iterator[tuple[ModelPlan, ModelPlan, PipelinePlan]]:
        """The models with pipelines that begin here, their drafts, and these pipelines."""
        for model in plan.models:
            draft = self._found[model.name].draft if model.name in self._found else None
            for line in model.pipelines:
                if draft is not None and line.head == self._cluster.me:
                    yield model, draft, line

    async def _best(self, model: ModelPlan, names: tuple[str, ...]) -> ModelPlan | None:
        """The largest model here with the same vocabulary that is small enough."""
        most = LARGEST * (await self._models.cost(model.name)).total_bytes
        fitting: list[tuple[int, str]] = []
        problem: ModelError | ExecutorError | None = None
        for name in names:
            try:
                if name != model.name and await self._models.shares_vocabulary(model.name, name):
                    size = (await self._models.cost(name)).total_bytes
                    fitting += [(size, name)] if size <= most else []
            except (ModelError, ExecutorError) as error:
                problem = error
        if problem is not None and not fitting:
            raise problem
        return await self._describe(max(fitting)[1]) if fitting else None

    async def _describe(self, name: str) -> ModelPlan:
        description, cost = await self._models.describe(name), await self._models.cost(name)
        own = {self._cluster.me: self._cluster.members[self._cluster.me]}
        return ModelPlan(
            name=name,
            fingerprint=description.fingerprint,
            layers=description.layers,
            context=description.context,
            basis=basis_of(inputs_of(name, cost, own), None, rebalance=False),
            resumes=True,
        )

    def planned(self, plan: Plan) -> Iterator[tuple[ModelPlan, PipelinePlan]]:
        """The drafts for which `plan` leaves memory on this node."""
        me, record = self._cluster.me, self._cluster.record
        left = usable_bytes(record.memory, PLAN_SETTINGS) - all_claims(plan.models)[me]
        for _, draft, line in self._wanted(plan):
            assert draft.basis is not None, "`_describe` gives it one"
            position = sum(draft.basis.inputs.model.kv_bytes_per_token)
            stage = StagePlan(me, 0, draft.layers, position * min(KV_TOKENS, draft.context))
            size = stage_bytes(draft, stage)
            fits = record.max_layers is None or draft.layers <= record.max_layers
            if fits and size <= left:
                left -= size
                yield draft, PipelinePlan(DRAFT_PREFIX + line.id, (stage,))
