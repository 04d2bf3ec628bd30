"""Fills files with chunks from other programs on this machine, from peers, or from the hub."""

import math
import shlex
from pathlib import Path
from weakref import WeakValueDictionary

import trio

from pxd.models.errors import ModelError
from pxd.store.cluster_view import ClusterView
from pxd.store.core.chunks import Chunks
from pxd.store.core.manifest import File
from pxd.store.core.wants import (
    Want,
)
from pxd.store.disk.blob import Blob
from pxd.store.disk.disk import Disk
from pxd.store.importers.local import find_on_this_machine
from pxd.store.threads import in_thread
from pxd.store.transfer.attempt import Attempt
from pxd.store.transfer.sources import HUB, Batch, Offers, Sources
from pxd.views.stored import explain_lost_copy

TURN_S = 20.0
"""After this time, the node's record is updated, and peers are asked again."""


class Transfers:
    def __init__(self, cluster: ClusterView, disk: Disk, sources: Sources) -> None:
        self._cluster = cluster
        self._disk = disk
        self._sources = sources
        self._file_locks = WeakValueDictionary[str, trio.Lock]()
        """Models that share a file fetch it once."""

    async def find_locally(self, files: list[File]) -> bool:
        """Use the files that other programs have on this machine. Return whether there are any."""
        has_found = False
        offers = None
        for file in files:
            paths = await in_thread(find_on_this_machine, file)
            if paths and (blob := self._disk.blobs.get(file.sha256)):
                if file.is_weights and blob.proof != "proven":
                    if offers is None:
                        sha256s = [wanted.sha256 for wanted in files]
                        offers = await self._sources.find_offers(sha256s)
                    await self._sources.learn_proof(blob, offers)
                has_found |= await in_thread(self._adopt, blob, file, paths)
        return has_found

    def _adopt(self, blob: Blob, file: File, paths: list[Path]) -> bool:
        """Use the first of `paths` that has the file's bytes. Return whether one has."""
        for path in paths:
            try:
                if file.is_weights and blob.borrow_unread(path):
                    return True
                hashed = self._disk.hasher.hash(path)
            except OSError:
                continue  # It is fetched instead.
            if hashed.sha256 == file.sha256:
                if file.is_weights:
                    blob.borrow(hashed)
                else:
                    blob.write_whole(hashed.path.read_bytes())
                return True
        return False

    async def transfer(
        self, want: Want, attempt: Attempt, files: dict[str, File], chunks: Chunks, offers: Offers
    ) -> None:
        """Fetch those of `chunks` that peers have or, if there are none, download them."""
        from_peers = []
        from_hub = []
        for file in files.values():
            if not (mask := chunks[file.sha256]):
                continue
            use_hub = want.use_hub and file.hub is not None
            offered = self._sources.choose_peers(file, offers, use_hub=use_hub)
            if masks := {peer: has & mask for peer, has in offered.items() if has & mask}:
                from_peers.append((file, masks))
            elif use_hub:
                from_hub.append((file, {HUB: mask}))
        if not from_peers and not from_hub:
            raise self.explain_missing(want)
        deadline = trio.current_time() + TURN_S
        for file, masks in from_peers or from_hub:
            attempt.repository = file.hub.repository if file.hub and HUB in masks else ""
            async with self._file_locks.setdefault(file.sha256, trio.Lock()):
                # It may have been removed meanwhile.
                if blob := self._disk.blobs.get(file.sha256):
                    seconds = deadline - trio.current_time()
                    await self._transfer_file(attempt, blob, file, masks, offers, seconds)
            if trio.current_time() > deadline:
                return

    async def _transfer_file(
        self,
        attempt: Attempt,
        blob: Blob,
        file: File,
        masks: dict[str, int],
        offers: Offers,
        seconds: float,
    ) -> None:
        masks = {source: mask & ~blob.present for source, mask in masks.items()}
        await self._sources.learn_proof(blob, offers)
        pieces = []

        async def write(batch: Batch) -> None:
            await trio.to_thread.run_sync(blob.write, batch.run, batch.data)
            verb = "downloading" if batch.source == HUB else "fetching"
            attempt.advance(f"{verb} from {self._cluster.name_of(batch.source)}")

        async def collect(batch: Batch) -> None:
            pieces.append(batch.data)
            if batch.run.stop == file.num_chunks:
                await trio.to_thread.run_sync(blob.write_whole, b"".join(pieces))

        if blob.proof == "proven" or file.header_chunks != file.all_chunks:
            await self._sources.stream(blob, file, masks, write, seconds)
        elif any(masks.values()):
            # A small file is compared with its SHA-256 before anything reads it.
            await self._sources.stream(blob, file, {min(masks): file.all_chunks}, collect, math.inf)

    def explain_missing(self, want: Want) -> ModelError:
        source = self._cluster.model_settings.sources.get(want.model, want.model)
        holdings = self._disk.holdings()
        copy = holdings.copies.get(want.revision)
        blobs = self._disk.required_blobs(want.revision)
        if refusal := next((blob.refusal for blob in blobs if blob.refusal), ""):
            return ModelError(refusal)
        entry = self._cluster.model_settings.entry_of(want.model)
        if entry and entry.current and not entry.source:
            return ModelError(explain_lost_copy(want.model))
        if copy and copy.local_source and holdings.has_lost_files(want.revision):
            path = copy.local_source
            if missing := {blob.missing_path for blob in blobs} - {""}:
                what = path if path in missing else f"a file of {path}"
                return ModelError(
                    f"{what} was moved or deleted; put it back, or pull the model from where it "
                    "is now: `pxd pull PATH`"
                )
            return ModelError(
                f"{path} has changed since it was last pulled or pinned, and no online machine "
                f"has the old files; `pxd pull {shlex.quote(path)}` switches to the new ones"
            )
        if copy and any(file.hub for file in copy.manifest.files):
            return ModelError(
                "some of its files are missing, and requests do not start downloads; run "
                f"`pxd pull {shlex.quote(source)}`"
            )
        return ModelError(
            f"no online machine has all files of {want.model}; start the one that has them, or "
            f"pull {source} again"
        )
