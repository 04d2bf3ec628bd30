"""Lists the models that other programs keep on this machine, for `pxd list` and the page."""

from collections.abc import Sequence

from pxd.api_types.stored import LocalModelView, StoredModel
from pxd.cluster.model_names import is_same_source
from pxd.store.importers.local_models import HUB, local_models
from pxd.store.importers.ollama_store import follow_manifest


def list_unused_local_models(stored: Sequence[StoredModel]) -> list[LocalModelView]:
    """Return other programs' models, except those that the cluster lists as `stored` already.

    This scans the disk, so call it in a thread.
    """
    used_sources = [follow_manifest(model.source or model.name) for model in stored]
    return [
        LocalModelView(name=model.name, program=model.program, format=model.format, size=model.size)
        for model in local_models()
        if model.path not in used_sources
        and not (
            model.program == HUB and any(is_same_source(model.name, used) for used in used_sources)
        )
    ]
