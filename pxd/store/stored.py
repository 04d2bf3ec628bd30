"""Joins what the nodes' records say about the models on their disks.

Each node publishes a `ModelOnDisk` for every model that it has files of, perhaps only some layers.
A copy is whole if it has all layers; a model is complete if its copies have them together.
"""

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from pxd.api_types.stored import StoredCopy, StoredModel
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.partial_copies import apply_fallbacks, has_all_layers, is_complete_without_vision
from pxd.cluster.records import NodeRecord


def stored_models(
    records: Sequence[NodeRecord], settings: SettingsTable | None = None
) -> list[StoredModel]:
    """List the models that the live nodes in `records` have files of, sorted by name. `settings`
    say which revision counts, and may switch off vision."""
    table = apply_fallbacks(settings or SettingsTable(), records)
    by_name: defaultdict[str, dict[str, list[ModelOnDisk]]] = defaultdict(dict)
    for record in sorted(records, key=lambda record: (record.name, record.id)):
        for held in record.models:
            by_name[held.name].setdefault(record.id, []).append(held)
    models = {name: _summarize_copies(name, by_name[name], table) for name in by_name}
    # A full record leaves out the names that can use the load of another.
    for name in table.sources.keys() - by_name.keys():
        if twin := next((other for other in table.list_sharing(name) if other in by_name), None):
            source = "" if table.sources[name] == name else table.sources[name]
            models[name] = replace(models[twin], name=name, source=source, copies=[])
    return sorted(models.values(), key=lambda model: model.name.lower())


def _summarize_copies(
    name: str, by_node: dict[str, list[ModelOnDisk]], table: SettingsTable
) -> StoredModel:
    copies = [held for revisions in by_node.values() for held in revisions]
    # Describe the model by its best copy: of the cluster's revision (any, if it has none), and
    # complete if possible.
    current = [held for held in copies if table.is_current(name, held.revision)]
    complete = [held for held in current if has_all_layers(held, current)]
    best = max(complete or current or copies, key=lambda held: (held.num_layers > 0, held.is_whole))
    # Use the earliest date: later ones only say when another node fetched the files.
    identical = [held for held in copies if held.revision == best.revision]
    modified = min(
        (held.details.modified_at for held in identical if held.details.modified_at), default=0
    )
    unavailable = set()
    if table.for_model(name).vision == "off" or is_complete_without_vision(identical):
        unavailable.add("vision")
    # Only a node that has run the chat template withdraws `tools`, so one such copy decides.
    if any(held.capabilities and "tools" not in held.capabilities for held in identical):
        unavailable.add("tools")
    source = table.sources.get(name, name)
    return StoredModel(
        name=best.name,
        source="" if source == name else source,
        size=best.weight_bytes,
        capabilities=[ability for ability in best.capabilities if ability not in unavailable],
        max_context=best.context,
        complete=bool(complete),
        is_outdated=not current and best.num_layers > 0,
        copies=[_summarize_node(node, held, table) for node, held in by_node.items()],
        revision=best.revision,
        details=replace(best.details, modified_at=modified),
    )


def _summarize_node(node: str, copies: list[ModelOnDisk], table: SettingsTable) -> StoredCopy:
    current = [held for held in copies if table.is_current(held.name, held.revision)]
    return StoredCopy(
        node=node,
        size=sum(held.managed_bytes + held.external_bytes for held in copies),
        whole=any(held.is_whole for held in current),
        external=sum(held.external_bytes for held in copies),
        layers=[layers for held in current for layers in held.layer_ranges],
        other_revisions=sum(held.managed_bytes for held in copies if held not in current),
        shared=sum(held.shared_bytes for held in copies),
        repeated=sum(held.repeated_bytes for held in copies),
    )
