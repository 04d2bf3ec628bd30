"""Joins what the nodes' records say about the models on their disks."""

from collections import defaultdict
from collections.abc import Iterable
from itertools import permutations

from msgspec.structs import replace

from pxd.cluster.held_models import is_complete, lack_vision
from pxd.cluster.model_names import is_same_source
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_spec import Revision
from pxd.cluster.records import HeldModel, NodeRecord
from pxd.views.status_types import StoredCopy, StoredModel


def stored_models(
    records: Iterable[NodeRecord], settings: SettingsTable | None = None
) -> list[StoredModel]:
    """The models of which any of `records`, those of live nodes, has files; in order of name.
    Their `settings` say which revision counts, and may switch off vision."""
    own = settings or SettingsTable()
    by_name: defaultdict[str, dict[str, HeldModel]] = defaultdict(dict)
    for record in sorted(records, key=lambda record: (record.name, record.id)):
        for held in record.models:
            by_name[held.name][record.id] = held
    names = sorted(by_name, key=lambda name: name.lower())
    return [
        _joined(by_name[name], own.revision_of(name), vision=own.of(name).vision != "off")
        for name in names
    ]


def rival_sources(name: str, records: Iterable[NodeRecord]) -> list[str]:
    """The hub ids and directories of different models that all have this name, because machines
    got them while they were apart. Empty if the name means one model."""
    held = (each for record in records for each in record.models if each.name == name)
    # A copy of a directory has that as its source, and may just be out of date.
    given = {
        (each.source, each.fingerprint)
        for each in held
        if each.fingerprint and (each.is_original or each.source[:1] not in ("", "/"))
    }
    rivals = (
        source or name
        for (source, files), (other, other_files) in permutations(given, 2)
        if files != other_files and not is_same_source(source, other)
    )
    return sorted({*rivals})


def _joined(copies: dict[str, HeldModel], revision: Revision, *, vision: bool) -> StoredModel:
    current = [held for held in copies.values() if revision.files_digest in ("", held.fingerprint)]
    complete = [held for held in current if is_complete(held, current)]
    best = max(complete or current or copies.values(), key=lambda held: (held.readable, held.whole))
    # Nodes that fetch it later have not modified it.
    same = [held for held in copies.values() if held.fingerprint == best.fingerprint]
    modified = min((each.details.modified for each in same if each.details.modified), default=0)
    missing = set() if vision and not lack_vision(same) else {"vision"}
    if any(held.capabilities and "tools" not in held.capabilities for held in same):
        missing.add("tools")  # Only the node that described the model knows.
    return StoredModel(
        name=best.name,
        source=next((held.source for held in (best, *copies.values()) if held.source), ""),
        size=best.size,
        capabilities=[ability for ability in best.capabilities if ability not in missing],
        max_context=best.context,
        complete=bool(complete),
        is_outdated=not current and best.readable,
        copies=[
            StoredCopy(
                node=node, size=held.own + held.external, whole=held.whole, external=held.external
            )
            for node, held in copies.items()
        ],
        files_digest=best.fingerprint,
        details=replace(best.details, modified=modified),
    )
