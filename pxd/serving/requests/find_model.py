"""Resolves a request's model name, among the loaded models and those on disk.

A client may use a model's full name, a short form, or its *source*, such as a Hugging Face id.
`match_model_name` matches these. A request may cause a model on disk to be loaded, but never a
download. A *capability* is a kind of request, such as "completion" or "embedding".

A model can be known in several ways at once:
- *pinned*: chosen with `pxd pin`. `cluster.choice` lists these, even before the plan has them.
- *planned*: in the leader's current plan, whether pinned or loaded on demand.
- *stored*: on the disks of online machines. It is *complete* if together they have all of it.
- *offline*: not complete, but a machine that is away has files of it.
"""

import shlex
from collections.abc import Collection, Mapping, Sequence

import trio

from pxd.api_types.inference import ErrorCause
from pxd.cluster.demand import ModelUse
from pxd.cluster.plans import ModelPlan, Plan
from pxd.cluster.records import NodeRecord
from pxd.models.catalog import match_model_name
from pxd.models.name_advice import unknown_model_advice
from pxd.planning.model import EncoderTask, encoder_task_from_capabilities
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.offline import list_former_models, offline_models
from pxd.serving.requests.generation import CannotLoad, NotReady, UnknownModel
from pxd.settings import DEFAULT_ALIAS, DEMO_MODEL
from pxd.store.core.names import find_exact, follow_alias
from pxd.store.stored import stored_models
from pxd.views.messages import with_lines
from pxd.views.stored import explain_lost_copy, explain_missing_disks, explain_no_files

SETTLE_S = 60.0
"""For this long after a machine has come or gone, a node may not know who has a model's files."""


def find_model(
    cluster: Cluster,
    requested_name: str | None,
    capability: str = "completion",
    *,
    may_load: bool = True,
    permitted: Sequence[str] = (),
) -> str:
    """Return the full name of the model that a client calls `requested_name`.

    None asks for the default model with `capability`. `may_load` and `permitted` are as in
    `default_name`. They only affect that default: a named model is not checked against them.

    Raises:
        UnknownModel: No complete model has that name, or the name is ambiguous.
        CannotLoad: The online machines have only an outdated version, or a disk is missing.
        NotReady: The cluster does not know its models yet.
    """
    if cluster.plan is None:
        raise NotReady("the cluster has no plan yet; it is still forming")
    if requested_name is None:
        default = default_name(cluster, capability, may_load=may_load, permitted=permitted)
        requested_name = cluster.model_settings.model_of(default)
        if not requested_name:
            is_preparing = is_preparing_model(cluster)
            raise _preparing_error() if is_preparing else _no_default_error(capability)
    return _resolve_name(cluster, cluster.plan, requested_name, capability)


