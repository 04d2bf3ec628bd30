"""Chooses a draft model for pipelines that start at this node, if requested and memory allows."""

import math
from collections import Counter
from collections.abc import Iterator

import msgspec
import trio

from pxd.cluster.model_choice import AUTO, OFF
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.pipeline_status import head_report, pipeline_status
from pxd.cluster.plan_memory import all_reservations, reservations_of, sizes_of, usable_bytes
from pxd.cluster.plans import DRAFT_PREFIX, ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.control.inputs import inputs_of
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.models.errors import ModelError
from pxd.planning.context import for_tokens
from pxd.planning.result import Basis
from pxd.serving.cluster import Cluster
from pxd.serving.models.specs import ModelSpecs
from pxd.serving.pipeline.draft_runner import can_draft
from pxd.serving.pipeline.stage_host import StageHost
from pxd.wire import ModelVariant

KV_TOKENS = 16384
"""How many tokens of all requests together a draft model can hold. Longer ones do not use it."""
MAX_SIZE_RATIO = 0.25
"""`auto` takes no model that is larger than this fraction of the target model."""
RETRY_S = 30.0


class _Choice(msgspec.Struct, frozen=True):
    """The draft model found for `key`, or a `problem`. `retry_at` is when to try again."""

    key: object
    draft: ModelPlan | None = None
    problem: str = ""
    retry_at: float = math.inf


class DraftModelChooser:
    """Chooses a draft model for each target model. Their stages run like all others of this
    node."""

    def __init__(self, cluster: Cluster, models: ModelSpecs, stages: StageHost) -> None:
        self._cluster = cluster
        self._models = models
        self._stages = stages
        self._found: dict[str, _Choice] = {}
        stages.drafts = self.planned

    async def run(self) -> None:
        """Choose again at every change, until cancelled."""
        while True:
            event = self._cluster.changed.event
            before, plan = self._found, self._cluster.plan
            here = [model for model in (plan.models if plan else ()) if self._begins_here(model)]
            self._found = {model.name: await self._choose(model) for model in here}
            if self._found != before:
                self._stages.reconcile_again()
            wanted = Counter[int]()
            for _, pipeline, size in self._stages_wanted(plan) if plan else ():
                wanted[pipeline.stages[0].device] += size
            self._cluster.update(draft_bytes=tuple(sorted(wanted.items())))
            self._cluster.report_problem("draft", self._problems(plan) if plan else "")
            with trio.move_on_after(RETRY_S):
                await event.wait()

    def _begins_here(self, model: ModelPlan) -> bool:
        return any(pipeline.head == self._cluster.me for pipeline in model.pipelines)

    async def _choose(self, model: ModelPlan) -> _Choice:
        requested = self._cluster.choice.draft_of(model.name)
        here = tuple(held.name for held in self._cluster.record.models if held.whole)
        key = model.spec.fingerprint, requested, here if requested == AUTO else ()
        before = self._found.get(model.name)
        if before and before.key == key and trio.current_time() < before.retry_at:
            return before
        if requested == OFF:
            return _Choice(key)
        try:
            if requested == AUTO:
                return _Choice(key, await self._best(model, here))
            if not await self._models.shares_vocabulary(model.name, requested):
                raise ModelError(f"{requested} has another vocabulary")
            return _Choice(key, await self._describe(requested, model))
        except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
            problem = f"there is no draft model for {model.name}: {error}"
            return _Choice(key, None, problem, trio.current_time() + RETRY_S)

    def _problems(self, plan: Plan) -> str:
        """Why requested draft models do not run."""
        placed = {pipeline.id for _, pipeline in self.planned(plan)}
        found = [found.problem for found in self._found.values()]
        for model, draft, pipeline in self._wanted(plan):
            if DRAFT_PREFIX + pipeline.id not in placed:
                found.append(
                    f"no memory is left for {draft.name}, the draft model of {model.name}; a "
                    f"shorter context frees some: `pxd set {model.name} --context N`"
                )
                continue
            state = pipeline_status(pipeline, self._cluster.members, tested=False)
            own = head_report(pipeline, self._cluster.members, DRAFT_PREFIX)
            unable = [model.name] if state.ready and not state.capabilities.can_rollback else []
            unable += [draft.name] if own and own.state == "ready" and not can_draft(own) else []
            found += [
                f"{name} cannot roll back its KV cache, so a draft model is no use"
                for name in unable
            ]
        return "; ".join(filter(None, found))

    def _wanted(self, plan: Plan) -> Iterator[tuple[ModelPlan, ModelPlan, PipelinePlan]]:
        """The models with pipelines that begin here, their draft models, and these pipelines."""
        for model in plan.models:
            draft = self._found[model.name].draft if model.name in self._found else None
            for pipeline in model.pipelines:
                if draft is not None and pipeline.head == self._cluster.me:
                    yield model, draft, pipeline

    async def _best(self, model: ModelPlan, names: tuple[str, ...]) -> ModelPlan | None:
        """The largest model here with the same vocabulary that is small enough."""
        max_bytes = MAX_SIZE_RATIO * (await self._models.describe(model.name)).cost.total_bytes
        fitting: list[tuple[int, str]] = []
        problem: ModelError | ExecutorError | None = None
        for name in names:
            try:
                if name != model.name and await self._models.shares_vocabulary(model.name, name):
                    size = (await self._models.describe(name)).cost.total_bytes
                    fitting += [(size, name)] if size <= max_bytes else []
            except (ModelError, ExecutorError) as error:
                problem = error
        if problem is not None and not fitting:
            raise problem
        return await self._describe(max(fitting)[1], model) if fitting else None

    async def _describe(self, name: str, target: ModelPlan) -> ModelPlan:
        _, revision, description, cost, _ = await self._models.describe(name)
        devices = self._cluster.record.devices
        if any(each.runs(target.spec.cost.gguf) and not each.runs(cost.gguf) for each in devices):
            raise ModelError(f"a device here cannot run {name}; take one in the same format")
        own = {self._cluster.me: self._cluster.members[self._cluster.me]}
        inputs = for_tokens(inputs_of(name, cost, own), min(KV_TOKENS, description.context))
        return ModelPlan(
            name=name,
            spec=ModelSpec(revision=revision, context=description.context, cost=cost),
            variant=ModelVariant(vision=False),
            basis=Basis(inputs=inputs),
            resumes=True,
        )

    def planned(self, plan: Plan) -> Iterator[tuple[ModelPlan, PipelinePlan]]:
        """The draft models for which `plan` leaves memory on this node."""
        left = usable_bytes([self._cluster.record]) - all_reservations(
            plan.models, whole_cache=True
        )
        for draft, pipeline, size in self._stages_wanted(plan):
            if size <= left[offer := pipeline.stages[0].offer]:
                left[offer] -= size
                yield draft, pipeline

    def _stages_wanted(self, plan: Plan) -> Iterator[tuple[ModelPlan, PipelinePlan, int]]:
        """The draft models that may run here, each with its pipeline and its bytes."""
        for _, draft, target in self._wanted(plan):
            sizes = sizes_of(draft)
            if sizes is not None:
                offer = target.stages[0].offer
                stage = StagePlan.on(offer, 0, draft.layers, sizes.min_kv(0, draft.layers))
                pipeline = PipelinePlan(DRAFT_PREFIX + target.id, (stage,))
                yield draft, pipeline, reservations_of(draft, [pipeline])[offer]
