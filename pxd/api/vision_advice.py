"""Names a model that can see, for a client that has sent an image to one that cannot."""

from collections.abc import Collection

from pxd.models.catalogue import catalogue
from pxd.views.chat_models import vision_models
from pxd.views.status_types import ClusterStatus

_NAMED = 3


def vision_advice(status: ClusterStatus, usable: Collection[str]) -> str:
    """Name the `usable` models of this cluster, loaded ones first, or else a well-known one."""
    if with_vision := [name for name in vision_models(status) if name in usable]:
        return f"Choose a vision model: {' or '.join(with_vision[:_NAMED])}"
    known = (each for each in catalogue() if each.cost_with_vision(each.repositories[0]))
    *_, smallest = (each.name for each in known if "tools" in each.good_at)
    return f"Try the vision model {smallest}; `pxd pull {smallest}` downloads it"
