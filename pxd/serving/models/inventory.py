"""Advertises the locally stored models and their revisions in this node's record."""

import logging
import math
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from pxd.cluster.model_choice import AUTO
from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import MAX_MODELS, HeldModel
from pxd.models.errors import ModelError
from pxd.models.files_to_send import Stamp, stamp_of
from pxd.models.fingerprint import fingerprint
from pxd.models.library import Library
from pxd.serving.cluster import Cluster
from pxd.serving.readiness import Members

log = logging.getLogger("pxd.serving")

LOOK_AGAIN_S = 10.0
"""How often to look on disk: people add models and replace their files."""


class _Found(NamedTuple):
    """The contents of a directory at the time of `stamp`."""

    directory: Path
    stamp: Stamp
    mark: str
    own: bool


class Inventory:
    """Finds files of the models that the cluster serves, of their drafts, and of those added
    here."""

    def __init__(self, cluster: Cluster, library: Library) -> None:
        self._cluster = cluster
        self._library = library
        self._found: dict[str, _Found] = {}
        self._looked: dict[str, float] = {}
        self._chosen: dict[str, str] = {}

    def forget(self) -> None:
        """Look at the disk again, because files were added or deleted."""
        self._found, self._looked = {}, {}
        self._cluster.changed.notify()

    def choose(self, name: str, mark: str) -> None:
        """Note that people asked for a model whose files `mark` identifies now."""
        self._chosen[name] = mark
        self.forget()

    async def run(self) -> None:
        """Look for files again at every change, until cancelled."""
        while True:
            event = self._cluster.changed.event
            choice = self._cluster.choice
            drafts = dict(choice.drafts).values()
            names = {*choice.names, *drafts, *self._cluster.state.added} - {AUTO}
            await self._look(tuple(sorted(names))[:MAX_MODELS])
            with trio.move_on_after(LOOK_AGAIN_S):
                await event.wait()

    async def _look(self, names: tuple[str, ...]) -> None:
        # Read a model again when it comes back: its files may have changed.
        found = self._found = {n: held for n, held in self._found.items() if n in names}
        looked = self._looked = {n: at for n, at in self._looked.items() if n in names}
        for name in names:
            now = trio.current_time()
            if looked.get(name, -math.inf) <= now - LOOK_AGAIN_S:
                looked[name] = now
                read = partial(self._read, name, found.pop(name, None))
                here = await trio.to_thread.run_sync(read, abandon_on_cancel=True)
                if here is not None:
                    found[name] = here
        told = tuple(sorted(self._told_of(name, here) for name, here in found.items()))
        # If `forget` was called meanwhile, another look follows.
        if found is self._found:
            self._cluster.update(models=told)

    def _told_of(self, name: str, here: _Found) -> HeldModel:
        [source, *_] = self._cluster.sources_of(name)
        source = source if source != name else ""
        if not here.own:
            return HeldModel(name, here.mark, source=source)
        chosen = self._chosen.setdefault(name, here.mark) == here.mark
        return HeldModel(name, here.mark, "chosen" if chosen else "changed", source)

    def _read(self, name: str, before: _Found | None) -> _Found | None:
        """Read a model's mark, which is empty for unreadable files. None if there are no files."""
        try:
            if before is not None and stamp_of(before.directory) == before.stamp:
                return before
            directory = self._library.find(name)
            if directory is None:
                return None
            stamp, own = stamp_of(directory), directory == self._library.own(name)
            return _Found(directory, stamp, fingerprint(directory), own)
        except ModelError as error:
            log.info("cannot tell the revision of %s: %s", name, error)
            return _Found(Path(), (), "", False)


def are_replaced(model: ModelPlan, members: Members) -> bool:
    """Whether people deliberately replaced the files of a served model: all nodes with a directory
    of the model have the same new files, and one of them has since restarted or was asked to serve
    the model."""
    kept = [
        held
        for member in members.values()
        if member.state in ("alive", "suspect")
        for held in member.record.models
        if held.name == model.name and held.origin != "copy" and held.fingerprint
    ]
    marks = {held.fingerprint for held in kept}
    chosen = any(held.origin == "chosen" for held in kept)
    return chosen and bool(model.mark) and len(marks) == 1 and model.mark not in marks
