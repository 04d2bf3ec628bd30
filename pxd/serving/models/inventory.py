"""Publishes the models on this node's disk in its record: their revisions, sizes and parts."""

import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from pxd.cluster.model_names import is_same_source, name_for, split_adapter
from pxd.cluster.model_settings import RevisionEntry
from pxd.cluster.model_spec import Revision
from pxd.cluster.records import MAX_LAYER_RUNS, MAX_MODELS, HeldModel
from pxd.models.describe import describe_files
from pxd.models.disk_usage import free_bytes, freeable_bytes, used_bytes
from pxd.models.errors import ModelError
from pxd.models.files_digest import digest_files
from pxd.models.files_to_send import Stamp, stamp_of
from pxd.models.hub_cache import cache_root, downloaded_sources
from pxd.models.hugging_face import DEMO
from pxd.models.library import ModelLibrary
from pxd.serving.cluster import Cluster
from pxd.serving.models.capabilities import read_capabilities
from pxd.serving.models.details import read_details
from pxd.serving.models.name_resolution import known_sources
from pxd.serving.models.stored import rival_sources
from pxd.wire import MAX_COUNT, MAX_NAME

log = logging.getLogger("pxd.serving")

RESCAN_S = 10.0
"""How often to scan the disk: users add models and replace their files."""
MAX_BYTES = 12 << 10
"""How much of a record its models may take."""
FREE_DISK_TOLERANCE = 0.01
"""Smaller changes of the free disk are not worth a new record."""


class _Found(NamedTuple):
    """The contents of a directory at the time of `stamp`."""

    held: HeldModel
    directory: Path | None = None
    stamp: Stamp = ()
    own: bool = False


