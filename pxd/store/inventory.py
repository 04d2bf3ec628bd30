"""Publishes in the node's record what its disk holds of each model."""

import logging
import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cache
from itertools import accumulate

import msgspec
from msgspec.structs import replace

from pxd.cluster.model_entry import Phase
from pxd.cluster.models_on_disk import MAX_COPY_PROBLEM, MAX_LAYER_RUNS, ModelOnDisk, ProofState
from pxd.cluster.partial_copies import copies_of, find_fallback
from pxd.cluster.records import MAX_MODELS, NodeRecord
from pxd.models import DEMO_DIRECTORY
from pxd.settings import DEMO_MODEL
from pxd.store.cluster_view import ClusterView
from pxd.store.core.chunks import Chunks, union
from pxd.store.core.wants import Decision, Holdings, Priority, Situation, droppable, list_fallbacks
from pxd.store.disk import space
from pxd.store.disk.blob import Blob
from pxd.store.disk.disk import Disk, summarize
from pxd.store.disk.hashing import FileHasher
from pxd.store.importers.local import import_path
from pxd.store.lost_models import explain_lost_model, list_lost_models
from pxd.store.threads import in_thread

log = logging.getLogger(__name__)

MAX_BYTES = 12 << 10
"""How much of a record its models may take."""
FREE_DISK_TOLERANCE = 0.01
"""Smaller changes of the free disk are not worth a new record."""


@cache
def describe_demo() -> ModelOnDisk:
    """Describe the built-in model. It is not in the store, so that it runs on a full disk."""
    revision = import_path(DEMO_DIRECTORY, FileHasher()).manifest.revision
    summary = summarize(DEMO_DIRECTORY, revision)
    return replace(summary, name=DEMO_MODEL, layer_ranges=((0, summary.num_layers),))


def proof_state(blobs: Iterable[Blob]) -> ProofState:
    """Return the worst state among the files of which more than a header is here."""
    states = {blob.proof for blob in blobs if blob.present & ~blob.file.header_chunks}
    if "refuted" in states:
        return "refuted"
    return "unproven" if "unproven" in states else "proven"


