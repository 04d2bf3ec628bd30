"""The commands that change what a name means, or which node keeps a model: pull and rm."""

import logging
import os
import shlex
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import trio
from msgspec.structs import replace

from pxd.bounds import MAX_COUNT, MAX_NAME
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_entry import ModelEntry, Phase, Share
from pxd.cluster.model_names import (
    full_name,
    is_ollama_source,
    is_same_source,
    join_adapter,
    normalize_model_name,
    shortest_unique_name,
    split_adapter,
)
from pxd.cluster.model_settings import MAX_CONFIGURED
from pxd.cluster.partial_copies import copies_of, disk_budget, find_fallback, is_complete
from pxd.cluster.records import MAX_MODELS
from pxd.cluster.replicated import next_stamp
from pxd.models.errors import ModelError
from pxd.settings import DEMO_MODEL, GGUF
from pxd.store.adapter_merge import Merge, check_mergeable, check_merged_name, open_merge
from pxd.store.cluster_view import ClusterView, SetEntry
from pxd.store.core import updates
from pxd.store.core.chunks import Chunks, union
from pxd.store.core.manifest import Manifest, is_hub_id
from pxd.store.core.names import choose_name, find_name, resolve_alias
from pxd.store.core.wants import Priority, Want
from pxd.store.disk import space
from pxd.store.disk.disk import Imported
from pxd.store.disk.own_copies import copy_into_store
from pxd.store.importers.file_names import first_part_name
from pxd.store.importers.hub_gguf import find_files_by_tag, gguf_path_of
from pxd.store.importers.local import import_path
from pxd.store.importers.ollama_store import follow_manifest
from pxd.store.importers.source_resolver import SourceResolver
from pxd.store.store import Store
from pxd.store.threads import in_thread
from pxd.views.stored import format_disk_size

log = logging.getLogger(__name__)

MAX_NAMES = 2 * MAX_MODELS
STAYS_SPLIT = "This machine has no room for all of {}, so it stays split."
READ_IN_PLACE = "There is no room for a copy, so pxd reads {} in place: do not change or delete it."

Check = Callable[[str, str], Awaitable[object]]
"""Gets a model's name and revision once its metadata is here, and raises if it cannot run."""


@dataclass
class Request:
    """A command that names a model."""

    command: Literal["pull", "pin", "start"]
    """Only a pull asks the hub for an update, and keeps all files here."""
    check: Check
    hub_only: bool = False
    """Ignore the models that Ollama and other programs keep on this machine."""
    merged_name: str = ""
    replace: bool = False
    """Give up the old files of an update at once."""
    notes: list[str] = field(default_factory=list)
    """Gets a sentence for each choice that was made for the user."""
    is_private: bool = False
    """Whether an app of the owner only uses the model, which then stays hidden from others."""
    reserved_name: str = ""
    """A name that a new model must not get."""
    created_name: str = ""
    """The name that gets a copy of the path, which no later pull of that path changes."""
    set_entry: SetEntry | None = None
    """Publishes the name in place of the store, for a command that changes more with it."""


