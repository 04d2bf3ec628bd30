"""Says how long a model's requests may be, and why not longer."""

import logging
from collections.abc import Iterator

import msgspec

from pxd.cluster.pipeline_status import Members, is_loaded, readiness, stage_report
from pxd.cluster.plan_memory import rank_sizes, sizes_of
from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.cache_sizes import CacheSizes
from pxd.planning.context import AGENT_CONTEXT
from pxd.planning.model import ModelCost
from pxd.planning.shortage import in_gib
from pxd.serving.cluster import Cluster
from pxd.wire import MAX_CONTEXT

log = logging.getLogger("pxd.serving.context")


class ContextLimits(msgspec.Struct, frozen=True):
    """Max tokens of prompt and output together; all 0 while a model has no pipeline."""

    advertised: int
    """For new requests. Some pipeline holds that many now, and after the rollout, too."""
    planned: int
    """What will be advertised once the plan is carried out."""
    resumable: int
    """For running requests, which wait for a pipeline or end on a retiring one."""


def context_limits(model: ModelPlan, members: Members) -> ContextLimits:
    states = {pipeline: readiness(pipeline, members) for pipeline in model.all_pipelines}
    usable = [line for line, state in states.items() if "failed" not in state.states]
    sizes = {line: _capacity(model, line, members) for line in usable}
    resumable = max((then for _, then in sizes.values()), default=0)
    present = [line for line in usable if not states[line].lost] or usable
    staying = [line for line in present if line in model.pipelines] or present
    planned = max((sizes[line][1] for line in staying), default=0)
    now = max((sizes[line][0] for line in present if is_loaded(line, members)), default=planned)
    return ContextLimits(min(now, planned), planned, resumable)


def _capacity(model: ModelPlan, pipeline: PipelinePlan, members: Members) -> tuple[int, int]:
    """How many tokens a pipeline holds at least from now on, and once it follows the plan."""
    now = then = model.max_context
    for stage, cost in _ranks(model, pipeline):
        member = members.get(stage.node)
        report = stage_report(member.record, pipeline.id, stage.device) if member else None
        held = report.kv_tokens // BLOCK_TOKENS * BLOCK_TOKENS if report else 0
        follows = held and report and report.kv_bytes == stage.kv_bytes
        then = min(then, held if follows else _planned_tokens(cost, stage))
        now = min(now, then, held or then)
    return now, then


def _ranks(
    model: ModelPlan, pipeline: PipelinePlan
) -> Iterator[tuple[StagePlan, ModelCost | None]]:
    """Each stage or rank, with the sizes of what it holds."""
    for stage in pipeline.stages:
        whole = sizes_of(model) if stage.other_ranks else None
        for rank, sizes in rank_sizes(model, whole, stage):
            yield rank, sizes.model if sizes else model.cost


def _planned_tokens(cost: ModelCost | None, stage: StagePlan) -> int:
    if cost is None or not stage.kv_bytes or cost.encoder:
        return MAX_CONTEXT
    own = slice(stage.start, stage.end)
    sizes = CacheSizes(
        sum(cost.kv_bytes_per_token[own]), sum(cost.state_bytes[own]), cost.hidden_size
    )
    return sizes.num_blocks(stage.kv_bytes) * BLOCK_TOKENS if sizes.block_bytes else MAX_CONTEXT


def is_short(model: ModelPlan, context: int) -> bool:
    """Whether memory makes a context too short for coding agents."""
    return 0 < context < min(AGENT_CONTEXT, model.max_context)


def explain_context(model: ModelPlan, plan: Plan | None, members: Members, earlier: int = 0) -> str:
    """Sentences on why the context is not the model's own, and what to do; empty if it is.
    `earlier` is a context that the model has had."""
    limits, use = context_limits(model, members), f"pxd models use {model.name} --context"
    tokens, own = limits.advertised, model.context
    if not tokens or model.state == "stopped":
        return ""
    if tokens < limits.planned:
        return f"The context grows to {limits.planned:,} tokens once the new plan is loaded."
    if tokens >= model.max_context:
        if model.variant.scaled_context:
            return f"Rope scaling extends the model's context of {own:,} tokens."
        if 0 < model.options.context < own:
            return f"`--context` limits the model's {own:,} tokens; `{use} auto` lifts that."
        return ""
    was = f" ({earlier:,} earlier)" if earlier > tokens else ""
    agents = f" Coding agents need {AGENT_CONTEXT:,}." if is_short(model, tokens) else ""
    if clipped := _clipped_nodes(model, members, tokens):
        why = f"Too little memory is free on {clipped}, so the context is {tokens:,} tokens{was}."
        return f"{why}{agents} End other programs there, or offer less with `--memory`."
    models = plan.models if plan else ()
    others = [other.name for other in models if other.name != model.name and other.all_pipelines]
    away = [
        member.record.name
        for member in members.values()
        if not member.live or member.record.drained or member.record.leaving
        # With only retiring pipelines, the context is that of those, whoever is about to go.
        if model.pipelines
    ]
    causes = "".join(
        f", {word} {', '.join(sorted(names))}"
        for word, names in (("beside", others), ("without", away))
        if names
    )
    has = f"The plan has memory for {tokens:,} tokens of context{was}{causes}"
    vision = ""
    if model.cost and (saved := model.cost.vision_bytes):
        vision = f" `--no-vision` frees {in_gib(saved)[0]} on the first stage."
    if model.options.context:
        return f"{has}, not for the {model.options.context:,} of `--context`.{agents}{vision}"
    remedies = "Add a machine or stop another model" if others else "Add a machine"
    return (
        f"{has}; the model allows {model.max_context:,}.{agents} "
        f"{remedies}; `{use} N` says how much memory is missing.{vision}"
    )


def _clipped_nodes(model: ModelPlan, members: Members, tokens: int) -> str:
    """The nodes whose KV caches hold only `tokens`, though the plan gives them more."""
    names = {
        member.record.name
        for pipeline in model.pipelines
        for stage, cost in _ranks(model, pipeline)
        if model.basis is not None and (member := members.get(stage.node))
        if (report := stage_report(member.record, pipeline.id, stage.device))
        if report.kv_tokens == tokens < _planned_tokens(cost, stage)
    }
    return ", ".join(sorted(names))


class ContextWatcher:
    """Logs each change of a served model's context."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._latest: dict[str, tuple[object, int]] = {}
        self.longest: dict[str, int] = {}
        """The longest context that each model has had with its present files and options."""

    async def run(self) -> None:
        while True:
            changed = self._cluster.changed.event
            self._check()
            await changed.wait()

    def _check(self) -> None:
        plan, members = self._cluster.plan, self._cluster.members
        models = plan.models if plan else ()
        for name in self._latest.keys() - {model.name for model in models}:
            del self._latest[name], self.longest[name]
        for model in models:
            if not any(is_loaded(pipeline, members) for pipeline in model.all_pipelines):
                continue
            tokens = context_limits(model, members).advertised
            key = model.fingerprint, model.options
            old_key, before = self._latest.get(model.name, (None, 0))
            self._latest[model.name] = key, tokens
            earlier = self.longest[model.name] if key == old_key else 0
            self.longest[model.name] = max(tokens, earlier)
            if tokens != before:
                level = logging.WARNING if is_short(model, tokens) else logging.INFO
                was = f", no longer {before}" if before else ""
                why = f". {explain_context(model, plan, members)}".removesuffix(". ")
                log.log(level, "%s has a context of %d tokens%s%s", model.name, tokens, was, why)
