"""Suggests a vision model to a client that has sent an image to a text-only model."""

from collections.abc import Collection

from pxd.api_types.status import ClusterStatus
from pxd.models.catalog import catalog
from pxd.views.chat_models import list_vision_models

_MAX_SUGGESTIONS = 3


def vision_advice(status: ClusterStatus, usable: Collection[str]) -> str:
    """Name the `usable` models of this cluster, loaded ones first, or else a well-known one."""
    if with_vision := [name for name in list_vision_models(status) if name in usable]:
        return f"Choose a vision model: {' or '.join(with_vision[:_MAX_SUGGESTIONS])}"
    candidates = (entry for entry in catalog() if entry.cost_with_vision(entry.repositories[0]))
    with_tools = [entry.name for entry in candidates if "tools" in entry.good_at]
    smallest = with_tools[-1]  # The catalog lists the most capable models first.
    return f"Download a vision model: `pxd pull {smallest}`"
