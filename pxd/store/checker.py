"""Compares the weights with their published SHA-256, also where no machine has a whole file.

The journal of a download has the digests of whatever arrived. So once the cluster has a model, the
node with most of a file streams all of it through SHA-256, storing nothing. If that matches, the
digests of its chunks are the file's *proof*, which the other nodes fetch and compare theirs with.

If it does not, the file is *refuted*, and no stage uses it. The same node then streams the hub's
file. The proof from that shows which chunks are wrong, and only those are dropped.

Stages may load and serve while a file is unproven. A refutation or a damaged chunk therefore also
discards the KV caches of the model's stages, in memory and on disk.
"""

import logging
import math
import time
from collections import defaultdict

import trio

from pxd.cluster.partial_copies import is_complete
from pxd.models.errors import ChecksumError, ModelError
from pxd.models.stamps import DAY_S
from pxd.store.cluster_view import ClusterView
from pxd.store.core.chunks import mask_of
from pxd.store.core.manifest import File
from pxd.store.disk.blob import Blob
from pxd.store.disk.disk import Disk, describe_origin
from pxd.store.disk.hashing import RunningHash
from pxd.store.disk.space import translate_disk_errors
from pxd.store.inventory import proof_state
from pxd.store.sync import Sync
from pxd.store.threads import in_thread
from pxd.store.transfer.attempt import MAX_SILENT_FAILURES, Attempt
from pxd.store.transfer.sources import HUB, Batch, Offers, Sources, offers_of
from pxd.store.transfer.transfers import TURN_S

log = logging.getLogger(__name__)

MAX_MISMATCHES = 3
"""Each costs a whole download, so after so many, only a command starts another."""
SCRUB_AFTER_S = 7 * DAY_S
SCRUB_POLL_S = 1800.0
SCRUB_CPU_SHARE = 0.0025
"""The share of one core that scrubbing takes; enough for some 200 GB a day."""
BUSY_PAUSE_S = 60.0


class _Pass:
    """A file's way through SHA-256. It goes on where it was after a failure."""

    def __init__(self) -> None:
        self.attempt = Attempt()
        self.num_mismatches = 0
        self.hash = RunningHash()
        self.lock = trio.Lock()
        """Revisions may share the file."""

    async def add(self, batch: Batch) -> None:
        await trio.to_thread.run_sync(self.hash.add, batch.data, batch.digests)
        self.attempt.advance("")