class Inventory:
    def __init__(self, cluster: ClusterView, disk: Disk) -> None:
        self._cluster = cluster
        self._disk = disk
        self.revisions_without_tools: set[str] = set()
        """Their tool calls cannot be read. A scan cannot tell, as it runs no chat template."""

    async def publish(
        self,
        situation: Situation,
        decision: Decision,
        problems: Mapping[str, str],
        *,
        has_disk: bool,
    ) -> None:
        """Put as many models into the record as fit. `problems` are by revision."""
        try:
            free = max(0, await in_thread(space.room, self._disk.root)) if has_disk else 0
        except OSError as error:
            log.info("cannot measure the free disk: %s", error)
            free = 0
        models = await in_thread(self._list_models, situation, decision, problems, free)
        sizes = accumulate(len(msgspec.msgpack.encode(model)) for model in models)
        num_fitting = min(bisect_right(list(sizes), MAX_BYTES), MAX_MODELS)
        record = self._cluster.record
        published = _sort_served_first(
            replace(record, models=tuple(models[:num_fitting])), situation
        )
        old_free = -1 if record.free_disk_bytes is None else record.free_disk_bytes
        is_close = math.isclose(free, old_free, rel_tol=FREE_DISK_TOLERANCE)
        # The planner adds a model's size to the free space, so both change at once.
        if published != record.models or not is_close:
            self._cluster.update(models=published, free_disk_bytes=free)

        problem = ""
        listed = {DEMO_MODEL, *(model.name for model in published)}
        sharing = self._cluster.model_settings.list_sharing
        if omitted := [model.name for model in models if listed.isdisjoint(sharing(model.name))]:
            problem = (
                f"it has more models than it can list, so {len(omitted)} cannot be loaded, such "
                f"as {omitted[0]}; `pxd rm` the ones you do not need"
            )
        lost = list_lost_models(self._cluster, self._disk) if has_disk else []
        problem = "; ".join(filter(None, (problem, *map(explain_lost_model, lost))))
        if problem != self._cluster.problem_of("inventory"):
            self._cluster.report_problem("inventory", problem)

    def _list_models(
        self, situation: Situation, decision: Decision, problems: Mapping[str, str], free: int
    ) -> list[ModelOnDisk]:
        """Describe each revision with files here, those of planned models first. Blocks."""
        holdings = self._disk.holdings()
        peers = _estimate_peers(situation, holdings)
        spare = union(droppable(decision, holdings, peers, Priority.STAGE))
        planned = {model.name for model in situation.models}
        listed = [(entry.name, key) for entry in situation.entries for key in entry.revisions]
        fallbacks = list_fallbacks(situation, decision, holdings, free)
        listed = list(dict.fromkeys([*listed, *fallbacks]))
        named = {revision for _, revision in listed}
        for revision, copy in holdings.copies.items():
            if copy.name and revision not in named:
                listed.append((copy.name, revision))

        updates = {entry.next for entry in situation.entries if entry.phase == Phase.FETCHING}
        models = []
        names_of: defaultdict[Blob, set[str]] = defaultdict(set)
        for name, revision in listed:
            for blob in self._disk.blobs_of(revision):
                names_of[blob].add(name)
        counted: set[tuple[str, Blob]] = set()
        sharing = self._cluster.model_settings.list_sharing
        # A name that can use another's load comes last, as it serves without being listed.
        listed.sort(key=lambda item: (item[0] not in planned, item[0] != min(sharing(item[0]))))
        for name, revision in listed:
            blobs = self._disk.blobs_of(revision)
            if not any(blob.present for blob in blobs) and revision not in problems:
                continue
            # The revisions of one model may share files, which count for the first.
            unshared = [blob for blob in blobs if (name, blob) not in counted]
            counted.update((name, blob) for blob in blobs)
            shared = [blob for blob in unshared if len(names_of[blob]) > 1]
            repeated = [blob for blob in shared if name != min(names_of[blob])]
            chunks = Chunks({blob.file.sha256: blob.present for blob in blobs})
            wants = (want for want in decision.wants if want.revision == revision)
            needs = (want for want in wants if want.priority < Priority.STANDBY)
            missing = union(map(holdings.missing, needs))
            awaits_draft = revision in updates and bool(missing & holdings.draft_of(revision))
            model = replace(
                self._describe(revision, holdings, awaits_draft=awaits_draft),
                name=name,
                is_fallback=(name, revision) in fallbacks,
                proof=proof_state(self._disk.required_blobs(revision)),
                problem=problems.get(revision, "")[:MAX_COPY_PROBLEM],
                managed_bytes=_count_managed_bytes(unshared),
                external_bytes=_count_external_bytes(unshared),
                shared_bytes=_count_managed_bytes(shared),
                repeated_bytes=_count_managed_bytes(repeated) + _count_external_bytes(repeated),
                spare_bytes=(spare & chunks).num_bytes,
                missing_bytes=missing.num_bytes,
            )
            spare -= chunks
            models.append(model)
        return [self._withdraw_tools(model) for model in (*models, describe_demo())]

    def _describe(self, revision: str, holdings: Holdings, *, awaits_draft: bool) -> ModelOnDisk:
        if (directory := self._disk.directories.get(revision)) is None:
            return ModelOnDisk("", revision)
        # An update lists its last layer after its draft file, so the old files serve until then.
        layers = directory.layout.layers[:-1] if awaits_draft else directory.layout.layers
        ranges = directory.layout._replace(layers=layers).layer_ranges(holdings.present)
        longest = sorted(ranges, key=lambda layers: layers[0] - layers[1])[:MAX_LAYER_RUNS]
        return replace(
            directory.summary,
            layer_ranges=tuple(sorted(longest)),
            lacks_vision=not directory.layout.vision <= holdings.present,
        )

    def _withdraw_tools(self, model: ModelOnDisk) -> ModelOnDisk:
        if model.revision not in self.revisions_without_tools:
            return model
        capabilities = tuple(ability for ability in model.capabilities if ability != "tools")
        return replace(model, capabilities=capabilities)


def _count_managed_bytes(blobs: Iterable[Blob]) -> int:
    return space.used_bytes(blob.own_path for blob in blobs)


def _count_external_bytes(blobs: Iterable[Blob]) -> int:
    return sum(blob.file.size for blob in blobs if blob.is_borrowed)


def _sort_served_first(record: NodeRecord, situation: Situation) -> tuple[ModelOnDisk, ...]:
    """Sort this node's models by name. The planner takes a name's first for the one that serves."""
    records = [record, *(other for other in situation.records if other.id != record.id)]
    served = {
        entry.name: find_fallback(entry, records) or entry.served for entry in situation.entries
    }

    def order(model: ModelOnDisk) -> tuple[str, bool]:
        return model.name, model.revision != served.get(model.name)

    return tuple(sorted(record.models, key=order))


def _estimate_peers(situation: Situation, holdings: Holdings) -> list[Chunks]:
    """Return what the other nodes have by their records: enough to plan with, but not to drop."""
    others = [record for record in situation.records if record.id != situation.me]
    peers = {record.id: Chunks() for record in others}
    for revision, layout in holdings.layouts.items():
        for node, copy in copies_of(revision, others).items():
            for start, end in copy.layer_ranges:
                peers[node] |= layout.chunks(start, end, vision=not copy.lacks_vision)
    return list(peers.values())
