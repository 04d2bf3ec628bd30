"""Finds the model that a request means, among those that are loaded and those that are on disk."""

from pxd.cluster.demand import ModelUse
from pxd.models.catalogue import asked_for
from pxd.serving.cluster import Cluster
from pxd.serving.models.stored import rival_sources, stored_models
from pxd.serving.requests.find_model import not_served
from pxd.serving.requests.generation import UnknownModel
from pxd.settings import DEFAULT_MODEL
from pxd.views.status_types import StoredModel


def loadable_name(
    cluster: Cluster, asked: str | None, capability: str, *, may_load: bool
) -> str | None:
    """The full name of the model that a client calls `asked`, or of the default one with that
    `capability`, which may be empty. None if the cluster has yet to plan it, or has no default.
    Raises `UnknownModel`.
    """
    if cluster.plan is None:
        return None
    planned = {
        model.name: model.source or model.name
        for model in cluster.plan.models
        if model.state != "stopped" or model.on_demand
    }
    if asked in planned:
        return asked
    choice, records = cluster.choice, cluster.live_records()
    stored = {model.name: model for model in stored_models(records)}
    on_disk = {name: model.source or name for name, model in stored.items() if model.complete}
    is_coming = any(record.replaces_demo for record in records)
    if not choice.by and not is_coming:
        # It has made room for real models, but nobody has stopped it.
        on_disk.setdefault(DEFAULT_MODEL, DEFAULT_MODEL)
    if asked is None:
        is_coming |= not planned.keys() >= {*choice.names}
        others = [] if is_coming or not may_load else [*on_disk]
        others = [name for name in others if not rival_sources(name, records)]
        return _default(cluster, [*planned], others, stored, capability or "completion")
    partly = {name: model.source or name for name, model in stored.items()}
    found = asked_for(asked, dict(choice.sources) | partly | on_disk | planned)
    if found in planned:
        return found
    if found in choice.names or (not planned and (is_coming or not on_disk)):
        return None
    if found in on_disk:
        if sources := rival_sources(found, records):
            raise UnknownModel(
                f"{found} means different models on different machines: {' and '.join(sources)}. "
                f"`pxd rm {found}` frees the name; then pull those that you want"
            )
        return found
    if found in stored:
        raise UnknownModel(
            f"the machines that are online have only a part of {found}, and a request downloads "
            f"nothing; `pxd models add {partly[found]}` fetches the rest"
        )
    raise not_served(asked, [*(planned | on_disk)])


def _default(
    cluster: Cluster,
    planned: list[str],
    on_disk: list[str],
    stored: dict[str, StoredModel],
    capability: str,
) -> str | None:
    """The pinned model that has been served longest, or else the one that was used last."""
    uses = cluster.model_uses()

    def rank(name: str) -> tuple[bool, bool, float]:
        model, use = cluster.planned(name), uses.get(name, ModelUse())
        if name in planned and model and not model.on_demand:
            return False, not model.all_pipelines, 0.0
        return True, name == DEFAULT_MODEL, -use.used_at

    def able(needed: str) -> list[str]:
        known = {name: model.capabilities for name, model in stored.items()}
        models = filter(None, map(cluster.planned, planned))
        known |= {model.name: [model.encoder] for model in models if model.encoder}
        return [
            each for each in (*planned, *on_disk) if needed in (known.get(each) or ["completion"])
        ]

    # Chat models give embeddings, too.
    others = able("completion") if capability == "embedding" else []
    return min(able(capability) or others, key=rank, default=None)
