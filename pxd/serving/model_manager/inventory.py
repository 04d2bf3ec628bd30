"""Publishes the models on this node's disk in its record: their revisions, sizes and parts.

The record is what a node tells all others about itself. It has one `ModelOnDisk` for each model
with files here, from which other nodes learn where to fetch. A model is scanned every `RESCAN_S`,
or sooner if invalidated, but its files are parsed again only if their stamp (names, sizes and
times) has changed. A scan also deletes copies of revisions that are no longer in use.

A files digest identifies one revision of a model. `ModelOnDisk.fingerprint` holds that digest.
"""

import logging
import math
from bisect import bisect_right
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from pxd.cluster.model_names import is_same_source, shortest_unique_name, split_adapter
from pxd.cluster.model_settings import RevisionEntry
from pxd.cluster.model_spec import Revision
from pxd.cluster.records import MAX_LAYER_RUNS, MAX_MODELS, ModelOnDisk
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.hub.hub_cache import cache_root, list_downloaded_repositories
from pxd.models.hub.hugging_face import DEMO
from pxd.models.store.disk_usage import free_bytes, freeable_bytes, used_bytes
from pxd.models.store.files_digest import digest_files
from pxd.models.store.files_to_send import DirectoryStamp, read_directory_stamp
from pxd.models.store.library import ModelLibrary
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.capabilities import read_capabilities
from pxd.serving.model_manager.details import read_details
from pxd.serving.model_manager.name_resolution import known_sources
from pxd.serving.model_manager.stored import find_conflicting_sources
from pxd.wire import MAX_COUNT, MAX_NAME

log = logging.getLogger("pxd.serving")

RESCAN_S = 10.0
"""How often to scan the disk: users add models and replace their files."""
MAX_BYTES = 12 << 10
"""How much of a record its models may take."""
FREE_DISK_TOLERANCE = 0.01
"""Smaller changes of the free disk are not worth a new record."""


class _ScanResult(NamedTuple):
    """The contents of a directory at the time of `stamp`."""

    entry: ModelOnDisk
    directory: Path | None = None
    stamp: DirectoryStamp = ()
    is_original: bool = False
    """Whether the directory is the user's own, rather than a copy or a download."""
    is_stale: bool = False
    """Whether the files must be parsed again even if their stamp is the same."""


