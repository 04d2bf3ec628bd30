"""Imports the models of the versions before the content-addressed store, under their old names.

A model that cannot be imported is tried again at each start, since its disk may return. The status
names it during the first of these runs.
"""

import logging
import os
import shlex
import shutil
from pathlib import Path

import trio

from pxd.bounds import DECODE_ERRORS
from pxd.cluster.model_choice import ChoiceError
from pxd.models.errors import ModelError
from pxd.settings import DataFiles
from pxd.store.cluster_view import ClusterView
from pxd.store.disk.disk import Imported
from pxd.store.importers import old_layout
from pxd.store.importers.old_layout import OldModel
from pxd.store.pulls import Pulls
from pxd.store.store import Store
from pxd.store.threads import in_thread

log = logging.getLogger(__name__)

SETTLE_S = 20.0
"""How long to wait for the cluster, which may already have a model's name."""


class OldModelImporter:
    def __init__(self, cluster: ClusterView, store: Store, pulls: Pulls, files: DataFiles) -> None:
        self._cluster = cluster
        self._store = store
        self._pulls = pulls
        self._files = files

    async def run(self) -> None:
        """Import the models, and then report the others until the cluster has them again."""
        cluster = self._cluster
        try:
            problems = await self._import_all()
        except (OSError, *DECODE_ERRORS) as error:
            log.error("cannot import the models in %s: %s", self._files.old_models, error)
            return
        while problems:
            problems = {name: text for name, text in problems.items() if not self._is_known(name)}
            cluster.report_problem("old-models", "; ".join(problems.values()))
            await cluster.changed.event.wait()

    def _is_known(self, name: str) -> bool:
        return self._cluster.model_settings.entry_of(name) is not None

    async def _import_all(self) -> dict[str, str]:
        """Return, by name, the failures that are new."""
        pending = old_layout.read_old_models(self._files)
        with trio.move_on_after(SETTLE_S):
            while pending and not self._cluster.record.seniority:
                await self._cluster.changed.event.wait()
        problems = {}
        # The pinned models come first: requests are waiting for them.
        pinned = self._cluster.model_settings.choice.names
        for name in sorted(pending, key=lambda name: name not in pinned):
            model = pending.pop(name)
            try:
                with self._store.show_status(name, "importing it from an earlier version of pxd"):
                    await self._import(name, model.source)
            except (ModelError, ChoiceError, OSError) as error:
                if not self._is_known(name):
                    pending[name] = OldModel(model.source, is_reported=True)
                    problem = f"{name} was not imported from an earlier version of pxd: {error}"
                    log.warning("%s", problem)
                    if not model.is_reported:
                        problems[name] = problem
            await in_thread(old_layout.write_old_models, self._files, pending)
        return problems

    async def _import(self, name: str, source: str) -> None:
        """Take the files that the earlier version would have served."""
        entry = self._cluster.model_settings.entry_of(name)
        if entry and not entry.current:
            return  # The user has removed it since.
        pulls = self._pulls
        found: tuple[str, Imported] | None
        try:
            if os.path.isabs(source) and await in_thread(os.path.exists, source):
                found = await pulls.resolver.read(source)
            else:
                found = await pulls.resolver.read_cached(source)
        except ModelError as error:
            # It may be another machine's path, which is an empty mount point here.
            if not await in_thread(old_layout.find_copies, self._files, name):
                raise
            log.info("importing the copy of %s, as its source is unusable: %s", name, error)
            found = None
        if found:
            await pulls.adopt(name, source, found[1])
        else:
            await self._import_copy(name, source)

    async def _import_copy(self, name: str, source: str) -> None:
        copies = await in_thread(old_layout.find_copies, self._files, name)
        complete = [copy for copy in copies if await in_thread(old_layout.is_complete_copy, copy)]
        if not complete:
            place = f" in {copies[0]}" if copies else ""
            raise ModelError(
                f"its files{place} are incomplete, so run `pxd pull {shlex.quote(source)}`"
            )
        disk = self._store.disk
        await self._store.sync.require_disk()
        await in_thread(disk.make_directories)
        with disk.open_scratch() as scratch:
            path = await in_thread(old_layout.link_copy, complete[0], Path(scratch, "model"))
            await self._pulls.adopt(name, source, await self._pulls.import_scratch(path))
        await in_thread(shutil.rmtree, complete[0])
