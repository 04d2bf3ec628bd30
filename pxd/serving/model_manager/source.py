"""Finds a model's files by its name: on this machine, on other nodes or on the hub.

A model passes through these methods of `ModelSource`, in order:

1. `locate` turns what a user typed into a source: a path, a hub id, or OWNER/REPO:TAG for GGUF.
2. `choose` decides which revision of the files the model's name means.
3. `prepare_metadata` gets the metadata: configuration, tokenizer and the tensors' layout.
4. `fetch_verified` gets the weights of a range of layers, and checks them.

A `Revision` has a fingerprint (of configuration and weights), a files digest (of the tokenizer,
too) and a commit on the hub. Empty fields match anything.

Invariants:
- A request starts no download: pass `hub` and `is_user_request` on to whatever may ask the hub.
- Files of another revision never stand in for the wanted one, even if they are at the same path.
- The locks are not reentrant, and `_merge_adapter` calls `choose`. Call it without holding any.

`tests/serving/model_manager/test_source.py` tests the first two, and the order of sources.
"""

import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import trio

from pxd.cluster.model_names import (
    is_gguf_source,
    split_adapter,
)
from pxd.cluster.model_spec import Revision
from pxd.executors.protocol import ExecutorError
from pxd.models.catalog import (
    unknown_model_advice,
)
from pxd.models.config import ModelConfig
from pxd.models.describe import describe_files, snapshot_commit
from pxd.models.errors import (
    ChecksumError,
    DiskFull,
    DownloadCancelled,
    ModelError,
    NoSuchModel,
)
from pxd.models.hub import hugging_face
from pxd.models.hub.adapter_files import find_adapter
from pxd.models.store.integrity import WeightStamps, verify_weights
from pxd.models.store.library import ModelLibrary
from pxd.models.store.manifest import METADATA_PATTERNS
from pxd.models.template_files import read_templates
from pxd.models.vision import read_image_processor, vision_from_config
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.check_results import CheckResults
from pxd.serving.model_manager.hub_models import HubModels
from pxd.serving.model_manager.merge_runner import MergeRunner
from pxd.serving.model_manager.merged_models import ensure_merged_model
from pxd.serving.model_manager.name_resolution import known_sources
from pxd.serving.model_manager.peers.fetch_chunks import Progress as FetchProgress
from pxd.serving.model_manager.peers.fetch_model import PeerFetcher
from pxd.serving.model_manager.source_resolver import SourceResolver
from pxd.serving.model_manager.stored import stored_models
from pxd.serving.model_manager.threads import in_thread
from pxd.settings import DEMO_MODEL
from pxd.views.progress import CHECKING_WEIGHTS

log = logging.getLogger("pxd.serving.models")


MAX_REPAIRS = 2
_NO_PEERS = "no other node offers it"


