"""Downloads the models that users add to this node, even if the cluster does not serve them.

This is `pxd pull` and `pxd rm`. `add` checks a model and saves its name, so the download resumes
after a restart. `run` starts one task for each model, which retries until all files are here. A
model's view (`PulledModelView`) is its state as clients see it: "fetching", "failed" or "here".

Invariants:
- An update from the hub is downloaded first. Then the name switches, and then the old files go.
- `remove` waits for the model's task to end before it deletes files.

`tests/serving/model_manager/test_downloads.py` tests retries, and when the name switches.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

import msgspec
import trio

from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_names import shortest_unique_name
from pxd.cluster.model_spec import Revision
from pxd.cluster.records import MAX_MODELS, NodeRecord
from pxd.control.inputs import inputs_from_records
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.models.describe import describe_files
from pxd.models.errors import ChecksumError, MergeError, ModelError, NoSuchModel
from pxd.models.hub.hub_cache import delete_commit
from pxd.models.store.disk_space import check_disk
from pxd.models.store.library import ModelLibrary, RemovalResult
from pxd.models.store.model_store import missing_bytes
from pxd.planning.context import MIN_CONTEXT, can_hold_model
from pxd.serving.cluster import ChangeSignal, Cluster
from pxd.serving.model_manager.inventory import Inventory
from pxd.serving.model_manager.name_resolution import assign_name
from pxd.serving.model_manager.peers.fetch_chunks import Progress
from pxd.serving.model_manager.source import ModelSource
from pxd.serving.model_manager.specs import DescribedModel, ModelSpecs
from pxd.serving.model_manager.threads import in_thread
from pxd.views.status_types import PulledModelView

log = logging.getLogger("pxd.serving.downloads")

RETRY_S = 60.0
MERGE_RETRY_S = 600.0
"""Time until the next try after merging an adapter failed, which uses the whole machine."""

MAX_ADDED = MAX_MODELS - 8
"""The node's record must also hold the models that are served."""

SetRevision = Callable[[str, Revision], Awaitable[None]]
"""Sets the revision that a model's name refers to, for the whole cluster."""


@dataclass
class _DownloadTask:
    cancel_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    finished: trio.Event = field(default_factory=trio.Event)