def _resolve_name(cluster: Cluster, plan: Plan, requested_name: str, capability: str) -> str:
    """Match a name against the known models. Return it if the model is usable or only offline."""
    # Each dict below maps model names to their sources.
    choice = cluster.choice
    records = cluster.live_records()
    pinned_or_planned = cluster.model_settings.sources_of(choice.names)
    pinned_or_planned |= {model.name: model.source or model.name for model in plan.models}
    if requested_name in pinned_or_planned:
        return requested_name
    stored = stored_models(records, cluster.model_settings)
    at_least_partial = {model.name: model.source or model.name for model in stored}
    fully_stored = {model.name: at_least_partial[model.name] for model in stored if model.complete}
    fully_stored.setdefault(DEMO_MODEL, DEMO_MODEL)  # It is built in.
    # Match unusable models too, so that the errors below can say what they lack.
    name = match_model_name(
        requested_name,
        cluster.model_settings.sources | at_least_partial | fully_stored | pinned_or_planned,
    )
    if name is not None and (name in pinned_or_planned or name in fully_stored):
        return name

    # The model cannot be used now. Find out why.
    if not pinned_or_planned and is_preparing_model(cluster):
        raise _preparing_error()
    if name is not None and any(model.name == name and model.is_outdated for model in stored):
        raise CannotLoad(
            with_lines(
                f"no online machine has the version of {name} that was last pulled or pinned",
                "Start the machine that has that version",
                f"Or download the model again: `pxd pull {shlex.quote(at_least_partial[name])}`",
            )
        )
    if offline := match_model_name(requested_name, offline_models(cluster)):
        return offline  # `obstacles.py` decides whether the request waits for its machine.
    if name is not None and (disks := explain_missing_disks(records)):
        raise CannotLoad(f"{name} cannot be loaded: {with_lines(*disks)}").caused_by("permanent")
    if name and (entry := cluster.model_settings.entry_of(name)) and not entry.source:
        raise UnknownModel(explain_lost_copy(name)).caused_by(_find_cause_of_missing_files(cluster))
    if name is not None and name in at_least_partial:
        raise UnknownModel(
            with_lines(
                f"the online machines have only part of {name}",
                f"Download the rest: `pxd pull {shlex.quote(at_least_partial[name])}`",
            )
        ).caused_by(_find_cause_of_missing_files(cluster))
    if name is not None:
        raise UnknownModel(explain_no_files(name)).caused_by(_find_cause_of_missing_files(cluster))
    table = cluster.model_settings
    if any(alias.model == requested_name for alias in table.aliases):
        raise UnknownModel(explain_no_files(requested_name))
    task = encoder_task_from_capabilities([capability]) if capability else None
    tasks = _find_tasks(cluster)
    models = [
        name for name in pinned_or_planned | fully_stored if task in (None, tasks.get(name, ""))
    ]
    variants = [variant.name for variant in table.variants.values() if variant.model in models]
    usable = [name for name in (*models, *variants) if name not in table.private_names]
    raise make_unknown_model_error(requested_name, usable, cluster.usual().nodes, task)


def _find_cause_of_missing_files(cluster: Cluster) -> ErrorCause:
    changed_at = max(member.since for member in cluster.members.values())
    return "temporary" if trio.current_time() < changed_at + SETTLE_S else "permanent"


def default_model(
    cluster: Cluster, capability: str = "completion", *, may_load: bool = True
) -> str:
    """Return the model of `default_name`."""
    return cluster.model_settings.model_of(default_name(cluster, capability, may_load=may_load))


def default_name(
    cluster: Cluster,
    capability: str = "completion",
    *,
    may_load: bool = True,
    permitted: Sequence[str] = (),
) -> str:
    """Return the model or variant for requests that name none; empty if there is none yet.

    It is the same whichever machines are up, so no other model stands in for one that is offline.

    Args:
        may_load: Whether the client may load models.
        permitted: The only models that the client may use, if it has such a limit. Unless the
            default is among them, it gets the first that can serve it.
    """
    ranked = _rank_models(cluster, may_load=may_load)
    tasks = _find_tasks(cluster)
    variants = cluster.model_settings.variants.values()
    tasks |= {variant.name: tasks.get(variant.model, "") for variant in variants}
    wanted = encoder_task_from_capabilities([capability])

    def list_capable(names: Sequence[str]) -> list[str]:
        # A model whose task is unknown is taken for a chat model. Those give embeddings, too.
        capable = [name for name in names if tasks.get(name, "") == wanted]
        if wanted == "embedding":
            capable += [name for name in names if not tasks.get(name)]
        return capable

    default = next(iter(list_capable(ranked)), "")
    if not permitted or default in permitted:
        return default
    models = set(map(cluster.model_settings.model_of, ranked))
    usable = [name for name in permitted if cluster.model_settings.model_of(name) in models]
    # If none of them will do, the first gets an error that says why.
    return next(iter(list_capable(usable) or list_capable(permitted) or permitted))