class Pulls:
    """Methods raise `ModelError`, `ChoiceError`, `OSError`, and what a `Check` raises."""

    def __init__(self, cluster: ClusterView, store: Store, merge: Merge, check: Check) -> None:
        """`check` is for models that the user has not named, and raises only `ModelError`."""
        self._cluster = cluster
        self._store = store
        self._disk = store.disk
        self._sync = store.sync
        self._merge = merge
        self._check = check
        self._lookups: dict[trio.CancelScope, tuple[str, tuple[str, ...]]] = {}
        """The command and the model's names of each pull or pin. It outlives its client."""
        self.resolver = SourceResolver(cluster, store.disk.hasher, self._check_import)

    @contextmanager
    def cancellable(self, command: str, requested: str) -> Iterator[None]:
        """Let `cancel_lookups` end the block with a `ModelError`."""
        name = choose_name(requested, requested, "", self._cluster.model_settings)
        model = resolve_alias(self._cluster.model_settings, requested)
        is_known = model == DEMO_MODEL or self.find(model) or any(split_adapter(model))
        shown = nullcontext() if is_known else self._store.show_lookup(name)
        with shown, trio.CancelScope() as scope:
            self._lookups[scope] = (command, (requested, shortest_unique_name(requested), name))
            try:
                yield
            finally:
                del self._lookups[scope]
        if scope.cancel_called:  # The block may have passed its last checkpoint.
            raise ModelError("a later command has cancelled this one")

    def cancel_lookups(self, command: str, name: str | None = None) -> bool:
        """End such commands for `name`, or for any model. Return whether there were some."""
        scopes = [
            scope
            for scope, (running, names) in self._lookups.items()
            if running == command and name in (None, *names)
        ]
        for scope in scopes:
            scope.cancel()
        return bool(scopes)

    async def pull(self, requested: str, request: Request, *, is_new: bool = False) -> str:
        """Point a name to the files that a user means, and return it. Weights arrive later.

        `is_new` says that `requested` means no known model, even if one matches it loosely.
        """
        if request.command == "pull":
            await self._sync.require_disk()
        with self._store.show_status(shortest_unique_name(requested), "looking for it") as show:
            if any(split_adapter(requested)):
                return await self._pull_merged(requested, request, show)
            if request.created_name:
                _, imported = await self.resolver.read(requested)
                return await self._register(request.created_name, "", imported, request)
            name = self.find(requested) or await self._find_by_file(requested)
            if name is None or is_new:
                source, imported = await self.resolver.resolve(
                    requested,
                    request.notes,
                    hub_only=request.hub_only,
                    latest=request.command == "pull",
                )
                source = await self._distinguish(requested, source, imported.manifest)
                if (name := self.find(source)) is None:
                    table = self._cluster.model_settings
                    revision = imported.manifest.revision
                    name = choose_name(requested, source, revision, table, request.reserved_name)
                    return await self._register(name, source, imported, request)
                if request.command != "pull":
                    return await self.keep(name, request)
                requested = source
            if not (source := await self._source_to_reread(name, requested, request)):
                return await self.keep(name, request)
            try:
                _, imported = await self.resolver.read(source, await self._find_manifest(name))
            except ModelError as error:
                if os.path.isabs(source):
                    raise
                request.notes.append(f"Could not look for an update: {error}.")
                return await self.keep(name, request)
            return await self._register(name, source, imported, request)

    async def pull_as(self, name: str, path: str, request: Request) -> str:
        """Point `name` to the files at `path`. Unlike `pull`, this never turns to the hub."""
        _, imported = await self.resolver.read(path)
        return await self._register(name, path, imported, request)

    async def adopt(self, name: str, source: str, imported: Imported) -> None:
        """Keep files that were pulled as `name` before. They replace no model of that name."""
        revision = imported.manifest.revision
        entry = self._cluster.model_settings.entry_of(name)
        if entry and entry.current and (entry.current != revision or entry.next):
            name = f"{name}-{revision[:6]}"
        await self._register(name, source, imported, Request("pull", self._check))
        log.info("imported %s", name)

    async def import_scratch(self, path: Path, merged_from: str = "") -> Imported:
        """Import a model in the store's scratch directory. Its files will move, so have no path."""
        imported = await in_thread(import_path, path, self._disk.hasher)
        listed = tuple(replace(file, path="") for file in imported.manifest.files)
        return imported._replace(manifest=Manifest(listed, merged_from=merged_from))

    async def _find_manifest(self, name: str) -> Manifest | None:
        entry = self._cluster.model_settings.entry_of(name)
        if entry is None or not entry.current:
            return None
        if copy := self._disk.copies.get(entry.current):
            return copy.manifest
        return await self._store.sources.find_manifest(entry.current)

    async def _find_by_file(self, requested: str) -> str | None:
        """Return the model that was pulled from the file that OWNER/REPO:FILE.gguf names."""
        repository, _, tag = normalize_model_name(requested).partition(":")
        if not tag.endswith(GGUF):
            return None
        for name, source in self._cluster.model_settings.sources.items():
            if is_same_source(source.partition(":")[0], repository):
                path = gguf_path_of(await self._find_manifest(name))
                if path.lower() == first_part_name(tag).lower():
                    return name
        return None

    async def _distinguish(self, requested: str, source: str, manifest: Manifest) -> str:
        """Return a source that is no known model's, if the user has asked for another file than
        that model has. A publisher may add a second file with the same tag."""
        known = gguf_path_of(await self._find_manifest(self.find(source) or ""))
        path = gguf_path_of(manifest)
        tag = normalize_model_name(requested).partition(":")[2]
        if not known or path in ("", known) or find_files_by_tag([known], tag):
            return source
        return f"{source.partition(':')[0]}:{path}"

    def find(self, requested: str) -> str | None:
        """Return the name of a model that the cluster has, by that name or by its source."""
        table = self._cluster.model_settings
        local = {name: self.local_source(name) or source for name, source in table.sources.items()}
        return find_name(requested, local) or find_name(requested, table.sources)

    def local_source(self, name: str) -> str:
        """Return the path that a user gave for a model on this machine, if any."""
        entry = self._cluster.model_settings.entry_of(name)
        copies = filter(None, map(self._disk.copies.get, entry.revisions if entry else ()))
        # Two names may point to the same files, which each has from a path of its own.
        others = {each.source for each in self._cluster.model_settings.names if each.name != name}
        for copy in copies:
            if entry and entry.source and (path := copy.local_source):
                is_namesake = full_name(path) == full_name(entry.source)
                is_foreign = path in others or (entry.has_modelfile and not is_namesake)
                return entry.source if is_foreign else path
        return ""

    async def _source_to_reread(self, name: str, requested: str, request: Request) -> str:
        """Return where a command looks for new files of a known model; empty if it does not.

        Only a pull looks for a newer revision on the hub. A pin or a start reads a local path again
        if it is given one.
        """
        if os.path.isabs(requested):
            # A node may restart with an old copy, which must not replace another's original.
            is_stale = request.command == "start" and self._is_original_elsewhere(name)
            return requested if not is_stale and await in_thread(os.path.exists, requested) else ""
        if request.command == "start" or (
            request.command == "pin" and not await self._is_lost(name)
        ):
            return ""
        entry = self._cluster.model_settings.entry_of(name)
        source = entry.source if entry else ""
        if is_hub_id(source.partition(":")[0]) and not any(split_adapter(source)):
            return source
        path = await in_thread(follow_manifest, self.local_source(name))
        return path if await in_thread(os.path.exists, path) else ""

    async def _is_lost(self, name: str) -> bool:
        """Whether not even the list of a model's files is left, as after a new `--models-dir`."""
        return not self._is_on_absent_machine(name) and await self._find_manifest(name) is None

    def _is_on_absent_machine(self, name: str) -> bool:
        absent = self._cluster.record.former_members
        return any(model.name == name for machine in absent for model in machine.models)

    def _is_original_elsewhere(self, name: str) -> bool:
        cluster = self._cluster
        copies = copies_of(cluster.model_settings.revision_of(name), cluster.live_records())
        others = (copy for node, copy in copies.items() if node != cluster.me)
        return not self.local_source(name) and any(copy.external_bytes for copy in others)

    async def keep(self, name: str, request: Request) -> str:
        """Carry out a command that leaves the name as it is."""
        cluster = self._cluster
        entry = cluster.model_settings.entry_of(name)
        table = cluster.model_settings if request.command == "pull" else cluster.effective_settings
        revision = table.revision_of(name)
        self._store.retry_now(revision)
        await request.check(name, revision)
        if request.command == "pull" and name != DEMO_MODEL:
            await self._store.metadata(name, revision)
            await self._keep_whole(name, revision, request)
        if entry and entry.current:
            # Claiming the entry from before the checks would undo a removal during them.
            latest = cluster.model_settings.entry_of(name)
            if latest is None or not latest.current:
                raise ModelError(f"another command has removed {name}")
            await self._claim(latest, request)
            await self._sync.scan()
        return name

    async def _claim(self, entry: ModelEntry, request: Request) -> None:
        """Publish an entry as the result of a pull or pin on this node."""
        is_pulled = entry.name in self._cluster.model_settings.public_sources
        if entry.is_private != (request.is_private and not is_pulled):
            entry = replace(entry, stamp=self._stamp(), is_private=not entry.is_private)
        if copy := self._disk.copies.get(entry.pulled):
            entry = replace(entry, weights=copy.manifest.weights)
        stamp = max([self._stamp(), *(claim.stamp + 1 for claim in entry.claims)])
        set_entry = request.set_entry or self._store.set_entry
        await set_entry(entry.with_claim(self._cluster.me, min(stamp, MAX_COUNT)))

    @asynccontextmanager
    async def _add(self, name: str, source: str, imported: Imported) -> AsyncIterator[str]:
        """Store an import, and yield its revision. It goes again unless a name points to it."""
        await self._sync.require_disk()
        revision = imported.manifest.revision
        with self._sync.hold(Want(Priority.METADATA, name, revision, "manifest")):
            with space.translate_disk_errors(name):
                local_source = source if os.path.isabs(source) else ""
                await self._sync.change_disk(self._disk.add, imported, local_source)
                await in_thread(self._disk.fill, imported)
            await self._store.metadata(name, revision)
            yield revision

    async def _check_import(self, name: str, imported: Imported) -> None:
        async with self._add(name, "", imported) as revision:
            await self._check(name, revision)

    async def _register(self, name: str, source: str, imported: Imported, request: Request) -> str:
        table = self._cluster.model_settings
        if max(len(name), len(source)) > MAX_NAME - 64:
            raise ModelError("its path is too long; move it, or link to it")
        limit = MAX_CONFIGURED if table.list_twins(imported.manifest.weights) else MAX_NAMES
        if name not in table.sources and len(table.sources) > limit:
            raise ChoiceError("full", f"a cluster keeps {limit} models at most; `pxd rm` one")
        async with self._add(name, source, imported) as revision:
            await request.check(name, revision)
            if request.created_name:
                with self._store.show_status(name, "copying its files"):
                    paths = await in_thread(copy_into_store, self._disk, imported)
                request.notes += (READ_IN_PLACE.format(path) for path in paths)
            # The user may have overwritten the old files, and then there is no way back to them.
            old = self._cluster.model_settings.entry_of(name)
            for blob in self._disk.required_blobs(old.current if old else ""):
                await in_thread(blob.verify)
            await self._sync.scan()
            await self._move_name(name, source, revision, request)
            self._store.retry_now(revision)
            await self._sync.scan()
        return name

    async def _move_name(self, name: str, source: str, revision: str, request: Request) -> None:
        cluster = self._cluster
        old = cluster.model_settings.entry_of(name)
        weights = self._disk.copies[revision].manifest.weights
        if (
            old
            and revision != old.pulled
            and (variants := cluster.model_settings.variants_of(name))
        ):
            names = ", ".join(variant.name for variant in variants)
            request.notes.append(f"These variants of {name} change with it: {names}.")
        if old and revision != old.current and cluster.model_settings.defaults_of(name).ollama:
            # Since `migrate_variants`, its files have had another name's Modelfile. It begins anew,
            # so that neither a failed update nor a fallback leads back to them.
            old = replace(old, source="", current="", next="")
        # An edited Modelfile needs no test, and `pxd create` means these very files.
        is_edit = old and is_ollama_source(source) and old.weights == weights and not old.next
        if old and old.current and not (is_edit or request.created_name):
            # The files that `--replace` gives up may be those of a fallback.
            is_replacing = request.replace and find_fallback(old, cluster.live_records())
            if revision != old.current or old.is_replacing or is_replacing:
                await self._update(old, source, revision, request)
                return
        if request.command == "pull":
            await self._keep_whole(name, revision, request)
        if old and old.current and os.path.isabs(source) and not await self._has_moved(old):
            source = old.source
        if old is None or (old.current, old.next, old.source) != (revision, "", source):
            await self._claim(updates.point_to(old, self._stamp(), name, source, revision), request)
        else:
            await self._claim(old, request)

    async def _has_moved(self, entry: ModelEntry) -> bool:
        """Whether a model's path is of no use any more, here or on another machine."""
        copies = copies_of(entry.current, self._cluster.live_records())
        users = {node for node, copy in copies.items() if copy.external_bytes}
        is_gone = os.path.isabs(entry.source) and not await in_thread(os.path.exists, entry.source)
        return is_gone and users <= {self._cluster.me}

    def _stamp(self) -> int:
        return next_stamp(self._cluster.now(), self._cluster.model_settings.names)

    async def _keep_whole(self, name: str, revision: str, request: Request) -> None:
        """Have this node keep all files. A split model that does not fit stays split."""
        await self._sync.scan()
        needed = self._disk.holdings().required_bytes(Want(Priority.PULL, name, revision, "all"))
        room = disk_budget(self._cluster.record, revision)
        if needed <= room:
            await self._sync.change_disk(self._set_whole, [revision], True)
            self._sync.wake()
        elif is_complete(revision, self._cluster.live_records()):
            request.notes.append(STAYS_SPLIT.format(name))
        else:
            advice = "free some, or use `pxd pin`, with which each machine stores only its layers"
            raise space.no_room_error(name, needed, room, advice)

    def _set_whole(self, revisions: Iterable[str], is_whole: bool) -> None:
        for revision in revisions:
            if copy := self._disk.copies.get(revision):
                self._disk.save(replace(copy, is_whole=is_whole))
            for blob in self._disk.blobs_of(revision):
                blob.forget_lost_loan()

    async def _update(self, old: ModelEntry, source: str, revision: str, request: Request) -> None:
        cluster = self._cluster
        name = old.name
        is_pull = request.command == "pull"
        records = cluster.live_records()
        awaits_test = (old.phase, old.next) == (Phase.TESTING, revision)
        if awaits_test and is_complete(revision, records) and not request.replace:
            if is_pull:
                await self._keep_whole(name, revision, request)
            await self._claim(old, request)
            return
        # A machine that is away may have the rest of the old files.
        is_away = self._is_on_absent_machine(name)
        current = old.current
        has_old_files = is_away or is_complete(current, records)
        if not has_old_files and is_complete(old.served, records):
            # An update that still awaits its test is all there is to go back to.
            old = updates.end_test(old, old.served, "")
            has_old_files = True
        keep_old = has_old_files and revision != old.current and not request.replace

        holdings = self._disk.holdings()
        whole = Want(Priority.PULL, name, revision, "all")
        missing = holdings.missing(whole)
        replaced = {old.next} if keep_old else {old.next, *holdings.revisions_of(old)}
        needed = holdings.required_bytes(whole)
        takes_all = is_pull and needed <= disk_budget(cluster.record, revision, replaced)
        num_layers = len(holdings.layouts[revision].layers)
        planned = cluster.get_model_plan(name)
        shares = updates.assign_shares(
            old, num_layers, planned, records, cluster.me, takes_all=takes_all or not missing
        )
        await self._check_room(old, revision, shares, keep_old=keep_old)
        if takes_all:
            await self._sync.change_disk(self._set_whole, [revision], True)
        elif is_pull:
            await self._sync.change_disk(self._set_whole, holdings.revisions_of(old), False)
            request.notes.append(STAYS_SPLIT.format(name))
        if (latest := cluster.model_settings.entry_of(name)) and latest.current != current:
            raise ModelError("it was updated or removed meanwhile; try again")
        entry = updates.begin_update(
            old, self._stamp(), source, revision, shares, keep_old=keep_old, is_here=not missing
        )
        await self._claim(entry, request)
        request.notes.append(f"There is a newer revision of {name}, which replaces this one.")
        if keep_old:
            request.notes.append("The old files stay until it has loaded and passed its self-test.")

    async def _check_room(
        self, old: ModelEntry, revision: str, shares: tuple[Share, ...], *, keep_old: bool
    ) -> None:
        """Raise `ChoiceError` unless each node has room for its share of an update."""
        holdings = self._disk.holdings()
        all_chunks = holdings.copies[revision].manifest.all_chunks
        offers = await self._store.sources.find_offers(all_chunks.masks)
        wanted: defaultdict[str, Chunks] = defaultdict(Chunks)
        for share in shares:
            layout = holdings.layouts[revision]
            wanted[share.node] |= layout.chunks(share.start, share.end, vision=True)
        shortages = []
        fits_alone = True
        for record in self._cluster.live_records():
            offered = Chunks({key: offer.mask for key, offer in offers.get(record.id, {}).items()})
            present = holdings.present if record.id == self._cluster.me else offered
            needed = (wanted[record.id] - present).num_bytes
            # An earlier update that is still under way goes in any case.
            room_beside = disk_budget(record, revision, replaced={old.next})
            same_name = {copy.revision for copy in record.models if copy.name == old.name}
            room_alone = disk_budget(record, revision, replaced=same_name)
            room = room_beside if keep_old else room_alone
            fits_alone &= needed <= room_alone
            if needed > room:
                shortages.append(f"{record.name} lacks {format_disk_size(needed - room)}")
        if not fits_alone:
            raise ChoiceError(
                "full",
                f"no space left for the update of {old.name}: {', '.join(shortages)}. Start all "
                f"machines that have a part of it, or {space.ADVICE}",
            )
        if shortages:
            raise ChoiceError(
                "no_room_for_both",
                f"there is no room for the update of {old.name} beside its old files: "
                f"{', '.join(shortages)}. `pxd pull {shlex.quote(old.name)} --replace` deletes "
                "those first: the model is then unavailable until the update has arrived, and "
                "there is no way back",
            )

    async def _pull_merged(
        self, requested: str, request: Request, show: Callable[[str], None]
    ) -> str:
        """Merge a LoRA adapter into its base model. The result is a model of its own."""
        model, adapter = split_adapter(requested)

        async def check_base(name: str, revision: str) -> None:
            check_mergeable(self._disk, revision)
            await self._check(name, revision)

        async with open_merge(self._store, self._merge, adapter) as merge:
            base = await self.pull(model, Request("pin", check_base, notes=request.notes))
            source = join_adapter(base, adapter)
            table = self._cluster.model_settings
            taken = table.sources | {variant: variant for variant in table.variants}
            if request.merged_name:
                name = check_merged_name(source, request.merged_name, taken)
            else:
                name = self.find(source) or shortest_unique_name(source, taken)
            base_revision = table.revision_of(base) or self._store.revision(base)
            inputs = await merge.digest_inputs(base_revision)
            earlier = self._disk.copies.get(table.revision_of(name))
            is_unchanged = earlier is not None and earlier.manifest.merged_from == inputs
            if is_unchanged and is_complete(table.revision_of(name), self._cluster.live_records()):
                return await self.keep(name, request)

            output = await merge.run(base, base_revision, show)
            show("storing it")
            imported = await self.import_scratch(output, merged_from=inputs)
            return await self._register(name, source, imported, request)

    async def cancel(self, requested: str) -> str:
        """Give up a download or an update, and return the model's name."""
        was_looking = self.cancel_lookups("pull", requested) | self.cancel_lookups("pin", requested)
        name = self.find(requested) or requested
        old = self._cluster.model_settings.entry_of(name)
        if old and old.next:
            entry = updates.point_to(old, self._stamp(), name, old.source, old.current)
            await self._store.set_entry(entry)
        elif old and not old.is_replacing and self._is_downloading(old):
            await self._sync.change_disk(self._set_whole, [old.current], False)
            if self._is_first_download(old):
                await self.remove(name)
            self._sync.wake()
        elif not was_looking:
            raise ChoiceError(
                "bad_model", f"{name} has no pull to cancel; `pxd rm` deletes a model"
            )
        await self._sync.scan()
        return name

    def retry(self, name: str) -> None:
        """End the pauses between the failed tries of a model's downloads."""
        for want in self._sync.attempts:
            if want.model == name:
                self._store.retry_now(want.revision)

    def _is_downloading(self, entry: ModelEntry) -> bool:
        copy = self._disk.copies.get(entry.current)
        want = Want(Priority.PULL, entry.name, entry.current, "all")
        holdings = self._disk.holdings()
        lacks_files = bool(copy and copy.is_whole and holdings.missing(want))
        return lacks_files and not holdings.has_lost_files(entry.current)

    def _is_first_download(self, entry: ModelEntry) -> bool:
        """Whether nothing else is lost with it. A pull also copies a model, and repairs one."""
        cluster = self._cluster
        have_run = cluster.plan.preferred if cluster.plan else {}
        known = {*have_run, *cluster.model_settings.choice.names}
        known.update(model.name for gone in cluster.record.former_members for model in gone.models)
        has_others = any(claim.node != cluster.me for claim in entry.claims)
        is_usable = is_complete(entry.current, cluster.live_records())
        return not (entry.name in known or has_others or is_usable)

    async def remove(self, name: str) -> None:
        """Free a name, and those of its variants. Each node then deletes its files."""
        old = self._cluster.model_settings.entry_of(name)
        source = old.source if old else ""
        await self._store.set_entry(updates.point_to(old, self._stamp(), name, source, ""))

    async def free_copy(self, name: str) -> int:
        """Drop this node's weights of a model, if other nodes have them. Return the bytes freed.

        It keeps the layers that it runs or stands by with, and so accepts a pinned model. The model
        no longer counts as pulled here. Raises `ChoiceError` if nothing can be freed.
        """
        entry = self._cluster.model_settings.entry_of(name)
        holdings = self._disk.holdings()
        revisions = holdings.revisions_of(entry) if entry else []
        pulled = [revision for revision in revisions if holdings.copies[revision].is_whole]
        paths = {blob.own_path for key in revisions for blob in self._disk.blobs_of(key)}
        before = await in_thread(space.used_bytes, paths)
        own = union(map(holdings.weights_of, revisions)) & holdings.own
        await self._sync.change_disk(self._set_whole, revisions, False)
        self._sync.wake()
        await self._sync.drop(Priority.STANDBY, lambda parts: union(parts) & own)
        if own and own <= self._disk.holdings().own:
            await self._sync.change_disk(self._set_whole, pulled, True)
            raise ChoiceError(
                "in_use",
                "it runs these layers, stands by with them, or has the only copy online. `pxd pull "
                f"{shlex.quote(name)}` on another machine copies them, and "
                f"`pxd rm {shlex.quote(name)}` removes the model",
            )
        await self._sync.scan()
        return max(0, before - await in_thread(space.used_bytes, paths))