class Downloads:
    """Keeps the models that users added."""

    def __init__(
        self,
        cluster: Cluster,
        models: ModelSource,
        specs: ModelSpecs,
        library: ModelLibrary,
        inventory: Inventory,
        set_revision: SetRevision,
    ) -> None:
        self._set_revision = set_revision
        self._pending_revisions = {
            name: Revision(*fields) for name, fields in cluster.state.updates.items()
        }
        """A name keeps its old revision until all of the new one is here."""
        self._cluster = cluster
        self._models = models
        self._specs = specs
        self._library = library
        self._inventory = inventory
        self._views = {
            name: PulledModelView(name=name, state="fetching") for name in cluster.state.added
        }
        self._tasks: dict[str, _DownloadTask] = {}
        self._download_requested = ChangeSignal()
        self._retry_now = ChangeSignal()
        self._views_changed = ChangeSignal()
        self._lock = trio.Lock()
        """Serializes adding and removing names, since both wait while they save the list."""

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._views)

    def views(self) -> list[PulledModelView]:
        return [self._views[name] for name in sorted(self._views)]

    async def run(self, *, task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED) -> None:
        """Fetch added models that are not here yet, until cancelled."""
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                event = self._download_requested.event
                for name, view in self._views.items():
                    if view.state == "fetching" and name not in self._tasks:
                        self._tasks[name] = _DownloadTask()
                        nursery.start_soon(self._download_with_retries, name)
                await event.wait()

    async def add(
        self, requested: str, merged_name: str = "", *, hub_only: bool = False
    ) -> PulledModelView:
        """Check a model, and start to download all of it. Raises `ChoiceError`.

        Args:
            requested: What the user typed: a name, a path or a hub id.
            merged_name: What to call the result, if `requested` includes a LoRA adapter.
            hub_only: Ignore the models that Ollama and other programs keep on this machine.
        """
        notes: list[str] = []
        try:
            source = await self._models.locate(requested, hub_only=hub_only, notes=notes)
            async with (
                assign_name(self._cluster, source, merged_name, typed=requested) as name,
                self._inventory.protect_revisions(name),
            ):
                revision = await self._models.choose(name, update=True)
                model = await self._specs.check(name, revision)
                if name not in self._tasks:  # A running download has reserved its space.
                    await in_thread(self._check_disk, name, revision)
                if model:
                    notes += await in_thread(
                        _memory_notes, name, model, self._cluster.live_records()
                    )
                await self._set_or_defer_revision(name, revision, notes)
        except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
            error_names_model = isinstance(error, NoSuchModel)
            message = (
                str(error)
                if error_names_model
                else f"{shortest_unique_name(requested)} is not available: {error}"
            )
            raise ChoiceError("bad_model", " ".join((*notes, message))) from error
        async with self._lock:
            view = await self._start_download(name)
        return msgspec.structs.replace(view, notes=tuple(notes))

    async def _set_or_defer_revision(self, name: str, revision: Revision, notes: list[str]) -> None:
        """Point `name` to `revision`. An update from the hub takes effect only after its download,
        which `notes` gets a sentence about."""
        current = self._cluster.model_settings.revision_of(name)
        if current.commit and revision.commit and not current.matches(revision):
            notes.append(f"Hugging Face has a newer revision of {name}, which replaces this one.")
            self._pending_revisions[name] = revision
            await self._save_state({*self.names})
        else:
            self._pending_revisions.pop(name, None)
            await self._set_revision(name, revision)

    def _check_disk(self, name: str, revision: Revision) -> None:
        """Raise `DiskFull` unless the rest of a model fits into its copy here. Blocks."""
        directory = self._library.find_preferring(name, revision)
        if directory is not None and (absent := describe_files(directory).incomplete_tensors):
            advice = "free some, or use `pxd pin`, with which each machine stores only its layers"
            check_disk(name, directory, missing_bytes(directory, absent), advice)

    async def _start_download(self, name: str) -> PulledModelView:
        if name not in self._views:
            if len(self._views) >= MAX_ADDED:
                message = f"a node keeps {MAX_ADDED} models at most; `pxd rm` one of them"
                raise ChoiceError("full", message)
            await self._save_state({*self.names, name})
            self._views[name] = PulledModelView(name=name, state="fetching")
            self._inventory.invalidate(name)
        elif self._views[name].state != "fetching":
            # Also if all files were here before: users delete files.
            self._update_view(name, state="fetching", reason="")
            self._retry_now.notify()
        self._download_requested.notify()
        return self._views[name]

    async def wait_until_complete(self, name: str) -> None:
        """Wait until an added model is here. Raises `ChoiceError` if that fails."""
        while (view := self._views.get(name)) and view.state == "fetching":
            await self._views_changed.event.wait()
        if view is None or view.state == "failed":
            reason = view.reason if view else "it has since been removed"
            raise ChoiceError("bad_model", f"{name} is not available: {reason}")

    def check_not_in_use(self, name: str) -> None:
        """Raise `ChoiceError` if this node needs the model's files now."""
        if any(stage.model == name for stage in self._cluster.record.stages):
            message = f"it is loaded; `pxd stop {name}` first"
            raise ChoiceError("in_use", message)

    async def remove(self, name: str) -> RemovalResult:
        """Remove the model with exactly that name from this node. Raises `ChoiceError`."""
        async with self._lock:
            self.check_not_in_use(name)
            self._views.pop(name, None)
            self._pending_revisions.pop(name, None)
            self._views_changed.notify()
            if task := self._tasks.get(name):
                task.cancel_scope.cancel()
                await task.finished.wait()
            # Files are deleted by model name. A download that has just begun gets one in a scan.
            await self._inventory.refresh(name)
            try:
                deleted = await trio.to_thread.run_sync(self._library.remove, name)
            except OSError as error:
                raise ChoiceError("storage", f"its files cannot be deleted: {error}") from error
            await self._inventory.drop(name)
            # Only now: deleting the files may be what frees space on a full disk.
            await self._save_state({*self.names})
            return deleted

    async def _save_state(self, names: set[str]) -> None:
        try:
            sources = dict(self._cluster.local_sources)
            updates = {
                name: (revision.fingerprint, revision.commit, revision.files_digest)
                for name, revision in self._pending_revisions.items()
            }
            await self._cluster.save(
                added=tuple(sorted(names)),
                updates=updates,
                local_sources=sources,
            )
        except OSError as error:
            raise ChoiceError("storage", f"this node cannot save the change: {error}") from error

    async def _download_with_retries(self, name: str) -> None:
        task = self._tasks[name]
        with task.cancel_scope:
            while (retry_delay := await self._fetch(name)) is not None:
                event = self._retry_now.event
                with trio.move_on_after(retry_delay):
                    await event.wait()
        del self._tasks[name]
        task.finished.set()

    async def _fetch(self, name: str) -> float | None:
        """Fetch a model. Returns the seconds until the next try; None if it is complete."""

        def progress(done: float, text: str = "") -> None:
            self._update_view(name, state="fetching", progress=done, reason=text)

        try:
            await self._fetch_revision(name, progress)
        except (ModelError, OSError, ChoiceError) as error:
            log.error("%s cannot be downloaded: %s", name, error)
            self._update_view(name, state="failed", reason=str(error))
            if isinstance(error, ChecksumError):
                return math.inf  # Each try would read all of it, and only its user can repair it.
            return MERGE_RETRY_S if isinstance(error, MergeError) else RETRY_S
        self._update_view(name, state="here", progress=1.0, reason="")
        return None

    async def _fetch_revision(self, name: str, progress: Progress) -> None:
        """Fetch the wanted revision, and switch the name to it. Repeat if another pull asks for a
        different revision in the meantime."""
        cluster = self._cluster
        fetched = None
        while True:
            wanted = self._pending_revisions.get(name, cluster.model_settings.revision_of(name))
            if wanted == fetched:
                break
            await self._models.fetch_verified(
                name, wanted.fingerprint, 0, None, progress, commit=wanted.commit
            )
            fetched = wanted
        if self._pending_revisions.pop(name, None):
            replaced = cluster.model_settings.revision_of(name).commit
            await self._set_revision(name, wanted)
            await self._save_state({*self.names})
            if replaced != wanted.commit:
                await in_thread(delete_commit, cluster.sources_of(name)[0], replaced)
        await self._inventory.refresh(name)

    def _update_view(self, name: str, **changes: object) -> None:
        if name in self._views:
            self._views[name] = msgspec.structs.replace(self._views[name], **changes)
            self._views_changed.notify()


def _memory_notes(name: str, model: DescribedModel, nodes: Iterable[NodeRecord]) -> list[str]:
    """Warn of a model that cannot be loaded now. It is pulled anyway: more machines may join."""
    cost = model.cost
    context = 0 if cost.encoder else min(MIN_CONTEXT, cost.context)
    inputs = inputs_from_records(name, cost, nodes, context)
    if not inputs.offers or can_hold_model(inputs):
        return []
    unsplit = f", and {model.description.unsupported}" if model.description.unsupported else ""
    return [
        f"Warning: {name} does not fit on the machines that are online{unsplit}. "
        f"`pxd rm {name}` cancels the pull."
    ]
