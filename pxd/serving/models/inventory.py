"""Advertises the locally stored models and their revisions in this node's record."""

import logging
import math
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from pxd.cluster.model_choice import AUTO
from pxd.cluster.records import MAX_MODELS, HeldModel
from pxd.models.errors import ModelError
from pxd.models.files_digest import digest_files
from pxd.models.files_to_send import Stamp, stamp_of
from pxd.models.library import ModelLibrary
from pxd.serving.cluster import Cluster

log = logging.getLogger("pxd.serving")

RESCAN_S = 10.0
"""How often to scan the disk: users add models and replace their files."""


class _Found(NamedTuple):
    """The contents of a directory at the time of `stamp`."""

    directory: Path
    stamp: Stamp
    files_digest: str
    own: bool


class Inventory:
    """Finds files of the models that the cluster serves, of their drafts, and of those added
    here."""

    def __init__(self, cluster: Cluster, library: ModelLibrary) -> None:
        self._cluster = cluster
        self._library = library
        self._found: dict[str, _Found] = {}
        self._scanned: dict[str, float] = {}
        self._chosen: dict[str, str] = {}

    def forget(self) -> None:
        """Scan the disk again, because files were added or deleted."""
        self._found, self._scanned = {}, {}
        self._cluster.changed.notify()

    def choose(self, name: str, files_digest: str) -> None:
        """Record that a user asked for a model whose files `files_digest` identifies now."""
        self._chosen[name] = files_digest
        self.forget()

    async def run(self) -> None:
        """Scan for files at every change, until cancelled."""
        while True:
            event = self._cluster.changed.event
            choice = self._cluster.choice
            drafts = dict(choice.drafts).values()
            names = {*choice.names, *drafts, *self._cluster.state.added} - {AUTO}
            await self._scan(tuple(sorted(names))[:MAX_MODELS])
            with trio.move_on_after(RESCAN_S):
                await event.wait()

    async def _scan(self, names: tuple[str, ...]) -> None:
        # Read a model again when it comes back: its files may have changed.
        found = self._found = {n: each for n, each in self._found.items() if n in names}
        scanned = self._scanned = {n: at for n, at in self._scanned.items() if n in names}
        for name in names:
            now = trio.current_time()
            if scanned.get(name, -math.inf) <= now - RESCAN_S:
                scanned[name] = now
                read = partial(self._read, name, found.pop(name, None))
                here = await trio.to_thread.run_sync(read, abandon_on_cancel=True)
                if here is not None:
                    found[name] = here
        models = tuple(sorted(self._record_of(name, here) for name, here in found.items()))
        # If `forget` was called meanwhile, another scan follows.
        if found is self._found:
            self._cluster.update(models=models)

    def _record_of(self, name: str, here: _Found) -> HeldModel:
        [source, *_] = self._cluster.sources_of(name)
        source = source if source != name else ""
        if not here.own:
            return HeldModel(name, here.files_digest, source=source)
        chosen = self._chosen.setdefault(name, here.files_digest) == here.files_digest
        return HeldModel(name, here.files_digest, "chosen" if chosen else "changed", source)

    def _read(self, name: str, before: _Found | None) -> _Found | None:
        """Read a model's files digest, which is empty for unreadable files. None if there are no
        files."""
        try:
            if before is not None and stamp_of(before.directory) == before.stamp:
                return before
            directory = self._library.find(name)
            if directory is None:
                return None
            stamp, own = stamp_of(directory), directory == self._library.own(name)
            return _Found(directory, stamp, digest_files(directory), own)
        except ModelError as error:
            log.info("cannot read the revision of %s: %s", name, error)
            return _Found(Path(), (), "", False)
