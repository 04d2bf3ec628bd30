"""Lists the models that other programs keep on this machine, for `pxd list` and the page."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from pxd.api_types.stored import LocalModelView, StoredModel
from pxd.cluster.model_names import is_same_source
from pxd.models.errors import ModelError
from pxd.store.importers.local_models import HUB, local_models
from pxd.store.importers.ollama_models import read_digest
from pxd.store.importers.ollama_store import follow_manifest


def list_unused_local_models(
    stored: Sequence[StoredModel], digests: Mapping[str, str]
) -> list[LocalModelView]:
    """Return other programs' models, except those that the cluster has as they are now.

    `digests` has those of Ollama's manifests at their pulls, by path. This scans the disk, so call
    it in a thread.
    """
    pulled = {follow_manifest(path): digest for path, digest in digests.items()}
    used_sources = [follow_manifest(model.source or model.name) for model in stored]
    views = []
    for model in local_models():
        is_edited = model.path in pulled and _is_edited(model.path, pulled[model.path])
        is_used = model.path in (*pulled, *used_sources) or (
            model.program == HUB and any(is_same_source(model.name, used) for used in used_sources)
        )
        if is_edited or not is_used:
            views.append(
                LocalModelView(
                    name=model.name,
                    program=model.program,
                    format=model.format,
                    size=model.size,
                    is_edited=is_edited,
                )
            )
    return views


def _is_edited(manifest: str, digest: str) -> bool:
    try:
        return read_digest(Path(manifest)) != digest
    except (ModelError, OSError):
        return False  # Ollama has removed it just now.
