"""Recommends well-known models for the machines of the cluster, the best first."""

import math
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from pxd.cluster.model_names import called, name_for
from pxd.cluster.pipeline_status import Members
from pxd.control.inputs import inputs_of, present_nodes
from pxd.models.catalogue import CatalogueEntry, Repository, catalogue
from pxd.planning.capacity import StageSizes
from pxd.planning.fallbacks import holds_model, with_fallbacks
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.planner import plan_cluster
from pxd.views.status_types import Recommendation, StoredModel

READABLE = 8.0
"""Tokens per second. Models slower than reading speed come last, ordered by speed."""


def recommend(members: Members) -> list[Recommendation]:
    """Chat models come first, then encoders. Leaves out the models that no node runs. Takes a
    moment: run it in a thread."""
    nodes = list(present_nodes(members))
    found = []
    for known in catalogue():
        repository = known.repository_for(nodes)
        if able := {node.id: members[node.id] for node in nodes if repository.runs_on(node)}:
            found.append(_recommendation(known, repository, able))
    return sorted(found, key=_order)


def better_files(stored: Sequence[StoredModel], members: Members) -> Iterator[str]:
    """Offer the pulls of files that suit the machines better than those of a well-known model on
    disk. Takes a moment: run it in a thread."""
    nodes = list(present_nodes(members))
    sources = {each.name: each.source or each.name for each in stored}
    for entry in catalogue() if nodes else ():
        names = {each.id: called(each.id, sources) for each in (*entry.gguf, *entry.repositories)}
        for held in (each for each in (*entry.gguf, *entry.repositories) if names[each.id]):
            if (better := entry.better_than(held, nodes)) and not names[better.id]:
                yield (
                    f"{names[held.id]} is not the best format for these machines: `pxd pull "
                    f"{better.id}` downloads a better one, and `pxd rm {names[held.id]}` deletes "
                    "the old ones"
                )
                break


def _order(recommendation: Recommendation) -> tuple[str, int, float, bool, bool]:
    # The sort is stable, and the catalogue has the most capable models first.
    speed = -recommendation.tokens_per_s if recommendation.slow else -math.inf
    short = recommendation.context < AGENT_CONTEXT
    return recommendation.encoder, recommendation.missing, speed, recommendation.needs_cpu, short


def _recommendation(
    known: CatalogueEntry, repository: Repository, members: Members
) -> Recommendation:
    cost = known.cost(repository)
    inputs = inputs_of(repository.id, cost, members)
    with_vision = known.cost_with_vision(repository)
    if with_vision:
        with_it = replace(inputs, model=with_vision)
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
    names = repository.id, name_for(repository.id), known.name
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
        is_dequantized=expansion > 1,
        encoder=cost.encoder,
        vision=with_vision is not None,
    )
