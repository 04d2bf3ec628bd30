"""Names a model that can see, for a client that has sent an image to one that cannot."""

from collections.abc import Collection

from pxd.models.catalogue import catalogue
from pxd.models.vision import is_vision_family
from pxd.serving.status_types import ClusterStatus

_NAMED = 3


def vision_advice(status: ClusterStatus, usable: Collection[str]) -> str:
    """Name the `usable` models of this cluster, loaded ones first, or else a well-known one."""
    models = {model.name: model.capabilities for model in status.models}
    models |= {each.name: each.capabilities for each in status.stored if each.name not in models}
    if seeing := [name for name in models if name in usable and "vision" in models[name]]:
        return f"Choose a model that can see: {' or '.join(seeing[:_NAMED])}"
    *_, smallest = (e.name for e in catalogue() if is_vision_family(e.config.get("model_type")))
    return f"A model that can see is {smallest}; `pxd pull {smallest}` downloads it"
