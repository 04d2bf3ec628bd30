"""Recommends well-known models for the machines of the cluster, the best first."""

import math

from msgspec.structs import replace

from pxd.cluster.executor_kinds import KINDS
from pxd.cluster.pipeline_status import Members
from pxd.control.inputs import inputs_of, nodes_by_software
from pxd.models.catalogue import CatalogueEntry, Repository, catalogue
from pxd.planning.capacity import StageSizes
from pxd.planning.fallbacks import holds_model, with_fallbacks
from pxd.planning.model import AGENT_CONTEXT, ExecutorRefusal
from pxd.planning.planner import plan_cluster
from pxd.views.status_types import Recommendation

READABLE = 8.0
"""Tokens per second. Models slower than reading speed come last, ordered by speed."""


def recommend(members: Members) -> list[Recommendation]:
    """Chat models come first, then encoders. Leaves out the models that no node runs. Takes a
    moment: run it in a thread."""
    nodes = [record for alike in nodes_by_software(members).values() for record in alike]
    found = []
    for known in catalogue():
        repository = known.repository_for(nodes)
        if able := {node.id: members[node.id] for node in nodes if repository.runs_on(node)}:
            found.append(_recommendation(known, repository, able))
    return sorted(found, key=_order)


def _order(recommendation: Recommendation) -> tuple[str, int, float, bool, bool]:
    # The sort is stable, and the catalogue has the most capable models first.
    speed = -recommendation.tokens_per_s if recommendation.slow else -math.inf
    short = recommendation.context < AGENT_CONTEXT
    return recommendation.encoder, recommendation.missing, speed, recommendation.needs_cpu, short


def _recommendation(
    known: CatalogueEntry, repository: Repository, members: Members
) -> Recommendation:
    refusals = tuple(ExecutorRefusal(kind) for kind in KINDS if kind not in repository.executors)
    cost = replace(known.cost(repository), refusals=refusals)
    inputs = inputs_of(repository.id, cost, members)
    with_vision = known.cost_with_vision(repository)
    if with_vision:
        with_it = replace(inputs, model=replace(with_vision, refusals=refusals))
        if holds_model(with_fallbacks(with_it)):
            inputs = with_it
        elif holds_model(with_fallbacks(inputs)):
            with_vision = None
    plan = plan_cluster(inputs)
    # Some executors dequantise weights when they load them.
    expansion = max((offer.expansion for offer in inputs.offers), default=1.0)
    fastest = min((estimate.token_s for estimate in plan.estimates), default=0.0)
    kv = StageSizes(cost, min(AGENT_CONTEXT, cost.context)).min_kv(0, cost.layers)
    stages = [stage for pipeline in plan.pipelines for stage in pipeline.stages]
    cpus = {offer.id for offer in inputs.offers if offer.fallback}
    reports = (report for member in members.values() for report in member.record.stages)
    names = repository.id, known.name
    measured = [1 / each.token_s for each in reports if each.model in names and each.token_s]
    return Recommendation(
        name=known.name,
        repository=repository.id,
        good_at=known.good_at,
        size=cost.total_bytes
        + (with_vision.vision.weight_bytes if with_vision and with_vision.vision else 0),
        memory=int(cost.total_bytes * expansion)
        + kv
        + (with_vision.vision_bytes if with_vision else 0),
        tokens_per_s=1 / fastest if fastest else 0.0,
        missing=max(1, plan.shortage.missing_bytes) if plan.shortage else 0,
        context=min(plan.context, cost.context),
        needs_cpu=any(stage.host_layers or stage.node in cpus for stage in stages),
        slow=not cost.encoder and (not fastest or 1 / fastest < READABLE),
        measured_tokens_per_s=0.0 if cost.encoder else max(measured, default=0.0),
        encoder=cost.encoder,
        vision=with_vision is not None,
    )
