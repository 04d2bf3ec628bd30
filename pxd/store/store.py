"""Wires up the store of one node, and hands its files to stages and tokenizers."""

import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from pxd.bounds import MAX_NAME
from pxd.cluster.model_entry import ModelEntry, Phase
from pxd.cluster.models_on_disk import MAX_COPY_PROBLEM, HubDownload
from pxd.cluster.plans import ModelPlan, StagePlan
from pxd.cluster.records import MAX_DOWNLOADS
from pxd.cluster.replicated import PRE_JOIN_STAMP
from pxd.cluster.reports import LoadStep
from pxd.models import DEMO_DIRECTORY
from pxd.models.config import ModelConfig
from pxd.models.errors import ModelError, NoSuchModel
from pxd.p2p.network import Network
from pxd.settings import DEMO_MODEL, DataFiles
from pxd.store.checker import Checker
from pxd.store.cluster_view import ClusterView, SetEntry
from pxd.store.core import updates
from pxd.store.core.chunks import CHUNK_BYTES, union
from pxd.store.core.names import name_orphan
from pxd.store.core.wants import Priority, Want, want_layers
from pxd.store.disk.blob import Blob
from pxd.store.disk.disk import Disk, describe_origin
from pxd.store.disk.hashing import hashing_for
from pxd.store.disk.mount import Mount
from pxd.store.disk.space import translate_disk_errors
from pxd.store.disk.stage_files import StageFiles
from pxd.store.inventory import Inventory, describe_demo, proof_state
from pxd.store.sync import DISK_TIMEOUT_S, Sync
from pxd.store.threads import in_thread
from pxd.store.transfer.attempt import Attempt
from pxd.store.transfer.server import FileServer
from pxd.store.transfer.sources import Sources
from pxd.views.progress import CHECKING_WEIGHTS
from pxd.views.stored import explain_no_files

log = logging.getLogger(__name__)

FIRST_SCAN_S = 25.0
"""How long the start of a node waits for a slow disk."""
PROGRESS_S = 0.5
MAX_BUSY_FAILURES = 40
"""After about ten minutes without the hub, a download no longer keeps the machine awake."""
NUM_SPEED_SAMPLES = 15
"""A download's speed is the average of so many seconds."""
REPAIRING = "its download does not match its SHA-256, and is being repaired"

Progress = Callable[[LoadStep, float, str], None]
"""Gets the fraction done of a step, and what is being done."""
OnDamage = Callable[[str, str], Awaitable[None]]
"""Gets the name of a model whose stages may have wrong weights, and the reason."""