def _rank_models(cluster: Cluster, *, may_load: bool) -> list[str]:
    """List the models and variants that can be the default, the best first:

    1. The one with the alias or variant `default`.
    2. The pinned ones.
    3. The others that are planned or, with `may_load`, pulled, the most recently used first.
    4. `demo`.
    """
    table = cluster.model_settings
    stored = stored_models(cluster.live_records(), table)
    planned = cluster.plan.models if cluster.plan else ()
    pinned = _list_pinned_models(cluster, planned)
    names = (*table.pinned.names, *table.pinned.outgoing)
    ranked = [
        name
        for model in pinned
        for name in [name for name in names if model in table.list_sharing(name)] or [model]
        if name not in table.private_names
    ]
    others = {model.name for model in planned if model.state != "stopped"}
    if may_load:
        others |= {model.name for model in stored if model.complete}
        # A part of a model that has never run would not be the default while it is online either.
        whole = {model.name for model in list_former_models(cluster) if model.is_whole}
        whole.update(cluster.plan.preferred if cluster.plan else ())
        others |= {DEMO_MODEL, *whole.intersection(offline_models(cluster))}
    last_used = cluster.last_used.name
    # Other names count if they were used last, or if they are all that is public of a model.
    further = [name for name in table.variants if table.model_of(name) in table.private_names]
    others |= {
        name for name in (last_used, *further) if others.intersection(table.list_sharing(name))
    }
    others -= table.private_names
    chosen = find_exact(table, DEFAULT_ALIAS) or follow_alias(table, DEFAULT_ALIAS)
    known = {*table.sources, *ranked, *others, *(model.name for model in stored)}
    # One of Ollama's models may be called `default`, and nobody may have pulled it.
    if table.model_of(chosen) in known and chosen not in table.private_names:
        ranked.insert(0, chosen)
    # While the owner's model is being prepared, requests wait for it instead of taking another.
    if is_preparing_model(cluster):
        return ranked
    by_use = _sort_by_recent_use(others, cluster.model_uses())
    return ranked + sorted(by_use, key=lambda name: (name == DEMO_MODEL, name != last_used))


def _find_tasks(cluster: Cluster) -> dict[str, EncoderTask]:
    """Return the one task of each model that is an encoder, wherever its files are."""
    stored = stored_models(cluster.live_records(), cluster.model_settings)
    known = [
        *((model.name, model.task) for model in list_former_models(cluster)),
        *((model.name, encoder_task_from_capabilities(model.capabilities)) for model in stored),
        *((model.name, model.encoder) for model in (cluster.plan.models if cluster.plan else ())),
    ]
    return {name: task for name, task in known if task}


def _list_pinned_models(cluster: Cluster, planned: Collection[ModelPlan]) -> list[str]:
    """List the pinned models, after those that serve until their replacement is on disk."""
    pinned = cluster.choice.names
    if any(model.name in pinned and model.all_pipelines for model in planned):
        return list(pinned)
    outgoing = [model.name for model in planned if model.is_pinned and model.name not in pinned]
    return [*outgoing, *pinned]


def _sort_by_recent_use(names: Collection[str], uses: Mapping[str, ModelUse]) -> list[str]:
    return sorted(names, key=lambda name: (-uses.get(name, ModelUse()).used_at, name))


def make_unknown_model_error(
    name: str,
    served: Collection[str],
    nodes: Collection[NodeRecord] = (),
    task: EncoderTask | None = None,
) -> UnknownModel:
    """Return the error for a `name` that is not among the `served` models."""
    advice = unknown_model_advice(name, served, nodes, task)
    advice += "\n  Or give one of your models that name: `pxd set MODEL --alias NAME`"
    return UnknownModel(f"there is no model {name!r} here.{advice}")


def is_preparing_model(cluster: Cluster) -> bool:
    """Whether a node is getting the files of a model that it is about to pin."""
    return any(record.prepares_model for record in cluster.live_records())


def _preparing_error() -> NotReady:
    return NotReady("the cluster's model is still being prepared; `pxd status` shows its progress")


def _no_default_error(capability: str) -> UnknownModel:
    return UnknownModel(f"the request specifies no model, and no model here supports {capability}")
