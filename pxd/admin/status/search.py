"""Finds models by words, on the hub and in the catalog, and tells whether they fit.

The hub is Hugging Face, and the catalog is pxd's own list of well-known models. In a result,
`missing` is the bytes of memory that the cluster lacks: 0 if the model fits, and None if unknown. A
hub model's `refusal` says why pxd cannot run it.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

from pxd.admin.status.recommendations import recommend
from pxd.api_types.search import FoundModel, Recommendation, SearchResult
from pxd.cluster.model_names import find_similar_names
from pxd.cluster.partial_copies import disk_budget
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plan_memory import usable_bytes
from pxd.cluster.records import FormerMember, NodeRecord
from pxd.control.inputs import inputs_from_records
from pxd.control.usual_cluster import UsualCluster, find_usual_cluster
from pxd.models.errors import ModelError
from pxd.models.read_cost import scale_cost
from pxd.planning.cost.config import cost_from_config, with_windows_as_state
from pxd.planning.cost.encoders import encoder_task
from pxd.planning.forecast import forecast
from pxd.store.importers.hub_search import HubModel, search_hub
from pxd.views.formats import format_size
from pxd.views.messages import first_line
from pxd.views.shortage import explain_shortage


class _Fit(NamedTuple):
    """The fields of a `FoundModel` that say whether it fits."""

    missing: int | None = None
    context: int = 0
    counts_on: str = ""
    obstacle: str = ""


def search_models(
    words: str, limit: int, members: Members, absent: Sequence[FormerMember] = ()
) -> SearchResult:
    """Return the catalog's matches, then up to `limit` models of the hub. Run it in a thread."""
    catalog_models = _filter_catalog(words, recommend(members, absent))
    usual = find_usual_cluster(members, absent)
    from_catalog = [
        FoundModel(
            name=model.name,
            size=model.size,
            runs="yes",
            missing=model.missing,
            context=model.context,
            vision=model.vision,
            counts_on=model.counts_on,
        )
        for model in catalog_models
    ]
    try:
        return SearchResult(
            from_catalog + [_describe_hub_model(model, usual) for model in search_hub(words, limit)]
        )
    except ModelError as error:
        return SearchResult(from_catalog, f"cannot search Hugging Face: {error}")


def _filter_catalog(words: str, catalog_models: list[Recommendation]) -> list[Recommendation]:
    """Return the models that match all `words`, or else those with the most similar names."""
    texts = {}
    for model in catalog_models:
        tags = " vision images" if model.vision else ""
        texts[model.name] = f"{model.name} {model.repository} {model.good_at}{tags}".lower()
    search_terms = words.lower().split()
    names = [
        name
        for name, text in texts.items()
        if all(_matches_word_start(w, text) for w in search_terms)
    ]
    if not names:
        names = list(find_similar_names(words, texts))
    return [model for model in catalog_models if model.name in names]


def _matches_word_start(word: str, text: str) -> bool:
    """Match at the start of a word, ignoring punctuation: "coder" is not in "cross-encoder"."""
    # Allow punctuation between any two characters, so that "qwen25" finds "qwen2.5".
    letters = r"[\W_]*".join(re.findall(r"[^\W_]", word))
    # A number may follow a letter but not a digit: "3" finds "qwen3", and "7b" does not find "27b".
    word_start = r"(?<!\d)" if word[0].isdigit() else "(?<![a-z])"
    return bool(re.search(word_start + letters, text))


def _describe_hub_model(model: HubModel, usual: UsualCluster) -> FoundModel:
    fit = _estimate_fit(model, usual) if model.size and not model.refusal else _Fit()
    return FoundModel(
        name=model.name,
        size=model.size,
        runs=_support_level(model),
        reason=model.refusal,
        missing=fit.missing,
        obstacle=fit.obstacle,
        context=fit.context,
        downloads=model.downloads,
        gated=model.gated,
        vision=model.vision and not model.refusal,
        counts_on=fit.counts_on,
    )


def _support_level(model: HubModel) -> Literal["yes", "no", "untested"]:
    if model.refusal:
        return "no"
    return "yes" if model.tested else "untested"


def _estimate_fit(model: HubModel, usual: UsualCluster) -> _Fit:
    """Without a usable configuration, only the weights count and the context is 0."""
    if lacking := _count_lacking_disk(model, usual.nodes):
        return _Fit(obstacle=f"it needs {format_size(lacking)} more free disk space")
    config = {} if encoder_task(model.config) else model.config  # The formula is for decoders.
    # An empty or unknown configuration raises, which leads to the rough estimate below.
    with suppress(ValueError):
        cost = scale_cost(with_windows_as_state(cost_from_config(config)), model.size)
        inputs = inputs_from_records(model.name, cost, usual.nodes)
        plan = forecast(inputs)
        if plan.shortage and plan.shortage.code == "max-layers":
            names = {node.id: node.name for node in usual.nodes}
            limit = "`--max-layers` or disk space"
            return _Fit(obstacle=first_line(explain_shortage(plan.shortage, names, limit)))
        missing = max(1, plan.shortage.missing_bytes) if plan.shortage else 0
        return _Fit(missing, min(plan.context, cost.context), usual.describe_awaited(inputs, plan))
    missing = _count_lacking_memory(model, usual.nodes)
    # Its number of layers is unknown, so nobody can tell what a machine with a limit takes.
    unlimited = [node for node in usual.nodes if node.max_layers is None]
    return _Fit() if not missing and _count_lacking_memory(model, unlimited) else _Fit(missing)


def _count_lacking_memory(model: HubModel, nodes: Sequence[NodeRecord]) -> int:
    overhead = sum(device.overhead for node in nodes for device in node.devices)
    return max(0, model.size + overhead - usable_bytes(nodes).total())


def _count_lacking_disk(model: HubModel, nodes: Sequence[NodeRecord]) -> int:
    """Return the bytes that the disks lack together; 0 if that is not known."""
    is_stored = any(copy.name == model.name for node in nodes for copy in node.models)
    if is_stored or not nodes or any(node.free_disk_bytes is None for node in nodes):
        return 0
    return max(0, model.size - sum(disk_budget(node, "") for node in nodes))
