"""Lists the models that `pxd run` and the page's chat offer."""

from pxd.views.status_text import condition
from pxd.views.status_types import ClusterStatus


def chat_models(status: ClusterStatus) -> dict[str, str]:
    """Their states by name: the default model first, then pinned ones, and those on disk last."""
    found = {
        model.name: condition(model)
        for model in sorted(status.models, key=lambda model: model.on_demand)
        if model.state != "stopping" and not model.encoder
    }
    on_disk = [each for each in status.stored if each.complete and each.name not in found]
    found |= {each.name: "on disk" for each in on_disk if "completion" in each.capabilities}
    return dict(sorted(found.items(), key=lambda item: item[0] != status.default_model))


def vision_models(status: ClusterStatus) -> list[str]:
    """Those of the `chat_models` that see images, in the same order."""
    capabilities = {each.name: each.capabilities for each in status.stored}
    capabilities |= {each.name: each.capabilities for each in status.models if each.capabilities}
    return [name for name in chat_models(status) if "vision" in capabilities.get(name, ())]