class Checker:
    def __init__(self, cluster: ClusterView, disk: Disk, sources: Sources, sync: Sync) -> None:
        self._cluster = cluster
        self._disk = disk
        self._sources = sources
        self._sync = sync
        self._passes: defaultdict[Blob, _Pass] = defaultdict(_Pass)
        self._watched: set[str] = set()

    def attempts(self, blobs: list[Blob]) -> list[Attempt]:
        return [self._passes[blob].attempt for blob in blobs if blob in self._passes]

    def proven_fraction(self, revision: str) -> float:
        blobs = self._disk.blobs_of(revision)
        done = sum(blob.file.num_chunks for blob in blobs if blob.proof == "proven")
        done += sum(self._passes[blob].hash.num_chunks for blob in blobs if blob in self._passes)
        return min(1.0, done / max(1, sum(blob.file.num_chunks for blob in blobs)))

    async def run(self) -> None:
        """Check each revision in a task of its own, so that none waits for another."""
        async with trio.open_nursery() as nursery:
            while True:
                for blob in list(self._passes):
                    if blob.proof == "proven" or self._disk.blobs.get(blob.file.sha256) is not blob:
                        del self._passes[blob]
                for revision in sorted(self._sync.decision.protected - self._watched):
                    self._watched.add(revision)
                    nursery.start_soon(self._watch, revision)
                await self._sync.scanned.wait()

    async def _watch(self, revision: str) -> None:
        """Check the files of a revision that have changed or lack a proof, while it has a name."""
        while revision in self._sync.decision.protected:
            scanned = self._sync.scanned
            before = self._progress(revision)
            try:
                await self._check(revision)
            except OSError as error:
                log.warning("cannot check revision %s: %s", revision[:12], error)
            if self._progress(revision) == before:
                await scanned.wait()
            else:
                self._sync.wake()
        self._watched.remove(revision)

    def _progress(self, revision: str) -> object:
        states = [
            (blob.proof, blob.is_verified, blob.path) for blob in self._disk.blobs_of(revision)
        ]
        return states, self.proven_fraction(revision)

    async def _check(self, revision: str) -> None:
        if (copy := self._disk.copies.get(revision)) is None:
            return
        blobs = self._disk.blobs_of(revision)
        for blob in blobs:
            if not blob.is_verified:
                await in_thread(blob.verify)
        files = {file.sha256: file for file in copy.manifest.files}
        # The user may have pulled a second copy, and then deleted the first.
        lost = (files[blob.file.sha256] for blob in blobs if blob.lost)
        await self._sync.transfers.find_locally([file for file in lost if file.is_weights])
        unproven = [blob for blob in blobs if blob.present and blob.proof != "proven"]
        if not unproven:
            return
        offers = await self._sources.find_offers([blob.file.sha256 for blob in unproven])
        records = self._cluster.live_records()
        copies = (held for record in records for held in record.models if held.revision == revision)
        # What no node wants, such as an unused vision encoder, has to come from the hub.
        has_arrived = is_complete(revision, records) and not any(
            held.missing_bytes and not held.problem for held in copies
        )
        for blob in unproven:
            use_hub = has_arrived and not copy.manifest.draft[blob.file.sha256]
            await self._sources.learn_proof(blob, offers)
            async with self._passes[blob].lock:
                if proof_state([blob]) != "proven" and self._has_most(blob, offers):
                    await self._prove(blob, files[blob.file.sha256], offers, use_hub=use_hub)

    def _has_most(self, blob: Blob, offers: Offers) -> bool:
        mine = blob.present.bit_count(), self._cluster.me
        others = offers_of(blob.file, offers).items()
        return all((offer.mask.bit_count(), peer) < mine for peer, offer in others)

    async def _prove(self, blob: Blob, file: File, offers: Offers, *, use_hub: bool) -> None:
        work = self._passes[blob]
        remaining = mask_of(range(work.hash.num_chunks, file.num_chunks))
        masks = {}
        if blob.proof != "refuted":
            peers = self._sources.choose_peers(file, offers, use_hub=False)
            for node, mask in ({self._cluster.me: blob.present} | peers).items():
                masks[node] = mask & remaining
                remaining &= ~mask
            if remaining and not use_hub:
                return
        if work.attempt.retry_at > trio.current_time():
            return
        try:
            with translate_disk_errors(file.name):
                await self._sources.stream(blob, file, masks | {HUB: remaining}, work.add, TURN_S)
                if work.hash.num_chunks == file.num_chunks:
                    await self._conclude(blob, file, work)
        except ModelError as error:
            if str(error) != str(work.attempt.error):
                log.warning("%s is not verified yet: %s", describe_origin(file), error)
            work.attempt.fail(error)

    async def _conclude(self, blob: Blob, file: File, work: _Pass) -> None:
        if work.hash.whole.hexdigest() == file.sha256:
            await trio.to_thread.run_sync(blob.accept_proof, bytes(work.hash.digests))
            log.info("%s matches its SHA-256", describe_origin(file))
            return
        work.hash = RunningHash()
        work.num_mismatches += 1
        await trio.to_thread.run_sync(blob.refute)
        if work.num_mismatches >= MAX_MISMATCHES:
            error = ChecksumError(
                f"{describe_origin(file)} keeps arriving damaged: check any proxy or mirror, and "
                "this machine's memory; then pull it again"
            )
            failures = MAX_SILENT_FAILURES + 1
            work.attempt = Attempt(error=error, num_failures=failures, retry_at=math.inf)

    async def scrub(self) -> None:
        """Read all files once a week, until cancelled. Bit rot changes no stamp."""
        while True:
            await trio.sleep(SCRUB_POLL_S)
            for blob in self._disk.blobs.values():
                is_due = blob.verified_at < self._cluster.now() - SCRUB_AFTER_S
                if blob.present and is_due and not blob.is_stalled:
                    try:
                        # Cancellation ends the thread at its next pause.
                        await trio.to_thread.run_sync(self._scrub_slowly, blob)
                    except OSError as error:
                        log.warning("%s could not be verified: %s", blob.path, error)

    def _scrub_slowly(self, blob: Blob) -> None:
        last_cpu_time = time.thread_time()

        def throttle(_num_bytes: int) -> None:
            nonlocal last_cpu_time
            cpu_time = time.thread_time()
            trio.from_thread.run(self._pause, (cpu_time - last_cpu_time) / SCRUB_CPU_SHARE)
            last_cpu_time = cpu_time

        blob.scrub(throttle)

    async def _pause(self, seconds: float) -> None:
        """Sleep, then wait until no request runs and no stage loads."""
        await trio.sleep(seconds)
        cluster = self._cluster
        while cluster.is_busy or any(stage.state == "loading" for stage in cluster.record.stages):
            await trio.sleep(BUSY_PAUSE_S)
