"""Builds the page's list of models, and of the machines' disks."""

import msgspec

from pxd.api_types.status import ClusterStatus, Progress
from pxd.cluster.models_on_disk import ModelDetails
from pxd.settings import DEMO_MODEL
from pxd.views import stored
from pxd.views.formats import format_parameter_count, sanitize
from pxd.views.messages import sanitize_message
from pxd.views.status_rows import reason_without_progress
from pxd.views.status_text import format_context


class ModelListItem(msgspec.Struct, frozen=True):
    """A model that is loaded, on disk, or on its way."""

    name: str
    state: str
    css_class: str
    """The CSS class that colors `state`."""
    facts: str
    copies: str
    note: str
    progress: Progress
    """The progress of the model's download or load."""
    can_pin: bool
    can_unpin: bool
    can_stop: bool
    retry_route: str
    """The route below /cluster/ that tries a stuck download or a failed load again, if any."""
    can_cancel: bool
    """Whether there is such a download or load, or a download that is running."""
    removal_question: str
    """The question that confirms the model's removal; empty if it cannot be removed."""
    variants: list[str]


class DiskItem(msgspec.Struct, frozen=True):
    machine: str
    models: str
    free: str


def build_model_items(status: ClusterStatus) -> list[ModelListItem]:
    # A pinned model gets its row at once, although the plan has it only after its download.
    pinned = [model for model in status.pending if not model.on_demand]
    models = stored.collect_models(msgspec.structs.replace(status, models=status.models + pinned))
    return [_build_model_item(status, model) for model in models]


def build_disk_items(status: ClusterStatus) -> list[DiskItem]:
    names = stored.machine_names(status)
    return [
        DiskItem(
            machine=names[node.id],
            models=stored.format_disk_size(stored.stored_bytes_on(status, node)),
            free=stored.format_free_disk(node),
        )
        for node in stored.online_nodes(status)
    ]


def describe_weights(details: ModelDetails) -> list[str]:
    """Return a model's number of parameters and its quantization, as far as they are known."""
    facts = []
    if details.num_parameters:
        facts.append(f"{format_parameter_count(details.num_parameters)} parameters")
    if details.precision:
        facts.append(details.precision)
    return facts


def _build_model_item(status: ClusterStatus, model: stored.ListedModel) -> ModelListItem:
    # The model's entry in the cluster's plan; None if it has none, such as when only on disk.
    planned = model.planned
    names = stored.machine_names(status)
    can_stop = planned is not None and planned.state != "stopping"
    is_pinned = can_stop and planned is not None and not planned.on_demand
    css_classes = {
        "serving": "loaded",
        "failed": "failed",
        "no_memory": "failed",
        "on_disk": "idle",
    }
    has_files = bool(model.stored.copies) or any(download.total for download in model.downloads)
    can_remove = not is_pinned and model.name != DEMO_MODEL and (has_files or not model.downloads)
    has_failed = model.state == "failed"
    is_stuck = has_failed or any(download.error for download in model.downloads)
    is_fetching = model.state in ("downloading", "fetching")
    retry_route = ""
    if is_pinned and model.state != "serving":
        retry_route = "models/use"
    elif model.added and model.added.state != "here":
        retry_route = "models/add"
    elif model.downloads:  # It is another machine's, or still has its first check.
        retry_route = "models/retry"
    progress = Progress() if has_failed else status.progress.get(model.name, Progress())
    return ModelListItem(
        name=model.name,
        state=", ".join(filter(None, (model.label, model.until))),
        css_class=css_classes.get(model.state, ""),
        facts=" · ".join(_list_facts(status, model)),
        copies=" · ".join(stored.format_copy(names, copy) for copy in model.stored.copies),
        note=sanitize_message(_explain_state(status, model)),
        progress=progress,
        can_pin=not is_pinned and not is_fetching,
        can_unpin=is_pinned,
        can_stop=can_stop,
        variants=status.variants_of(model.name),
        retry_route=retry_route if is_stuck else "",
        can_cancel=bool(retry_route) and (is_stuck or is_fetching),
        removal_question=stored.format_removal_question(status, model.stored) if can_remove else "",
    )


def _list_facts(status: ClusterStatus, model: stored.ListedModel) -> list[str]:
    planned = model.planned
    facts = describe_weights(model.stored.details)
    if model.size:
        facts.append(stored.format_disk_size(model.size))
    if planned and planned.context:
        facts.append(format_context(planned))
    capabilities = planned.capabilities if planned else model.stored.capabilities
    facts += [sanitize(capability) for capability in capabilities if capability != "completion"]
    aliases = [sanitize(alias) for alias, name in status.aliases.items() if name == model.name]
    if model.name in status.private:
        facts.append("from Ollama, and only for your own apps until it is pulled or pinned")
    if aliases:
        facts.append(f"also called {', '.join(aliases)}")
    return facts


def _explain_state(status: ClusterStatus, model: stored.ListedModel) -> str:
    """Say what holds a model up. Its bar says how far it is."""
    if model.state == "downloading":
        return model.note
    if model.planned:
        return reason_without_progress(status, model.planned)
    if model.state == "incomplete" and not model.is_offline and not model.added:
        return "files are missing; Pin downloads the rest"
    if model.added and model.state == "fetching" and model.name in status.progress:
        return model.added.reason
    return model.note
