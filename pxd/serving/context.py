"""Says how long a model's requests may be, and why not longer."""

import logging

import msgspec

from pxd.cluster.pipeline_status import Members, pipeline_status, stage_report
from pxd.cluster.plan_memory import planned_tokens
from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan
from pxd.control.allocated_context import context_limit
from pxd.engine.blocks import BLOCK_TOKENS
from pxd.planning.model import AGENT_CONTEXT
from pxd.serving.cluster import Cluster
from pxd.serving.context_price import could_hold
from pxd.views.shortage import in_gib

log = logging.getLogger("pxd.serving.context")


class ContextLimits(msgspec.Struct, frozen=True):
    """Max tokens of prompt and output together; both 0 while a model has no pipeline."""

    advertised: int
    """What a request can have, though it may have to wait for that."""
    available: int
    """What a ready pipeline holds from now on."""


def context_limits(model: ModelPlan, members: Members) -> ContextLimits:
    states = {line: pipeline_status(line, members) for line in model.all_pipelines}
    sizes = {
        line: _capacity(model, line, members) for line in states if not states[line].has_failed
    }
    present = [line for line in sizes if not states[line].lost] or [*sizes]
    staying = [line for line in present if line in model.pipelines] or present
    planned = max((sizes[line][1] for line in staying), default=0)
    if planned and not _clipped_nodes(model, members, planned):
        planned = max(planned, min(model.full_context, model.max_context))
    available = max((sizes[line][0] for line in sizes if states[line].ready), default=0)
    return ContextLimits(planned, available)


def _capacity(model: ModelPlan, pipeline: PipelinePlan, members: Members) -> tuple[int, int]:
    """How many tokens a pipeline holds at least from now on, and once it follows the plan."""
    now = then = model.max_context
    for stage, planned in planned_tokens(model, pipeline):
        member = members.get(stage.node)
        report = stage_report(member.record, pipeline.id, stage.device) if member else None
        held = report.capabilities.kv_tokens // BLOCK_TOKENS * BLOCK_TOKENS if report else 0
        follows = (
            held and report and (report.kv_bytes, report.context) == (stage.kv_bytes, stage.context)
        )
        then = min(then, held if follows else planned, stage.context or then)
        now = min(now, then, held or then)
    return now, then


def is_short(model: ModelPlan, context: int) -> bool:
    """Whether the machines make a context too short for coding agents."""
    return 0 < context < min(AGENT_CONTEXT, model.max_context)


def explain_context(model: ModelPlan, plan: Plan | None, members: Members, earlier: int = 0) -> str:
    """Sentences on why the context is not the model's own, and what to do; empty if it is.
    `earlier` is a context that the model has had."""
    tokens, own = context_limits(model, members).advertised, model.spec.context
    use = f"pxd set {model.name} --context"
    if not tokens or model.state == "stopped":
        return ""
    if tokens >= model.max_context:
        if model.variant.scaled_context:
            return f"Rope scaling extends the model's context of {own:,} tokens."
        if 0 < model.options.context < own:
            return f"`--context` limits the model's {own:,} tokens; `{use} auto` removes the limit."
        return ""
    was = f" ({earlier:,} earlier)" if earlier > tokens else ""
    agents = f" Coding agents need {AGENT_CONTEXT:,}." if is_short(model, tokens) else ""
    if clipped := _clipped_nodes(model, members, tokens):
        why = f"Too little memory is free on {clipped}, so the context is {tokens:,} tokens{was}."
        return f"{why}{agents} Close other programs there, or offer less with `--memory`."
    if any(tokens == context_limit(model, line) for line in model.pipelines):
        why = f"llama.cpp reserves RAM for all of its context, so the default is {tokens:,} tokens."
        return f"{why} `{use} N` allows up to {model.max_context:,}."
    if tokens >= AGENT_CONTEXT and not model.options.context:
        why = f"The context is {tokens:,} tokens{was}; more may cost speed or need more memory."
        return f"{why} `{use} N` asks for up to {model.max_context:,}."
    # A context within a quarter of what memory allows counts as limited by that.
    longer = min(model.max_context, tokens * 5 // 4)
    if not model.options.context and could_hold(model, plan, members, longer):
        why = f"More than {tokens:,} tokens of context may make it slower{was}."
        return f"{why}{agents} `{use} N` allows up to {model.max_context:,}."
    models = plan.models if plan else ()
    others = [m.name for m in models if m.name != model.name and m.pipelines and not m.on_demand]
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
    remedies = "Add a machine or unload another model" if others else "Add a machine"
    return (
        f"{has}; the model allows {model.max_context:,}.{agents} "
        f"{remedies}; `{use} N` says how much memory is missing.{vision}"
    )


def _clipped_nodes(model: ModelPlan, members: Members, tokens: int) -> str:
    """The nodes whose KV caches hold only `tokens`, though the plan gives them more."""
    names = {
        member.record.name
        for pipeline in model.pipelines
        for stage, planned in planned_tokens(model, pipeline)
        if model.basis is not None and (member := members.get(stage.node))
        if (report := stage_report(member.record, pipeline.id, stage.device))
        if report.capabilities.kv_tokens == tokens < planned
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
            if not any(
                pipeline_status(pipeline, members).is_loaded for pipeline in model.all_pipelines
            ):
                continue
            tokens = context_limits(model, members).advertised
            key = model.spec.fingerprint, model.options
            old_key, before = self._latest.get(model.name, (None, 0))
            self._latest[model.name] = key, tokens
            earlier = self.longest[model.name] if key == old_key else 0
            self.longest[model.name] = max(tokens, earlier)
            if tokens != before:
                level = logging.WARNING if is_short(model, tokens) else logging.INFO
                was = f", no longer {before}" if before else ""
                why = f". {explain_context(model, plan, members)}".removesuffix(". ")
                log.log(level, "%s has a context of %d tokens%s%s", model.name, tokens, was, why)