class Inventory:
    """Finds files of all models that have or had a name here: those that the cluster serves or
    served, those added here, and whatever pxd has stored or downloaded."""

    def __init__(self, cluster: Cluster, library: ModelLibrary) -> None:
        self._cluster = cluster
        self._library = library
        self._found: dict[str, _Found] = {}
        self._scanned: dict[str, float] = {}
        self._revisions: set[RevisionEntry] = set()
        self._stored: list[str] = []
        self._listed = -math.inf
        self._stale: set[str] = set()
        self._scanning = trio.Lock()
        self._choosing: list[str] = []
        self._free_disk: tuple[int, ...] = ()
        self._without_tools: set[str] = set()

    def withdraw_tools(self, files_digest: str) -> None:
        """Stop listing `tools` for these files. A scan cannot tell, as it runs no chat template."""
        self._without_tools.add(files_digest)
        self._cluster.changed.notify()

    def invalidate(self, name: str) -> None:
        """Scan the disk again, because files of a model were added or deleted."""
        self._stale.add(name)
        self._cluster.changed.notify()

    async def refresh(self, name: str) -> None:
        """Like `invalidate`, but returns when the record is up to date."""
        self._stale.add(name)
        await self._scan()

    async def drop(self, name: str) -> None:
        """Forget the source of a model whose files are deleted."""
        # A scan that began earlier would name its download again.
        async with self._scanning:
            self._cluster.local_sources.pop(name, None)
        await self.refresh(name)

    @asynccontextmanager
    async def choosing(self, name: str) -> AsyncIterator[None]:
        """Keep all copies of a model while a command checks a revision of it. If a new model is
        refused, delete the headers that were fetched for the check."""
        store = self._library.store
        is_new = await trio.to_thread.run_sync(store.find, name) is None
        self._choosing.append(name)
        try:
            yield
        except Exception:
            if is_new and self._choosing.count(name) == 1 and name not in self._needed():
                await self._discard_outdated(name, set())
            raise
        finally:
            self._choosing.remove(name)

    def _wanted_digests(self, name: str) -> set[str]:
        """The files digests of a model's revisions that are in use; empty if any may be."""
        cluster = self._cluster
        current = cluster.model_settings.revision_of(name).files_digest
        if not current or name in self._choosing or rival_sources(name, cluster.live_records()):
            return set()
        wanted = {current}
        if update := cluster.state.updates.get(name):
            wanted.add(Revision(*update).files_digest)
        if (planned := cluster.planned(name)) and planned.all_pipelines:
            wanted.add(planned.spec.files_digest)
        return wanted

    async def _discard_outdated(self, name: str, wanted: set[str]) -> None:
        try:
            if await trio.to_thread.run_sync(self._library.store.discard_outdated, name, wanted):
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

    def _needed(self) -> list[str]:
        """The models that others may have to fetch now."""
        choice, plan = self._cluster.choice, self._cluster.plan
        planned = (model.name for model in (plan.models if plan else ()))
        names = {*choice.names, *planned}
        return [*sorted(names), *sorted({*self._cluster.state.added} - names)]

    def _others(self) -> list[str]:
        cluster = self._cluster
        names = {*dict(cluster.choice.sources), *cluster.local_sources, *self._stored}
        return sorted({*names, DEMO} - {*self._needed()}, key=lambda name: (name == DEMO, name))

    async def _scan(self) -> None:
        async with self._scanning:
            revisions = {*self._cluster.model_settings.revisions}
            stale = self._stale | {each.model for each in revisions - self._revisions}
            self._stale, self._revisions = set(), revisions
            for name in stale:
                self._scanned.pop(name, None)
                if name in self._found:
                    self._found[name] = self._found[name]._replace(directory=None)
            if stale or self._listed <= trio.current_time() - RESCAN_S:
                self._listed = trio.current_time()
                await self._list(exact=bool(stale))
                for name in self._stored:
                    if wanted := self._wanted_digests(name):
                        await self._discard_outdated(name, wanted)
            await self._read_all(self._needed())
            # Models that are served must not wait for the others, of which there may be many.
            self._publish()
            await self._read_all(self._others())
            self._publish()

    async def _list(self, *, exact: bool) -> None:
        """Find the models in pxd's own stores, and the free disk."""
        cluster, store = self._cluster, self._library.store
        try:
            self._stored, sources, free = await trio.to_thread.run_sync(
                lambda: (store.names(), downloaded_sources(), free_bytes(store.root, cache_root())),
                abandon_on_cancel=True,
            )
        except OSError as error:
            log.info("cannot list the models on this disk: %s", error)
            return
        # A download has no name here if it broke off, or if another node chose it long ago.
        for source in sources:
            if any(is_same_source(each, source) for each in cluster.local_sources.values()):
                continue
            known = known_sources(cluster)
            parts = {name: split_adapter(each)[1] or each for name, each in known.items()}
            names = (name for name, each in parts.items() if is_same_source(each, source))
            name = next(names, None) or name_for(source, known)
            if not split_adapter(known.get(name, ""))[1]:
                cluster.local_sources.setdefault(name, source)
        before = cluster.record.free_disk
        close = len(free) == len(before) and all(
            math.isclose(*pair, rel_tol=FREE_DISK_TOLERANCE)
            for pair in zip(free, before, strict=True)
        )
        if exact or not close:
            self._free_disk = free

    async def _read_all(self, names: list[str]) -> None:
        for name in names:
            now = trio.current_time()
            if self._scanned.get(name, -math.inf) <= now - RESCAN_S:
                here = await trio.to_thread.run_sync(
                    self._read, name, self._found.get(name), abandon_on_cancel=True
                )
                self._scanned[name] = now
                self._found.pop(name, None)
                if here is not None:
                    self._found[name] = here

    def _publish(self) -> None:
        names = [*self._needed(), *self._others()]
        # Read a model again when it comes back: its files may have changed.
        self._found = {name: self._found[name] for name in names if name in self._found}
        self._scanned = {name: self._scanned[name] for name in names if name in self._scanned}
        models = [self._record_of(name, here) for name, here in self._found.items()]
        # Other nodes would reject the whole record. A hub's repository chooses its files' names.
        models = [each for each in models if max(len(each.name), len(each.source)) <= MAX_NAME]
        totals = accumulate(len(msgspec.msgpack.encode(model)) for model in models)
        fitting = min(sum(total <= MAX_BYTES for total in totals), MAX_MODELS)
        published = tuple(sorted(models[:fitting]))
        record = self._cluster.record
        # The planner adds a model's size to the free space, so both change at once.
        if (published, self._free_disk) != (record.models, record.free_disk):
            self._cluster.update(models=published, free_disk=self._free_disk)
        problem = ""
        if omitted := [model.name for model in models[fitting:] if model.name != DEMO]:
            problem = (
                f"it has more models than it can list, so {len(omitted)} cannot be loaded, such "
                f"as {omitted[0]}; `pxd rm` the ones you do not need"
            )
        if problem != self._cluster.problem_of("inventory"):
            self._cluster.report_problem("inventory", problem)

    def _record_of(self, name: str, here: _Found) -> HeldModel:
        [source, *_] = self._cluster.sources_of(name)
        source = source if source != name else ""
        capabilities = here.held.capabilities
        if here.held.fingerprint in self._without_tools:
            capabilities = tuple(ability for ability in capabilities if ability != "tools")
        return msgspec.structs.replace(
            here.held, capabilities=capabilities, source=source, is_original=here.own
        )

    def _read(self, name: str, before: _Found | None) -> _Found | None:
        """None if there are no files."""
        try:
            found = self._describe(name, before)
        except (ModelError, OSError) as error:
            log.info("cannot read the revision of %s: %s", name, error)
            found = _Found(HeldModel(name))
        except Exception:
            # Every start reads all models, so one of them could keep the node from ever running.
            log.exception("cannot read %s; this is a bug in pxd", name)
            found = _Found(HeldModel(name, readable=False))
        try:
            files = self._library.files_of(name)
        except OSError as error:
            log.info("cannot measure the files of %s: %s", name, error)
            return found
        own = freeable_bytes(files.own)
        external = used_bytes(files.own | files.external) - own
        if found is None and not files.own:
            return None
        found = found or _Found(HeldModel(name, readable=False))
        return found._replace(held=msgspec.structs.replace(found.held, own=own, external=external))

    def _describe(self, name: str, before: _Found | None) -> _Found | None:
        if before and before.directory and stamp_of(before.directory) == before.stamp:
            return before
        directory = self._library.current(name, self._cluster.model_settings.revision_of(name))
        if directory is None:
            return None
        stamp, model_files = stamp_of(directory), describe_files(directory)
        held = HeldModel(
            name,
            digest_files(directory),
            layers=model_files.layers,
            runs=model_files.layers_here()[:MAX_LAYER_RUNS],
            size=min(model_files.total_bytes + model_files.vision_bytes, MAX_COUNT),
            context=model_files.context or 0,
            capabilities=_capabilities(directory),
            details=read_details(directory, model_files),
            lacks_vision=not model_files.has_data(model_files.vision_tensors),
        )
        return _Found(held, directory, stamp, directory == self._library.own(name))


def _capabilities(directory: Path) -> tuple[str, ...]:
    try:
        return read_capabilities(directory)
    except ModelError as error:
        log.info("cannot tell what the model in %s can do: %s", directory, error)
        return ()
