"""Lists the models that `pxd run` and the page's chat offer."""

from pxd.api_types.status import ClusterStatus
from pxd.views.status_text import format_model_state


def chat_model_states(status: ClusterStatus) -> dict[str, str]:
    """Return each chat model's state by name, each followed by its variants.

    The default model comes first, then the pinned ones. Those that are only on disk come last.
    """
    states = {
        model.name: format_model_state(model)
        for model in sorted(status.models, key=lambda model: model.on_demand)
        if model.state != "stopping" and not model.encoder
    }
    for stored in status.stored:
        if stored.complete and "completion" in stored.capabilities:
            states.setdefault(stored.name, states.get(status.load_of(stored.name), "on disk"))
    default = status.default_model
    if default in status.offline_models:
        states.setdefault(default, "offline")  # No other model answers in its place.
    names = [name for model in states for name in (model, *status.variants_of(model))]
    names.sort(key=lambda name: name != status.default_name)
    return {name: states[status.model_of(name)] for name in names}


def capabilities_by_model(status: ClusterStatus) -> dict[str, list[str]]:
    """Return what each model can do as it is loaded, or else according to its files."""
    capabilities = {model.name: model.capabilities for model in status.stored}
    capabilities |= {
        model.name: model.capabilities for model in status.models if model.capabilities
    }
    variants = status.variants.items()
    return capabilities | {name: capabilities.get(model, []) for name, model in variants}


def list_vision_models(status: ClusterStatus) -> list[str]:
    """Return the `chat_model_states` that support images, in the same order."""
    capabilities = capabilities_by_model(status)
    return [name for name in chat_model_states(status) if "vision" in capabilities.get(name, ())]
