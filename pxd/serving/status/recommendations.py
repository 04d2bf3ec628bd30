"""Recommends well-known models for the machines of the cluster, the best first."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from pxd.cluster.model_names import called, name_for
from pxd.cluster.pipeline_status import Members
from pxd.control.inputs import inputs_of, present_nodes
from pxd.models.catalogue import CatalogueEntry, catalogue
from pxd.models.file_choice import BEARABLE_SESSION_S, FileChoice, better_than, choose_files
from pxd.planning.capacity import StageSizes
from pxd.planning.forecast import forecast
from pxd.planning.model import AGENT_CONTEXT
from pxd.views.status_types import Recommendation, StoredModel


def recommend(members: Members) -> list[Recommendation]:
    """Chat models come first, then encoders. Leaves out the models that no node runs. Takes a
    moment: run it in a thread."""
    nodes = list(present_nodes(members))
    ranks = {}
    for place, entry in enumerate(catalogue()):
        choice = choose_files(entry, nodes)
        if not any(map(choice.repository.runs_on, nodes)):
            continue
        choice = _over_measured_links(choice, members)
        model = _recommendation(entry, choice, members)
        penalty = 0.0 if model.encoder else choice.penalty
        ranks[model] = model.encoder, model.missing, model.context < AGENT_CONTEXT, place + penalty
    return sorted(ranks, key=ranks.__getitem__)


def better_files(stored: Sequence[StoredModel], members: Members) -> Iterator[str]:
    """Offer the pulls of files that suit the machines better than those of a well-known model on
    disk. Takes a moment: run it in a thread."""
    nodes = list(present_nodes(members))
    sources = {each.name: each.source or each.name for each in stored}
    for entry in catalogue() if nodes else ():
        names = {each.id: called(each.id, sources) for each in (*entry.gguf, *entry.repositories)}
        for held in (each for each in (*entry.gguf, *entry.repositories) if names[each.id]):
            if (better := better_than(entry, held, nodes)) and not names[better.id]:
                yield (
                    f"{names[held.id]} is not the best format for these machines: `pxd pull "
                    f"{better.id}` downloads a better one, and `pxd rm {names[held.id]}` deletes "
                    "the old ones"
                )
                break


def _over_measured_links(choice: FileChoice, members: Members) -> FileChoice:
    links = inputs_of("", choice.inputs.model, members).links
    if not links or not any(len(pipeline.stages) > 1 for pipeline in choice.plan.pipelines):
        return choice
    return choice._replace(plan=forecast(replace(choice.inputs, links=links)).plan)


def _recommendation(entry: CatalogueEntry, choice: FileChoice, members: Members) -> Recommendation:
    repository, kv_bits, inputs, plan, _ = choice
    cost = inputs.model
    estimate = plan.fastest
    # Some executors dequantise weights when they load them.
    expansion = max((offer.expansion for offer in inputs.offers), default=1.0)
    kv = StageSizes(cost, min(AGENT_CONTEXT, cost.context)).min_kv(0, cost.layers)
    stages = [stage for pipeline in plan.pipelines for stage in pipeline.stages]
    cpus = {offer.id for offer in inputs.offers if offer.fallback}
    reports = (report for member in members.values() for report in member.record.stages)
    names = repository.id, name_for(repository.id), entry.name
    measured = [
        1 / report.token_s for report in reports if report.model in names and report.token_s
    ]
    return Recommendation(
        name=entry.name,
        repository=repository.id,
        good_at=entry.good_at,
        size=cost.total_bytes + (cost.vision.weight_bytes if cost.vision else 0),
        memory=int(cost.total_bytes * expansion) + kv + cost.vision_bytes,
        tokens_per_s=1 / estimate.token_s if estimate else 0.0,
        prompt_tokens_per_s=estimate.prompt_tokens / estimate.ttft_s if estimate else 0.0,
        session_s=estimate.session_s if estimate else 0.0,
        missing=max(1, plan.shortage.missing_bytes) if plan.shortage else 0,
        context=min(plan.context, cost.context),
        quantization=repository.label,
        kv_bits=kv_bits,
        needs_cpu=any(stage.host_layers or stage.node in cpus for stage in stages),
        slow=not cost.encoder and choice.session_s > BEARABLE_SESSION_S,
        measured_tokens_per_s=0.0 if cost.encoder else max(measured, default=0.0),
        is_dequantized=expansion > 1,
        encoder=cost.encoder,
        vision=cost.vision is not None,
    )
