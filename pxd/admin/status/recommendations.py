"""Recommends well-known models for the machines of the cluster, the best first.

The catalog lists models, the best first. Each has several *repositories*: the same model in
different formats and quantizations. `choose_files` picks the one that suits the machines, and
forecasts a plan for it.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from pxd.api_types.search import TOY, Recommendation
from pxd.cluster.model_names import shortest_unique_name
from pxd.cluster.pipeline_status import Members
from pxd.cluster.records import FormerMember, NodeRecord
from pxd.control.inputs import inputs_from_members
from pxd.control.usual_cluster import UsualCluster, find_usual_cluster
from pxd.models.catalog import CatalogEntry, catalog
from pxd.models.file_choice import ACCEPTABLE_WORKLOAD_S, FileChoice, choose_files
from pxd.planning.capacity import StageSizes
from pxd.planning.forecast import forecast
from pxd.planning.model import AGENT_CONTEXT


def recommend(members: Members, absent: Sequence[FormerMember] = ()) -> list[Recommendation]:
    """Return the catalog's models that some node runs, the best first and encoders last.

    This runs the planner, so call it in a thread.
    """
    usual = find_usual_cluster(members, absent)
    chat_nodes = [node for node in map(_without_mlx_on_linux, usual.nodes) if node.devices]
    sort_keys = {}
    for index, entry in enumerate(catalog()):
        is_encoder = entry.parameters > 0
        nodes = chat_nodes if chat_nodes and not is_encoder else usual.nodes
        choice = choose_files(entry, nodes)
        if not any(map(choice.repository.runs_on, nodes)):
            continue
        choice = _replan_with_measured_links(choice, members)
        model = _build_recommendation(entry, choice, usual)
        model = replace(model, needs_faster_engine=not (is_encoder or chat_nodes))
        penalty = 0.0 if model.encoder else choice.penalty
        # Text models first; then by the bytes of memory missing; toys last; then those with the
        # context and the tools for an agent; then by position in the catalog, plus the penalty.
        sort_keys[model] = (
            model.encoder,
            model.missing,
            entry.good_at == TOY,
            model.context < AGENT_CONTEXT or "tools" not in entry.good_at,
            index + penalty,
        )
    return sorted(sort_keys, key=sort_keys.__getitem__)


def has_engine_for_chat(node: NodeRecord) -> bool:
    """Return whether a node has an engine that is fast enough to suggest a model unasked."""
    return bool(_without_mlx_on_linux(node).devices)


def _without_mlx_on_linux(node: NodeRecord) -> NodeRecord:
    """Leave MLX only to Macs. Elsewhere it takes seconds for each token of a chat model, so it
    counts only in a cluster without another engine."""
    devices = []
    for device in node.devices:
        kinds = tuple(kind for kind in device.executors if kind != "mlx" or device.kind == "metal")
        if kinds:
            devices.append(replace(device, executors=kinds))
    return replace(node, devices=tuple(devices))


def _replan_with_measured_links(choice: FileChoice, members: Members) -> FileChoice:
    """Plan again with the measured links, if the choice has a pipeline of several stages."""
    links = inputs_from_members("", choice.inputs.model, members).links
    if not links or not any(len(pipeline.stages) > 1 for pipeline in choice.plan.pipelines):
        return choice
    return choice._replace(plan=forecast(replace(choice.inputs, links=links)))


def _build_recommendation(
    entry: CatalogEntry, choice: FileChoice, usual: UsualCluster
) -> Recommendation:
    repository = choice.repository
    inputs = choice.inputs
    plan = choice.plan
    cost = inputs.model
    estimate = plan.fastest
    # Some executors dequantize weights when they load them.
    expansion = max((offer.expansion for offer in inputs.offers), default=1.0)
    kv_bytes = StageSizes(cost, min(AGENT_CONTEXT, cost.context)).min_kv_bytes(0, cost.layers)
    stages = [stage for pipeline in plan.pipelines for stage in pipeline.stages]
    cpu_offer_ids = {offer.id for offer in inputs.offers if offer.fallback}
    heads = (head for node in usual.nodes for head in node.heads)
    names = repository.id, shortest_unique_name(repository.id), entry.name
    measured_tokens_per_s = [
        1 / head.speeds.token_s for head in heads if head.model in names and head.speeds.token_s
    ]
    return Recommendation(
        name=entry.name,
        repository=repository.id,
        good_at=entry.good_at,
        size=cost.file_bytes
        + cost.draft_file_bytes
        + (cost.vision.weight_bytes if cost.vision else 0),
        memory=int(cost.total_bytes * expansion) + kv_bytes + cost.vision_bytes,
        tokens_per_s=1 / estimate.token_s if estimate else 0.0,
        prompt_tokens_per_s=estimate.prompt_tokens / estimate.ttft_s if estimate else 0.0,
        workload_s=estimate.workload_s if estimate else 0.0,
        # At least 1 byte, since 0 means that the model fits.
        missing=max(1, plan.shortage.missing_bytes) if plan.shortage else 0,
        context=min(plan.context, cost.context),
        quantization=repository.label,
        kv_bits=choice.kv_bits,
        needs_cpu=any(stage.host_layers or stage.node in cpu_offer_ids for stage in stages),
        slow=not cost.encoder and choice.workload_s > ACCEPTABLE_WORKLOAD_S,
        measured_tokens_per_s=0.0 if cost.encoder else max(measured_tokens_per_s, default=0.0),
        is_dequantized=expansion > 1,
        encoder=cost.encoder,
        vision=cost.vision is not None,
        counts_on=usual.describe_awaited(inputs, plan),
    )