class Inventory:
    """Finds files of all models that have or had a name here: those that the cluster serves or
    served, those added here, and whatever pxd has stored or downloaded."""

    def __init__(self, cluster: Cluster, library: ModelLibrary) -> None:
        self._cluster = cluster
        self._library = library
        self._results: dict[str, _ScanResult] = {}
        """The latest result for each model that has files here."""
        self._scanned_at: dict[str, float] = {}
        """When each model was last scanned, with or without a result. One that is absent is due."""
        self._revisions: set[RevisionEntry] = set()
        """The cluster's revisions at the last scan, to notice new ones."""
        self._stored_names: list[str] = []
        """The models in pxd's store, as of `_listed_at`."""
        self._listed_at = -math.inf
        self._stale_names: set[str] = set()
        """The models that were invalidated since the last scan began."""
        self._scan_lock = trio.Lock()
        """Held for a whole scan, so that an older result never overwrites a newer one."""
        self._protected_names: list[str] = []
        """The model of each open `protect_revisions` block. A name may appear more than once."""
        self._free_disk: tuple[int, ...] = ()
        self._digests_without_tools: set[str] = set()

    def withdraw_tools(self, files_digest: str) -> None:
        """Stop listing `tools` for these files. A scan cannot tell, as it runs no chat template."""
        self._digests_without_tools.add(files_digest)
        self._cluster.changed.notify()

    def invalidate(self, name: str) -> None:
        """Scan the disk again, because files of a model were added or deleted."""
        self._stale_names.add(name)
        self._cluster.changed.notify()

    async def refresh(self, name: str) -> None:
        """Like `invalidate`, but returns when the record is up to date."""
        self._stale_names.add(name)
        await self._scan()

    async def drop(self, name: str) -> None:
        """Forget the source of a model whose files are deleted."""
        # A scan that began earlier would name its download again.
        async with self._scan_lock:
            self._cluster.local_sources.pop(name, None)
        await self.refresh(name)

    @asynccontextmanager
    async def protect_revisions(self, name: str) -> AsyncIterator[None]:
        """Keep all copies of a model while a command checks a revision of it. If a new model is
        refused, delete the headers that were fetched for the check."""
        store = self._library.store
        is_new = await trio.to_thread.run_sync(store.find, name) is None
        self._protected_names.append(name)
        try:
            yield
        except Exception:
            is_only_command = self._protected_names.count(name) == 1
            if is_new and is_only_command and name not in self._needed_names():
                await self._delete_revisions(name, keep=set())
            raise
        finally:
            self._protected_names.remove(name)

    def _digests_in_use(self, name: str) -> set[str] | None:
        """Return the files digests of a model's revisions that are in use; None if unknown."""
        cluster = self._cluster
        current = cluster.model_settings.revision_of(name).files_digest
        if (
            not current
            or name in self._protected_names
            or find_conflicting_sources(name, cluster.live_records())
        ):
            return None
        wanted = {current}
        if update := cluster.state.updates.get(name):
            wanted.add(Revision(*update).files_digest)
        if (planned := cluster.get_model_plan(name)) and planned.all_pipelines:
            wanted.add(planned.spec.files_digest)
        return wanted

    async def _delete_unused_revisions(self) -> None:
        """Delete unused revisions from pxd's store. If a model's use is unknown, keep them all."""
        for name in self._stored_names:
            in_use = self._digests_in_use(name)
            if in_use is not None:
                await self._delete_revisions(name, keep=in_use)

    async def _delete_revisions(self, name: str, *, keep: set[str]) -> None:
        """Delete the fetched copies of a model, except those whose files digest is in `keep`."""
        try:
            if await trio.to_thread.run_sync(self._library.store.discard_outdated, name, keep):
                log.info("deleted an unused revision of %s", name)
                self.invalidate(name)
        except OSError as error:
            log.warning("cannot delete an unused revision of %s: %s", name, error)

    async def run(self) -> None:
        """Scan for files at every change, until cancelled."""
        while True:
            event = self._cluster.changed.event
            await self._scan()
            with trio.move_on_after(RESCAN_S):
                await event.wait()

    def _needed_names(self) -> list[str]:
        """Return the models that others may have to fetch now."""
        choice = self._cluster.choice
        plan = self._cluster.plan
        planned = (model.name for model in (plan.models if plan else ()))
        names = {*choice.names, *planned}
        return [*sorted(names), *sorted({*self._cluster.state.added} - names)]

    def _other_names(self) -> list[str]:
        """Return all known models that `_needed_names` leaves out, the demo last."""
        cluster = self._cluster
        names = {*dict(cluster.choice.sources), *cluster.local_sources, *self._stored_names}
        return sorted(
            {*names, DEMO} - {*self._needed_names()}, key=lambda name: (name == DEMO, name)
        )

    async def _scan(self) -> None:
        """Read the models that have changed or are due for a rescan, and publish the result."""
        async with self._scan_lock:
            stale = self._expire_stale_results()
            if stale or self._listed_at <= trio.current_time() - RESCAN_S:
                self._listed_at = trio.current_time()
                await self._list_stores(exact=bool(stale))
                await self._delete_unused_revisions()
            await self._read_all(self._needed_names())
            # Models that are served must not wait for the others, of which there may be many.
            self._publish()
            await self._read_all(self._other_names())
            self._publish()

    def _expire_stale_results(self) -> set[str]:
        """Force a rescan of the models that were invalidated or have a new revision, and return
        their names."""
        revisions = {*self._cluster.model_settings.revisions}
        stale = self._stale_names | {entry.model for entry in revisions - self._revisions}
        self._stale_names = set()
        self._revisions = revisions
        for name in stale:
            self._scanned_at.pop(name, None)
            if name in self._results:
                # The old result stays published until the new one is read.
                self._results[name] = self._results[name]._replace(is_stale=True)
        return stale

    async def _list_stores(self, *, exact: bool) -> None:
        """List the models that pxd has stored or downloaded, and measure the free disk. Unless
        `exact`, ignore a small change of the free disk."""
        store = self._library.store
        try:
            self._stored_names, sources, free = await trio.to_thread.run_sync(
                lambda: (
                    store.names(),
                    list_downloaded_repositories(),
                    free_bytes(store.root, cache_root()),
                ),
                abandon_on_cancel=True,
            )
        except OSError as error:
            log.info("cannot list the models on this disk: %s", error)
            return
        self._name_downloads(sources)
        published = self._cluster.record.free_disk
        is_close = len(free) == len(published) and all(
            math.isclose(new, old, rel_tol=FREE_DISK_TOLERANCE)
            for new, old in zip(free, published, strict=True)
        )
        if exact or not is_close:
            self._free_disk = free

    def _name_downloads(self, sources: list[str]) -> None:
        """Name the downloads that have no name here: they broke off, or another node chose them
        long ago."""
        cluster = self._cluster
        for source in sources:
            if any(is_same_source(other, source) for other in cluster.local_sources.values()):
                continue
            sources_by_name = known_sources(cluster)
            name = _name_for_download(source, sources_by_name)
            _, adapter = split_adapter(sources_by_name.get(name, ""))
            if not adapter:
                cluster.local_sources.setdefault(name, source)

    async def _read_all(self, names: list[str]) -> None:
        for name in names:
            now = trio.current_time()
            if self._scanned_at.get(name, -math.inf) <= now - RESCAN_S:
                result = await trio.to_thread.run_sync(
                    self._read, name, self._results.get(name), abandon_on_cancel=True
                )
                self._scanned_at[name] = now
                self._results.pop(name, None)
                if result is not None:
                    self._results[name] = result

    def _publish(self) -> None:
        """Put as many models into the node's record as fit, the needed ones first."""
        names = [*self._needed_names(), *self._other_names()]
        self._forget_all_except(names)
        models = [
            self._build_entry(name, self._results[name]) for name in names if name in self._results
        ]
        # Names come from the hub, and one that is too long would make others reject the record.
        models = [model for model in models if max(len(model.name), len(model.source)) <= MAX_NAME]
        cumulative_bytes = accumulate(len(msgspec.msgpack.encode(model)) for model in models)
        num_fitting = min(bisect_right(list(cumulative_bytes), MAX_BYTES), MAX_MODELS)
        published = tuple(sorted(models[:num_fitting]))
        record = self._cluster.record
        # The planner adds a model's size to the free space, so both change at once.
        if (published, self._free_disk) != (record.models, record.free_disk):
            self._cluster.update(models=published, free_disk=self._free_disk)
        self._report_omitted(models[num_fitting:])

    def _forget_all_except(self, names: list[str]) -> None:
        """Forget other models, so that one that comes back is read again."""
        for name in self._scanned_at.keys() - names:
            del self._scanned_at[name]
        for name in self._results.keys() - names:
            del self._results[name]

    def _report_omitted(self, models: list[ModelOnDisk]) -> None:
        """Set or clear the node's warning about models that do not fit into its record."""
        problem = ""
        if omitted := [model.name for model in models if model.name != DEMO]:
            problem = (
                f"it has more models than it can list, so {len(omitted)} cannot be loaded, such "
                f"as {omitted[0]}; `pxd rm` the ones you do not need"
            )
        if problem != self._cluster.problem_of("inventory"):
            self._cluster.report_problem("inventory", problem)

    def _build_entry(self, name: str, result: _ScanResult) -> ModelOnDisk:
        [source, *_] = self._cluster.sources_of(name)
        source = source if source != name else ""
        capabilities = result.entry.capabilities
        if result.entry.fingerprint in self._digests_without_tools:
            capabilities = tuple(ability for ability in capabilities if ability != "tools")
        return msgspec.structs.replace(
            result.entry, capabilities=capabilities, source=source, is_original=result.is_original
        )

    def _read(self, name: str, previous: _ScanResult | None) -> _ScanResult | None:
        """Describe a model and measure its disk usage. Return None if it has no files. Blocks."""
        try:
            result = self._describe(name, previous)
        except (ModelError, OSError) as error:
            log.info("cannot read the revision of %s: %s", name, error)
            # It stays `readable`, so that a node that asks for its files is told what is wrong.
            result = _ScanResult(ModelOnDisk(name))
        except Exception:
            # Every start reads all models, so one of them could keep the node from ever running.
            log.exception("cannot read %s; this is a bug in pxd", name)
            result = _ScanResult(ModelOnDisk(name, readable=False))
        try:
            files = self._library.list_files(name)
        except OSError as error:
            log.info("cannot measure the files of %s: %s", name, error)
            return result
        managed_bytes = freeable_bytes(files.managed)
        external_bytes = used_bytes(files.managed | files.external) - managed_bytes
        if result is None and not files.managed:
            return None
        result = result or _ScanResult(ModelOnDisk(name, readable=False))
        return result._replace(
            entry=msgspec.structs.replace(
                result.entry, managed_bytes=managed_bytes, external_bytes=external_bytes
            )
        )

    def _describe(self, name: str, previous: _ScanResult | None) -> _ScanResult | None:
        if (
            previous
            and not previous.is_stale
            and previous.directory
            and read_directory_stamp(previous.directory) == previous.stamp
        ):
            return previous
        directory = self._library.find_preferring(
            name, self._cluster.model_settings.revision_of(name)
        )
        if directory is None:
            return None
        stamp = read_directory_stamp(directory)
        model_files = describe_files(directory)
        entry = ModelOnDisk(
            name,
            digest_files(directory),
            layers=model_files.layers,
            layer_ranges=model_files.present_layer_ranges()[:MAX_LAYER_RUNS],
            size=min(model_files.total_bytes + model_files.vision_bytes, MAX_COUNT),
            context=model_files.context or 0,
            capabilities=_capabilities(directory),
            details=read_details(directory, model_files),
            lacks_vision=not model_files.has_data(model_files.vision_tensors),
        )
        return _ScanResult(
            entry, directory, stamp, directory == self._library.find_user_directory(name)
        )


def _name_for_download(repository: str, sources_by_name: dict[str, str]) -> str:
    """Return the name of the model that a hub repository was downloaded for, or a new name."""
    for name, source in sources_by_name.items():
        # For a model with an adapter, the download is the adapter.
        _, adapter = split_adapter(source)
        if is_same_source(adapter or source, repository):
            return name
    return shortest_unique_name(repository, sources_by_name)


def _capabilities(directory: Path) -> tuple[str, ...]:
    try:
        return read_capabilities(directory)
    except ModelError as error:
        log.info("cannot tell what the model in %s can do: %s", directory, error)
        return ()