class Store:
    """The model files of this node. Methods raise `ModelError`."""

    def __init__(
        self, network: Network, cluster: ClusterView, files: DataFiles, set_entry: SetEntry
    ) -> None:
        self._cluster = cluster
        self.set_entry = set_entry
        self.disk = Disk(files.store, files)
        self.sources = Sources(network, cluster)
        self._server = FileServer(network, cluster, self.disk)
        self._inventory = Inventory(cluster, self.disk)
        self.sync = Sync(
            cluster, self.disk, Mount(files), self.sources, self._server, self._inventory
        )
        self.checker = Checker(cluster, self.disk, self.sources, self.sync)
        self._activities: dict[object, str] = {}
        self._lookups: list[str] = []
        self._num_faults: dict[Blob, int] = {}
        self._layers_before: list[Want] = []
        self._bad_downloads: set[str] = set()
        """The models whose download was found damaged, and is not repaired yet."""

    @property
    def is_transferring(self) -> bool:
        return self._server.is_sending or self.sources.receiver.is_receiving

    @property
    def is_busy(self) -> bool:
        """Whether files are being described, sent, or fetched with some hope of success."""
        attempts = self.sync.attempts.values()
        is_fetching = any(
            not attempt.problem and attempt.num_failures < MAX_BUSY_FAILURES for attempt in attempts
        )
        return is_fetching or self.is_transferring or bool(self._activities)

    @property
    def status_text(self) -> str:
        """The model that is being prepared, and the current step; empty if there is none."""
        return next(reversed(self._activities.values()), "")

    @contextmanager
    def show_status(self, name: str, step: str) -> Iterator[Callable[[str], None]]:
        """Show what is being done to a model during the block. Yields a function to change it."""

        def update(step: str) -> None:
            self._activities[update] = f"{name}: {step}"

        update(step)
        token = hashing_for.set(name)
        try:
            yield update
        finally:
            hashing_for.reset(token)
            del self._activities[update]

    @contextmanager
    def show_lookup(self, name: str) -> Iterator[None]:
        """List a new model among the node's downloads while it is looked up and checked, so that
        any machine can show it, and cancel that."""
        self._lookups.append(name)
        self.sync.wake()
        try:
            yield
        finally:
            self._lookups.remove(name)

    async def run(
        self,
        on_damage: OnDamage,
        *,
        task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run until cancelled. Report the start once the node's record lists its models."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sync.run)
            with trio.move_on_after(FIRST_SCAN_S):
                await self.sync.scanned.wait()
            task_status.started()
            nursery.start_soon(self.checker.run)
            nursery.start_soon(self.checker.scrub)
            nursery.start_soon(self._publish_downloads)
            while True:
                scanned = self.sync.scanned
                await self.report_damage(on_damage)
                await self.advance_names()
                await scanned.wait()

    def revision(self, name: str) -> str:
        """Return the revision that the plan serves, or else the one that the name points to."""
        if name == DEMO_MODEL:
            return describe_demo().revision
        model = self._cluster.get_model_plan(name)
        return (model and model.spec.revision) or self._cluster.effective_settings.revision_of(name)

    def origin(self, revision: str) -> str:
        """Return the path that a user gave for these files here, or else their repository."""
        if (copy := self.disk.copies.get(revision)) is None:
            return ""
        repositories = (file.hub.repository for file in copy.manifest.files if file.hub)
        return copy.local_source or next(repositories, copy.source)

    async def metadata(self, name: str, revision: str = "", *, use_hub: bool = True) -> Path:
        """Return a directory with all of a model but its weights."""
        if not (revision := revision or self.revision(name)):
            raise NoSuchModel(explain_no_files(name))
        use_hub = use_hub and not self._cluster.is_on_demand(name)
        want = Want(Priority.METADATA, name, revision, "metadata", use_hub=use_hub)
        async with self.open(want) as files:
            return files.directory

    async def config(self, name: str, revision: str = "") -> ModelConfig:
        """Return a model's configuration. This never asks the hub."""
        return await in_thread(ModelConfig.read, await self.metadata(name, revision, use_hub=False))

    def open_stage(
        self, model: ModelPlan, stage: StagePlan, progress: Progress, *, reread: bool
    ) -> AbstractAsyncContextManager[StageFiles]:
        want = want_layers(model, stage.start, stage.end, draft=stage.layout.draft_bytes > 0)
        return self.open(want, progress, reread=reread)

    @asynccontextmanager
    async def open(
        self, want: Want, progress: Progress = lambda *_: None, *, reread: bool = False
    ) -> AsyncIterator[StageFiles]:
        """Wait until a want is here and verified, and keep it during the block.

        Files that are unchanged since they last matched are read only with `reread`.
        """
        if want.model == DEMO_MODEL:
            if want.revision != describe_demo().revision:
                raise ModelError(
                    f"this machine has another {DEMO_MODEL}; update pxd on all machines"
                )
            yield StageFiles(DEMO_DIRECTORY)
            return
        if self.sync.disk_problem:
            await self.sync.require_disk()
        with self.sync.hold(want):
            with translate_disk_errors(want.model):
                await self._refresh(want)
                await self._verify(want, progress, reread=reread)
                files = await self._wait_for(want, progress)
            yield files

    async def _refresh(self, want: Want) -> None:
        with trio.move_on_after(DISK_TIMEOUT_S):
            await in_thread(partial(self.disk.refresh, want.revision, to_open=True))
            return
        place = self.origin(want.revision) or want.model
        raise ModelError(f"the disk that holds {place} does not respond; reconnect it")

    async def _verify(self, want: Want, progress: Progress, *, reread: bool = False) -> None:
        blobs = self.disk.blobs_of(want.revision)
        wanted = union(self.disk.holdings().parts_of(want))
        masks = (wanted[blob.file.sha256] if blob.unchecked else blob.present for blob in blobs)
        total = CHUNK_BYTES * sum(mask.bit_count() for mask in masks)
        token = trio.lowlevel.current_trio_token()
        done = 0
        is_waiting = True

        def report(num_bytes: int) -> None:
            nonlocal done
            done += num_bytes
            if is_waiting:
                progress("verify", done / max(total, done), CHECKING_WEIGHTS)

        def on_read(num_bytes: int) -> None:
            token.run_sync_soon(report, num_bytes)

        def verify() -> None:
            for blob in blobs:
                try:
                    blob.verify(on_read)
                    if reread:
                        blob.scrub(on_read)
                    blob.check(wanted[blob.file.sha256], on_read)
                except OSError as error:
                    if blob in self.disk.required_blobs(want.revision):
                        raise
                    log.warning("a draft file cannot be read: %s", error)

        try:
            await in_thread(verify)
        finally:
            is_waiting = False

    async def _wait_for(self, want: Want, progress: Progress) -> StageFiles:
        scanned = self.sync.scanned
        while (files := await self._open_if_ready(want)) is None:
            if error := self.disk.directory_errors.get(want.revision):
                raise ModelError(error)
            if want not in self.sync.attempts and not self.disk.holdings().satisfies(want):
                self.sync.wake()
            self._report_wait(want, progress)
            while not scanned.is_set():
                with trio.move_on_after(PROGRESS_S):
                    await scanned.wait()
                self._report_wait(want, progress)
            await self._verify(want, progress)
            scanned = self.sync.scanned
        progress("fetch", 1.0, "")
        return files

    async def _open_if_ready(self, want: Want) -> StageFiles | None:
        # The model directory may still list as holes the chunks that arrive during the refresh.
        present_before = self.disk.holdings().present
        await self._refresh(want)
        await self.sync.wait_for_deletions()
        holdings = self.disk.holdings()
        holdings = holdings._replace(present=holdings.present & present_before)
        blobs = self.disk.blobs_of(want.revision)
        required = self.disk.required_blobs(want.revision)
        proof = proof_state(required)
        if not holdings.satisfies(want) or not all(blob.is_verified for blob in required):
            return None
        wanted = union(holdings.parts_of(want))
        if any(blob.unchecked & wanted[blob.file.sha256] for blob in required):
            self.sync.wake()  # `_wait_for` checks them after the next scan.
            return None
        # A stage may serve before the proof. What is made of all files would keep their damage.
        if (want.part, proof) in (("layers", "refuted"), ("all", "refuted"), ("all", "unproven")):
            return None
        if not holdings.draft_of(want.revision) <= holdings.present:
            blobs = required
        return await in_thread(StageFiles, self.disk.directory_path(want.revision), blobs)

    def _report_wait(self, want: Want, progress: Progress) -> None:
        """Report how far a want is. Raises `ModelError` if waiting will not help."""
        attempt = self.sync.attempts.get(want, Attempt())
        if attempt.lasting_error and (attempt.problem or want.part == "metadata"):
            raise ModelError(str(attempt.lasting_error))
        done, total = self.measure(want)
        step = attempt.step
        if done == total and (problem := self.proof_problem(want.revision)):
            raise ModelError(problem)
        if proof_state(self.disk.required_blobs(want.revision)) == "refuted":
            step = REPAIRING
        progress("fetch", done / total if want.revision in self.disk.directories else 0.0, step)

    def proof_problem(self, revision: str) -> str:
        attempts = self.checker.attempts(self.disk.required_blobs(revision))
        return next(filter(None, (work.problem for work in attempts)), "")

    def measure(self, want: Want) -> tuple[int, int]:
        """Return the bytes of a want that are here, and all its bytes: at least 1."""
        holdings = self.disk.holdings()
        chunks = union(holdings.parts_of(want))
        copy = holdings.copies.get(want.revision)
        if copy is None or not chunks:
            return 0, 1
        return copy.manifest.size_of(chunks & holdings.present), copy.manifest.size_of(chunks)

    def retry_now(self, revision: str) -> None:
        """Forget past failures, because a user has asked again."""
        fetches = [work for want, work in self.sync.attempts.items() if want.revision == revision]
        for attempt in (*fetches, *self.checker.attempts(self.disk.blobs_of(revision))):
            attempt.advance("")
        self.disk.without_draft = {key for key in self.disk.without_draft if key[0] != revision}
        self.sync.wake()

    def withdraw_tools(self, revision: str) -> None:
        """Stop listing `tools` among the capabilities of these files."""
        self._inventory.revisions_without_tools.add(revision)
        self.sync.wake()

    async def report_damage(self, on_damage: OnDamage) -> None:
        """Report the files that have turned out wrong, and have the lost layers fetched again."""
        num_faults = {blob: blob.num_faults for blob in self.disk.blobs.values()}
        damaged = {blob for blob in num_faults if num_faults[blob] > self._num_faults.get(blob, 0)}
        self._num_faults = num_faults
        for want in self._layers_before:
            if not damaged.isdisjoint(self.disk.blobs_of(want.revision)):
                self.sync.repairs.add(want)
                self.sync.wake()
        self._layers_before = [
            Want(Priority.PULL, copy.name, copy.revision, "layers", *layers, not copy.lacks_vision)
            for copy in self._cluster.record.models
            for layers in copy.layer_ranges
        ]
        for entry in self._cluster.effective_settings.names:
            blobs = self.disk.required_blobs(entry.served)
            for blob in damaged.intersection(blobs):
                if blob.proof == "refuted":
                    self._bad_downloads.add(entry.name)
                await on_damage(
                    entry.name, f"{describe_origin(blob.file)} did not match its digest"
                )
            # Bytes that changed on the disk stay reported after their repair: it may be failing.
            is_repaired = entry.name in self._bad_downloads and proof_state(blobs) == "proven"
            if is_repaired or not entry.current:
                self._bad_downloads.discard(entry.name)
                self._cluster.faults.forget(entry.name, "model-file")

    async def advance_names(self) -> None:
        """Take the steps that need no command. Nodes that take one at once agree on it."""
        cluster = self._cluster
        # An entry can outrun the records that justify it. The leader would then plan an update
        # as if a machine lacked its layers, and move them.
        if cluster.leader in (cluster.me, None):
            for entry in cluster.model_settings.names:
                if (advanced := updates.advance(entry, cluster.live_records())) != entry:
                    await self.set_entry(advanced)
        for entry in cluster.model_settings.names:
            if not entry.weights and (copy := self.disk.copies.get(entry.pulled)):
                await self.set_entry(replace(entry, weights=copy.manifest.weights))
        for revision in self.sync.decision.orphans:
            table = cluster.model_settings
            copy = self.disk.copies.get(revision)
            if copy is None or any(revision in entry.revisions for entry in table.names):
                continue
            name = name_orphan(copy, table)
            log.warning("the files that were pulled as %s are now called %s", copy.name, name)
            # The lowest stamp loses against whatever else the cluster knows by this name.
            entry = ModelEntry(stamp=PRE_JOIN_STAMP, name=name, source=copy.source)
            await self.set_entry(replace(entry, current=revision, lineage=int(revision[:10], 16)))

    def replaced_by(self, model: ModelPlan) -> str:
        """Return the revision that a planned model replaces if it passes its test; else empty."""
        entry = self._cluster.model_settings.entry_of(model.name)
        if entry and entry.phase == Phase.TESTING and entry.next == model.spec.revision:
            return entry.current
        return ""

    async def end_test(self, name: str, revision: str, failure: str) -> None:
        """Complete the update to `revision`, or after a `failure` go back to the old files."""
        entry = self._cluster.model_settings.entry_of(name)
        if entry and (ended := updates.end_test(entry, revision, failure)) != entry:
            if failure:
                log.error("the update of %s has failed, so its old files stay: %s", name, failure)
            await self.set_entry(ended)

    async def _publish_downloads(self) -> None:
        """Keep the record's `downloads` up to date, until cancelled."""
        # For each download, its latest samples of (time in seconds, bytes done).
        history: dict[Want, deque[tuple[float, int]]] = {}
        while True:
            attempts = self.sync.attempts
            wants = {
                want.model: want
                for want, attempt in attempts.items()
                if attempt.repository and not attempt.problem
            }
            history = {
                want: history.get(want, deque(maxlen=NUM_SPEED_SAMPLES))
                for want in list(wants.values())[:MAX_DOWNLOADS]
            }
            downloads = []
            for want, samples in history.items():
                now = trio.current_time()
                done, total = self.measure(want)
                samples.append((now, done))
                then, done_then = samples[0]
                speed = math.ceil(max(0, done - done_then) / (now - then)) if now > then else None
                repository = attempts[want].repository
                error = str(attempts[want].error or "")[:MAX_COPY_PROBLEM]
                downloads.append(HubDownload(want.model, repository, done, total, speed, error))
            errors = {want.model: attempt.error for want, attempt in attempts.items()}
            for name in sorted({*self._lookups} - wants.keys())[: MAX_DOWNLOADS - len(downloads)]:
                error = str(errors.get(name) or "")[:MAX_COPY_PROBLEM]
                downloads.append(HubDownload(name[:MAX_NAME], "", 0, 0, None, error))
            if tuple(downloads) != self._cluster.record.downloads:
                self._cluster.update(downloads=tuple(downloads))
            if not (attempts or downloads):
                await self.sync.scanned.wait()
            await trio.sleep(1.0)