class StatusLine:
    """Tells users what this node is doing to prepare a model."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.text = "looking for it"

    def update(self, text: str) -> None:
        self.text = text

    def report_download(self, done: float) -> None:
        """Show the finished fraction of a download. May be called from any thread."""
        self.text = f"downloading, {done:.0%} done"


class ModelSource:
    """Finds models by name. Every method raises `ModelError`.

    It looks on this machine first, then on other nodes, then on the hub. Slow work runs in threads
    and worker processes; concurrent calls for one model do the work once.
    """

    def __init__(
        self,
        cluster: Cluster,
        library: ModelLibrary,
        fetcher: PeerFetcher,
        merge_runner: MergeRunner,
        check: Callable[[str, Revision], Awaitable[object]],
    ) -> None:
        """`check` raises for a model that cannot run, before it is downloaded for a merge."""
        self.check_results = CheckResults(library.checks_dir)
        self.resolver = SourceResolver(cluster, library, fetcher, check)
        self._check = check
        self._library = library
        self._fetcher = fetcher
        self._hub_models = HubModels(cluster, library, fetcher)
        self._merge_runner = merge_runner
        self._cluster = cluster
        self._completed_snapshots: set[Path] = set()
        self._metadata_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        """One for each model, so that concurrent callers fetch its metadata once."""
        self._merge_lock = trio.Lock()
        """Held from looking for a copy with a merged adapter until that copy is stored."""
        self._status_lines: list[StatusLine] = []

    @property
    def status_text(self) -> str:
        """The model that is being described, and the current step; empty if there is none."""
        return (
            f"{self._status_lines[-1].name}: {self._status_lines[-1].text}"
            if self._status_lines
            else ""
        )

    @contextmanager
    def show_status(self, name: str) -> Iterator[StatusLine]:
        """Show a status line for the model during the block, and yield it for updates."""
        status = StatusLine(name)
        self._status_lines.append(status)
        try:
            yield status
        finally:
            self._status_lines.remove(status)

    def revision(self, name: str) -> Revision:
        """Return the revision that the current plan serves, or else the one pinned to the name."""
        model = self._cluster.get_model_plan(name)
        if model and model.spec.fingerprint:
            return model.spec.revision
        return self._cluster.model_settings.revision_of(name)

    async def choose(self, name: str, *, update: bool = False) -> Revision:
        """Pick the revision to use when a user pulls or pins a model, and fetch its metadata.

        A model with a LoRA adapter is merged first. With `update`, look for a newer commit on the
        hub. `_intended_revision` has the order of precedence.
        """
        # Called only to raise for an unusable GGUF file, which later lookups would silently skip.
        await in_thread(self._library.link_gguf, self._cluster.local_sources.get(name, ""))
        wanted = await self._merge_adapter(name)
        async with self._metadata_locks[name]:
            with self.show_status(name) as status:
                if wanted is None:
                    wanted = await self._intended_revision(name, update=update)
                path = await self._find_or_fetch_metadata(
                    name, status, wanted, is_user_request=True
                )
                source = await in_thread(self._library.choose_source, name)
                await in_thread(hugging_face.fetch_mtp_head, source, path, status.report_download)
        return await in_thread(self._library.identify, name, path)

    async def _intended_revision(self, name: str, *, update: bool) -> Revision:
        """Return the revision for `choose`. The first of these that applies wins:

        1. Whatever is in the user's directory on this node: an empty revision, which matches any.
        2. That of a user's directory on another node.
        3. The hub's latest, with `update` or if the cluster has only a part of a GGUF model.
        4. The cluster's current revision.
        """
        if await in_thread(self._library.find_user_directory, name):
            return Revision()
        current = self._cluster.model_settings.revision_of(name)
        originals = self._fetcher.user_directories(name).values()
        if digests := {original.fingerprint for original in originals}:
            if current.files_digest in digests:
                return current
            return Revision(files_digest=min(digests))
        source = await in_thread(self._library.choose_source, name)
        gguf_source = self._hub_models.gguf_source(name)
        if gguf_source and not self._is_complete(name):
            update = True  # The hub may have dropped the commit that has the rest.
        repository = gguf_source.partition(":")[0] or source
        if not (update and current.commit and hugging_face.is_hub_id(repository)):
            return current
        try:
            commit = await in_thread(hugging_face.fetch_latest_commit, repository)
        except ModelError as error:
            log.warning("%s was not updated because Hugging Face is unreachable: %s", name, error)
            return current
        if commit == current.commit:
            return current
        if gguf_source:
            path = await self._hub_models.fetch_headers(name, commit)
        else:
            path = await in_thread(self._download_metadata, source, lambda _: None, commit)
        return await in_thread(self._library.identify, name, path)

    def _is_complete(self, name: str) -> bool:
        """Return whether the online nodes together have all layers of a model."""
        stored = stored_models(self._cluster.live_records(), self._cluster.model_settings)
        return any(model.name == name and model.complete for model in stored)

    async def prepare_metadata(self, name: str, revision: Revision | None) -> tuple[Path, Revision]:
        """Return a directory with everything but the weights, and its revision. `revision` defaults
        to the cluster's."""
        wanted = revision or self.revision(name)
        if await in_thread(self._library.store.find, name) is None:
            await self._merge_adapter(name)
        # This can take long: without a safetensors index file, it downloads the weights too.
        async with self._metadata_locks[name]:
            with self.show_status(name) as status:
                path = await self._find_or_fetch_metadata(name, status, wanted)
        actual = await in_thread(self._library.identify, name, path)
        if not wanted.matches(actual):
            [source, *_] = self._cluster.sources_of(name)
            changed = source if is_gguf_source(source) else path
            raise ModelError(
                f"{changed} has changed since it was last pulled or pinned, and no online "
                f"machine has the old files; `pxd pull {source}` switches to the new ones"
            )
        return path, actual

    async def locate(
        self, requested: str, *, hub_only: bool = False, notes: list[str] | None = None
    ) -> str:
        """Turn what a user typed into a source; see `SourceResolver.resolve`."""
        return await self.resolver.resolve(requested, hub_only=hub_only, notes=notes)

    async def _merge_adapter(self, name: str) -> Revision | None:
        """Merge the adapter that the user gave for a model into a copy, and return its revision.
        Return None if there is no adapter, or if the inputs are unusable and an earlier copy
        remains."""
        model, adapter = split_adapter(self._cluster.local_sources.get(name, ""))
        if not adapter or model == name:
            return None
        store = self._library.store
        with self.show_status(name) as status:
            if self._fetcher.holders(name) and await in_thread(store.find, name) is None:
                status.update("fetching configuration and tokenizer from other nodes")
                await self._fetcher.fetch_metadata(name)
            try:
                status.update(f"looking for the adapter {adapter}")
                directory = await in_thread(find_adapter, adapter)
                base = await self.choose(model)
                await self._check(model, base)
            except (ModelError, ExecutorError) as error:
                if await in_thread(store.find, name) is None:
                    raise
                log.warning("using the existing copy of %s: %s", name, error)
                return None

            def report(done: float, text: str = "") -> None:
                detail = f", {text}" if text else ""
                status.update(f"{model} {done:.0%} downloaded{detail}")

            async def fetch() -> Path:
                return await self.fetch_verified(model, base.fingerprint, 0, None, report)

            async with self._merge_lock:
                files_digest = await ensure_merged_model(
                    store,
                    self._merge_runner,
                    name,
                    base.fingerprint,
                    directory,
                    fetch,
                    status.update,
                )
                return Revision(files_digest=files_digest)

    async def fetch_metadata(self, name: str, revision: Revision | None = None) -> Path:
        """Like `prepare_metadata`, but this neither merges an adapter nor waits for other
        fetches."""
        return await self._find_or_fetch_metadata(
            name, StatusLine(name), revision or self.revision(name)
        )

    async def config(self, name: str, revision: Revision | None = None) -> ModelConfig:
        """Return the configuration of a model of which some node has files. This never asks the
        hub."""
        revision = revision or self.revision(name)
        path = await in_thread(
            self._library.find, name, revision.fingerprint, revision.commit, revision.files_digest
        )
        if path is None and not self.holders(name):
            raise ModelError("no online machine has its files")
        if path is None:
            path = await self._fetcher.fetch_metadata(
                name, revision.fingerprint, revision.files_digest
            )
        return await in_thread(ModelConfig.read, path)

    def holders(self, name: str) -> list[str]:
        """Return the members that have files of a model."""
        return self._fetcher.holders(name)

    async def _find_or_fetch_metadata(
        self, name: str, status: StatusLine, revision: Revision, *, is_user_request: bool = False
    ) -> Path:
        """Return a directory with everything but the weights. For a model that is loaded on demand,
        the hub is used only if a user asked for the model."""
        directory = await in_thread(
            self._library.find, name, revision.fingerprint, revision.commit, revision.files_digest
        )
        if directory is not None:
            if is_user_request or not self._cluster.is_on_demand(name):
                await self._complete_snapshot(name, directory)
            return directory
        peer_error = None
        if self._fetcher.holders(name):
            status.update("fetching configuration and tokenizer from other nodes")
            try:
                return await self._fetcher.fetch_metadata(
                    name, revision.fingerprint, revision.files_digest
                )
            except ModelError as error:
                await self._raise_unless_fallback(name, error)
                peer_error = str(error)
        status.update("fetching configuration and tokenizer")
        try:
            source = await self._fallback_source(
                name, hub=is_user_request or not self._cluster.is_on_demand(name)
            )
            if self._hub_models.gguf_source(name):
                return await self._hub_models.fetch_headers(name, revision.commit)
            return await in_thread(
                self._download_metadata, source, status.report_download, revision.commit
            )
        except DownloadCancelled:
            raise
        except ModelError as error:
            reason = _combine_errors(error, peer_error)
            is_unknown = isinstance(error, NoSuchModel) and not self.holders(name)
            if is_unknown and (unknown := self._suggest_names(name, str(error))):
                raise NoSuchModel(str(await self._error_with_advice(name, unknown))) from error
            raise await self._error_with_advice(name, reason) from error

    def _download_metadata(
        self, source: str, progress: Callable[[float], None], commit: str
    ) -> Path:
        return self._library.link_gguf(source) or hugging_face.fetch_metadata(
            source, progress, commit
        )

    def _suggest_names(self, name: str, reason: str) -> str:
        """Return `reason` with suggestions for a mistyped name; "" for a pinned model or a path."""
        [source, *_] = self._cluster.sources_of(name)
        if name in self._cluster.choice.names or os.path.isabs(source):
            return ""
        known = known_sources(self._cluster).keys() - {name, DEMO_MODEL}
        reason = reason if "/" in source else f"there is no model {name!r}"
        return f"{reason}; {unknown_model_advice(source, sorted(known))}"

    async def _fallback_source(self, name: str, *, hub: bool) -> str:
        """Return where to fetch what no node has. Without `hub`, raises if that is the hub."""
        gguf_source = self._hub_models.gguf_source(name)
        source = gguf_source or await in_thread(self._library.choose_source, name)
        if not hub and (gguf_source or hugging_face.is_hub_id(source)):
            raise ModelError(
                "some of its files are missing, and requests do not start downloads; run `pxd "
                f"pull {source}`"
            )
        return source

    async def _error_with_advice(self, name: str, reason: str) -> ModelError:
        return ModelError(await in_thread(self._library.repair_advice, name) + reason)

    async def _complete_snapshot(self, name: str, directory: Path) -> None:
        """Fetch the other small files of a hub snapshot without a chat template or an image
        processor: other programs fetch only those that they read, and downloads break off."""
        commit = snapshot_commit(directory)
        if not commit or directory in self._completed_snapshots:
            return
        source = await in_thread(self._library.choose_source, name)
        if hugging_face.is_hub_id(source) and await in_thread(_lacks_small_files, directory):
            try:
                await in_thread(hugging_face.fetch_files, source, METADATA_PATTERNS, commit)
            except ModelError as error:
                log.warning("%s may be missing some small files: %s", name, error)
        self._completed_snapshots.add(directory)

    async def _raise_unless_fallback(self, name: str, error: ModelError) -> None:
        """Raise the `error` of a fetch from peers, unless the hub or local files can step in."""
        local_directory = await in_thread(self._library.find_outside_store, name)
        source = await in_thread(self._library.choose_source, name)
        if isinstance(error, DiskFull):
            raise error
        is_on_hub = hugging_face.is_hub_id(source) or self._hub_models.gguf_source(name)
        if local_directory is None and not is_on_hub:
            raise await self._error_with_advice(name, str(error)) from error

    async def fetch_layers(
        self,
        name: str,
        fingerprint: str,
        start: int,
        end: int | None,
        progress: FetchProgress,
        *,
        hub: bool = True,
        commit: str = "",
        use_peers: bool = True,
    ) -> Path:
        """Return a local directory with what layers [start, end) need, and fetch what is missing.

        Args:
            fingerprint: Defaults to the cluster's if empty, as does `commit`.
            end: None means through the last layer.
            hub: If false, only other nodes are asked.
            use_peers: If false, a GGUF model of the hub is downloaded only from there.
        """
        user_directory = await in_thread(self._library.find_user_directory, name)
        revision = self.revision(name)
        fingerprint = fingerprint or revision.fingerprint
        commit = commit or revision.commit
        vision = self._needs_vision(name, end)
        directory = await in_thread(
            self._library.find_layers, name, fingerprint, start, end, commit, vision
        )
        if directory is not None:
            progress(1.0)
            return directory
        # A GGUF model of the hub can mix chunks from other nodes and the hub. For any other model,
        # try the nodes first, and then its source.
        if hub and self._hub_models.gguf_source(name):
            wanted = Revision(fingerprint, commit)
            copy = await self._find_or_fetch_metadata(
                name, StatusLine(name), wanted, is_user_request=True
            )
            return await self._hub_models.fetch_layers(
                name, copy, wanted, start, end, progress, vision=vision, use_peers=use_peers
            )
        peer_error = None
        if self._fetcher.holders(name):
            try:
                return await self._fetcher.fetch_layers(
                    name, fingerprint, start, end, progress, vision
                )
            except ModelError as error:
                await self._raise_unless_fallback(name, error)
                peer_error = str(error)
        source = await in_thread(self._library.choose_source, name)
        is_file = await in_thread(self._library.link_gguf, source) is not None
        if is_file or (user_directory is not None and await in_thread(_is_whole, user_directory)):
            # The user's files are all here, yet were not found above: their fingerprint differs.
            changed = source if is_file else user_directory
            raise ModelError(
                f"{changed} has changed since it was last pulled or pinned, and "
                f"{peer_error or _NO_PEERS}; `pxd pull {changed}` switches to the new files"
            )
        try:
            return await self._fetch_from_source(
                name, await self._fallback_source(name, hub=hub), start, end, commit, progress
            )
        except ModelError as error:
            reason = _combine_errors(error, peer_error)
            raise await self._error_with_advice(name, reason) from error

    def _needs_vision(self, name: str, end: int | None) -> bool:
        """Return whether the first stage's files include the vision encoder. They do if the plan
        uses the encoder, or if the whole model is wanted."""
        model = self._cluster.get_model_plan(name)
        return end is None or bool(model and model.spec.is_known and not model.why_no_images)

    async def fetch_verified(
        self,
        name: str,
        fingerprint: str,
        start: int,
        end: int | None,
        progress: FetchProgress,
        *,
        hub: bool = True,
        commit: str = "",
        force: bool = False,
    ) -> Path:
        """Return the result of `fetch_layers`, after verifying and repairing the weights.
        Files that are unchanged since they last matched are read only if `force` is set."""
        library = self._library
        vision = self._needs_vision(name, end)
        # The hub's cache may be damaged, and then a copy from other nodes, too.
        for attempt in range(MAX_REPAIRS + 1):
            use_peers = attempt < MAX_REPAIRS  # They may have the same bad download.
            directory = await self.fetch_layers(
                name, fingerprint, start, end, progress, hub=hub, commit=commit, use_peers=use_peers
            )
            try:
                with _progress_from_threads(name, progress, CHECKING_WEIGHTS) as report:
                    damaged = await in_thread(
                        verify_weights,
                        directory,
                        start,
                        end,
                        library.digests_dir,
                        report,
                        vision,
                        force,
                    )
            except ChecksumError as error:
                self._cluster.faults.add(name, "model-file", str(error))
                raise
            if not damaged:
                library.clear_damage(name)
                return directory
            library.report_damage(name, damaged)
        raise ChecksumError(
            f"{damaged} keeps getting corrupted: test this node's disk and memory, and any mirror"
        )

    async def weight_stamps(self, directory: Path) -> WeightStamps:
        """Return the current stamps of the weights files in `directory`."""
        return await in_thread(WeightStamps, directory)

    async def _fetch_from_source(
        self,
        name: str,
        source: str,
        start: int,
        end: int | None,
        commit: str,
        progress: FetchProgress,
    ) -> Path:
        """Fetch the layers from the hub, or from local files."""
        text = "downloading from Hugging Face" if hugging_face.is_hub_id(source) else ""
        with _progress_from_threads(name, progress, text) as report:
            vision = self._needs_vision(name, end)
            return await in_thread(
                hugging_face.fetch_layers, source, start, end, report, commit, vision
            )


def _combine_errors(error: ModelError, peer_error: str | None) -> str:
    """Add why other nodes did not send a model, unless that distracts from a failed download."""
    if peer_error is None and not isinstance(error, NoSuchModel):
        return str(error)
    return f"{error}; {peer_error or _NO_PEERS}"


@contextmanager
def _progress_from_threads(
    name: str, progress: FetchProgress, text: str
) -> Iterator[Callable[[float], None]]:
    """Let any thread report progress. After the block, a report raises and so ends its thread."""
    token = trio.lowlevel.current_trio_token()
    is_active = True

    def report(done: float) -> None:
        if not is_active:
            raise ModelError(f"{name} is no longer needed")
        trio.from_thread.run_sync(progress, done, text, trio_token=token)

    try:
        yield report
    finally:
        is_active = False


def _lacks_small_files(directory: Path) -> bool:
    has_encoder = vision_from_config(ModelConfig.read(directory)) is not None
    return not read_templates(directory) or (
        has_encoder and read_image_processor(directory) is None
    )


def _is_whole(directory: Path) -> bool:
    try:
        describe_files(directory)
    except ModelError as error:
        log.info("%s is not used: %s", directory, error)
        return False
    return True
