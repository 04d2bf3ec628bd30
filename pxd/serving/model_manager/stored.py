"""Joins what the nodes' records say about the models on their disks.

Each node publishes a `ModelOnDisk` for every model that it has files of, perhaps only some layers.
Its `fingerprint` is the files digest, which identifies the revision. A copy is whole if it has all
layers; a model is complete if its copies have them together.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import permutations

from msgspec.structs import replace

from pxd.cluster.model_names import is_same_source
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_spec import Revision
from pxd.cluster.partial_copies import has_all_layers, is_complete_without_vision
from pxd.cluster.records import ModelOnDisk, NodeRecord
from pxd.views.status_types import StoredCopy, StoredModel


def stored_models(
    records: Iterable[NodeRecord], settings: SettingsTable | None = None
) -> list[StoredModel]:
    """List the models that the live nodes in `records` have files of, sorted by name. `settings`
    say which revision counts, and may switch off vision."""
    table = settings or SettingsTable()
    by_name: defaultdict[str, dict[str, ModelOnDisk]] = defaultdict(dict)
    for record in sorted(records, key=lambda record: (record.name, record.id)):
        for held in record.models:
            by_name[held.name][record.id] = held
    names = sorted(by_name, key=lambda name: name.lower())
    return [
        _summarize_copies(
            by_name[name], table.revision_of(name), vision=table.for_model(name).vision != "off"
        )
        for name in names
    ]


def find_conflicting_sources(name: str, records: Iterable[NodeRecord]) -> list[str]:
    """Return the hub ids and directories of different models that all have this name, because
    machines got them while they were apart. Empty if the name means one model."""
    origins = set()
    for record in records:
        for model in record.models:
            if model.name != name or not model.fingerprint:
                continue
            is_from_hub = bool(model.source) and not model.source.startswith("/")
            # Ignore copies of another node's directory, which may just be out of date.
            if model.is_original or is_from_hub:
                origins.add((model.source, model.fingerprint))
    conflicting = set()
    for (source, digest), (other_source, other_digest) in permutations(origins, 2):
        if digest != other_digest and not is_same_source(source, other_source):
            conflicting.add(source or name)
    return sorted(conflicting)


def _summarize_copies(
    copies: dict[str, ModelOnDisk], revision: Revision, *, vision: bool
) -> StoredModel:
    """Summarize the copies of one model, which are given by node id."""
    # Describe the model by its best copy: of the cluster's revision (any, if it has none), and
    # complete if possible.
    current = [held for held in copies.values() if revision.files_digest in ("", held.fingerprint)]
    complete = [held for held in current if has_all_layers(held, current)]
    best = max(
        complete or current or copies.values(), key=lambda held: (held.readable, held.is_whole)
    )
    # Use the earliest date: later ones only say when another node fetched the files.
    identical = [held for held in copies.values() if held.fingerprint == best.fingerprint]
    modified = min(
        (held.details.modified for held in identical if held.details.modified), default=0
    )
    unavailable = set()
    if not vision or is_complete_without_vision(identical):
        unavailable.add("vision")
    # Only a node that has run the chat template withdraws `tools`, so one such copy decides.
    if any(held.capabilities and "tools" not in held.capabilities for held in identical):
        unavailable.add("tools")
    return StoredModel(
        name=best.name,
        source=next((held.source for held in (best, *copies.values()) if held.source), ""),
        size=best.size,
        capabilities=[ability for ability in best.capabilities if ability not in unavailable],
        max_context=best.context,
        complete=bool(complete),
        is_outdated=not current and best.readable,
        copies=[
            StoredCopy(
                node=node,
                size=held.managed_bytes + held.external_bytes,
                whole=held.is_whole,
                external=held.external_bytes,
            )
            for node, held in copies.items()
        ],
        files_digest=best.fingerprint,
        details=replace(best.details, modified=modified),
    )
