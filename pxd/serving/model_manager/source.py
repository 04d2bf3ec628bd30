"""Finds a model's files by its name: on this machine, on other nodes or on the hub.

A model passes through these methods of `ModelSource`, in order:

1. `locate` turns what a user typed into a source: a path, a hub id, or OWNER/REPO:TAG for GGUF.
2. `choose` decides which revision of the files the model's name means.
3. `files` gets the metadata: configuration, tokenizer and the tensors' layout.
4. `fetch_verified` gets the weights of a range of layers, and checks them.

A `Revision` has a fingerprint (of configuration and weights), a files digest (of the tokenizer,
too) and a commit on the hub. Empty fields match anything. A short name, such as qwen3:8b, is one
from pxd's catalog. A holder is another node that has files of a model.
"""

import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import trio

from pxd.cluster.model_choice import served_models
from pxd.cluster.model_names import (
    is_gguf_source,
    join_adapter,
    looks_like_gguf,
    normalize_model_name,
    resolve_model_name,
    split_adapter,
)
from pxd.cluster.model_spec import Revision
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.models.catalog import (
    CatalogEntry,
    asked_for,
    entry_called,
    unknown_model_advice,
    with_repository,
)
from pxd.models.config import ModelConfig
from pxd.models.describe import describe_files, revision_of
from pxd.models.errors import (
    ChecksumError,
    DiskFull,
    DownloadCancelled,
    ModelError,
    NoSuchModel,
)
from pxd.models.file_choice import choose_files, safetensors_for
from pxd.models.gguf.hub_repository import resolve_source
from pxd.models.gguf.linked_directory import why_unusable
from pxd.models.hub import hugging_face
from pxd.models.hub.adapter_files import find_adapter
from pxd.models.store.integrity import WeightStamps, verify_weights
from pxd.models.store.library import ModelLibrary
from pxd.models.store.local_models import find_local
from pxd.models.store.manifest import METADATA
from pxd.models.template_files import read_templates
from pxd.models.vision import read_image_processor, vision_of
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.adapted_copy import adapted
from pxd.serving.model_manager.check_results import CheckResults
from pxd.serving.model_manager.converter import Converter
from pxd.serving.model_manager.hub_models import HubModels
from pxd.serving.model_manager.name_resolution import known_sources, means_gguf
from pxd.serving.model_manager.peers.fetch_chunks import Progress as FetchProgress
from pxd.serving.model_manager.peers.fetch_model import PeerFetcher
from pxd.serving.model_manager.stored import stored_models
from pxd.serving.model_manager.threads import in_thread
from pxd.settings import DEMO_MODEL
from pxd.views.progress import CHECKING_WEIGHTS

log = logging.getLogger("pxd.serving.models")


MAX_REPAIRS = 2
NOBODY = "no other node offers it"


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
        converter: Converter,
        check: Callable[[str, Revision], Awaitable[object]],
    ) -> None:
        """`check` raises for a model that cannot run, before its weights are fetched for a copy."""
        self.check_results = CheckResults(library.checks)
        self.wants_8_bit_kv: set[str] = set()
        """The short names whose files were just chosen on the assumption of an 8-bit KV cache."""
        self._check = check
        self._library = library
        self._fetcher = fetcher
        self._hub_models = HubModels(cluster, library, fetcher)
        self._converter = converter
        self._cluster = cluster
        self._completed_snapshots: set[Path] = set()
        self._metadata_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        """One for each model, so that concurrent callers fetch its metadata once."""
        self._merge_lock = trio.Lock()
        """Held from looking for a copy with a merged adapter until that copy is stored."""
        self._steps: list[Step] = []

    @property
    def describing(self) -> str:
        """The model that is being described, and the current step; empty if there is none."""
        return f"{self._steps[-1].name}: {self._steps[-1].text}" if self._steps else ""

    @contextmanager
    def working_on(self, name: str) -> "Iterator[Step]":
        """Show the model in `describing` during the block. Call the yielded step to set the
        text."""
        step = Step(name)
        self._steps.append(step)
        try:
            yield step
        finally:
            self._steps.remove(step)

    def revision(self, name: str) -> Revision:
        """Return the files that a name means: those of the plan in force, or else the cluster's."""
        model = self._cluster.get_model_plan(name)
        if model and model.spec.fingerprint:
            return model.spec.revision
        return self._cluster.model_settings.revision_of(name)

    async def choose(self, name: str, *, update: bool = False) -> Revision:
        """Return the files that a user means by a name now, and fetch or make what describes them.

        These are the present files of a user's directory, on any node. Otherwise they are the
        cluster's revision, unless there is none or the hub has an `update`. This also checks that a
        copy made here is still like its original.
        """
        # Called only to raise for an unusable GGUF file, which later lookups would silently skip.
        await in_thread(self._library.linked, self._cluster.local_sources.get(name, ""))
        wanted = await self._merge_adapter(name)
        async with self._metadata_locks[name]:
            with self.working_on(name) as step:
                wanted = wanted or await self._intended_revision(name, update=update)
                path = await self._metadata(name, step, wanted, user_asked=True)
                source = await in_thread(self._library.source, name)
                await in_thread(hugging_face.fetch_mtp_head, source, path, step.downloaded)
        return await in_thread(self._library.identify, name, path)

    async def _intended_revision(self, name: str, *, update: bool) -> Revision:
        """Return the revision for `choose`. The first of these that applies wins:

        1. Whatever is in the user's directory on this node: an empty revision, which matches any.
        2. That of a user's directory on another node.
        3. The hub's latest, with `update` or if the cluster has only a part of a GGUF model.
        4. The cluster's current revision.
        """
        if await in_thread(self._library.user_directory, name):
            return Revision()
        current = self._cluster.model_settings.revision_of(name)
        originals = self._fetcher.user_directories(name).values()
        if digests := {original.fingerprint for original in originals}:
            if current.files_digest in digests:
                return current
            return Revision(files_digest=min(digests))
        source = await in_thread(self._library.source, name)
        gguf = self._hub_models.source_of(name)
        if gguf and not self._is_complete(name):
            update = True  # The hub may have dropped the commit that has the rest.
        repository = gguf.partition(":")[0] or source
        if not (update and current.commit and hugging_face.is_hub_id(repository)):
            return current
        try:
            commit = await in_thread(hugging_face.latest_commit, repository)
        except ModelError as error:
            log.warning("%s was not updated because Hugging Face is unreachable: %s", name, error)
            return current
        if commit == current.commit:
            return current
        if gguf:
            path = await self._hub_models.headers(name, commit)
        else:
            path = await in_thread(self._fetch_metadata, source, lambda _: None, commit)
        return await in_thread(self._library.identify, name, path)

    def _is_complete(self, name: str) -> bool:
        """Return whether the online nodes together have all layers of a model."""
        stored = stored_models(self._cluster.live_records(), self._cluster.model_settings)
        return any(model.name == name and model.complete for model in stored)

    async def files(self, name: str, revision: Revision | None) -> tuple[Path, Revision]:
        """Return a directory with everything but the weights, and its revision. `revision` defaults
        to the cluster's."""
        wanted = revision or self.revision(name)
        if await in_thread(self._library.store.find, name) is None:
            await self._merge_adapter(name)
        # Weights without an index come with the metadata. Other models must not wait for those.
        async with self._metadata_locks[name]:
            with self.working_on(name) as step:
                path = await self._metadata(name, step, wanted)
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
        self, asked: str, *, hub_only: bool = False, notes: list[str] | None = None
    ) -> str:
        """Return the source that a user means. No weights are fetched.

        That is a path for a model of another program on this machine, OWNER/REPO:TAG for a GGUF
        file on the hub, and a repository for a short name. Anything else is returned unchanged.

        Args:
            hub_only: Leaves out the models of other programs.
            notes: Gets a sentence for each choice that was made for the user.
        """
        notes = [] if notes is None else notes
        model, adapter = split_adapter(asked)
        if adapter:
            if not means_gguf(self._cluster, model):
                model = await self.locate(model, notes=notes)
            if means_gguf(self._cluster, model):
                raise ModelError("--adapter needs the model's safetensors instead of a GGUF file")
            return join_adapter(model, adapter)
        known = resolve_model_name(asked, known_sources(self._cluster))
        # In order of precedence: a path, a model that the cluster knows, another program's model on
        # this machine, the catalog, and the hub.
        may_be_file = looks_like_gguf(asked) or entry_called(asked) is not None
        if os.path.isabs(asked) or (known and not may_be_file):
            return asked
        # Users delete GGUF files, and may want the model again.
        if known and await self._has_files(known):
            return known  # It keeps its source.
        if local_model := await in_thread(partial(find_local, asked, hub_only=hub_only)):
            is_in_catalog = entry_called(asked) is not None
            why = await self._why_unusable(local_model.source, asks_executor=is_in_catalog)
            if not why:
                return local_model.source
            note = (
                f"{local_model.program} has {local_model.name}, but pxd cannot run that file: {why}"
            )
            if entry_called(asked) is None and "/" not in asked:
                raise ModelError(f"{note}; {unknown_model_advice(asked, ())}")
            log.warning("%s", note)
            notes.append(f"{note}. Using the model from Hugging Face instead.")
        if entry := entry_called(asked):
            return await self._source_for_entry(entry, notes)
        return await self._resolve_on_hub(asked, notes)

    async def _resolve_on_hub(self, asked: str, notes: list[str]) -> str:
        """Return the source of the GGUF file that `asked` means on the hub, or else `asked`."""
        name = with_repository(normalize_model_name(asked))
        if not hugging_face.is_hub_id(name.partition(":")[0]):
            if "/blob/" in name or "/resolve/" in name:
                raise ModelError(
                    "only addresses on the main branch at huggingface.co can be pulled"
                )
            return asked
        try:
            source = await in_thread(resolve_source, name)
        except ModelError:
            if looks_like_gguf(name):
                raise
            return name  # It probably has safetensors, whose download reports the error.
        if source.lower() != asked.lower():
            notes.append(f"Using {source}.")
        return await self._prefer_cached(source)

    async def _prefer_cached(self, source: str) -> str:
        """Prefer a file that another program has downloaded into the hub's cache."""
        cached = await in_thread(partial(find_local, source, hub_only=True))
        if cached and not await in_thread(why_unusable, cached.source):
            return cached.source
        return source

    async def _source_for_entry(self, entry: CatalogEntry, notes: list[str]) -> str:
        """Return the source for a short name. A name keeps its files, though nodes come and go."""
        chosen = served_models(self._cluster.choice)
        known = known_sources(self._cluster)
        if name := asked_for(entry.name, chosen):
            return chosen[name]
        name = asked_for(entry.name, known)
        if name and await self._has_files(name):
            return name
        nodes = [node for node in self._cluster.live_records() if node.devices and not node.drained]
        choice = await in_thread(choose_files, entry, nodes)
        repository = choice.repository
        self.wants_8_bit_kv.discard(entry.name)
        if not repository.is_gguf:
            return repository.id
        try:
            # Only a file that is gone is a reason to change the format; a network error is not.
            source = await in_thread(resolve_source, repository.id)
        except NoSuchModel as error:
            fallback = await in_thread(safetensors_for, entry, nodes)
            if fallback.lacks_chat_template:
                raise
            other = fallback.id
            notes.append(f"Using {other} because {repository.id} is unavailable: {error}.")
            return other
        if (
            choice.kv_bits == 8
            and self._cluster.model_settings.for_model(entry.name).kv_bits is None
        ):
            self.wants_8_bit_kv.add(entry.name)
            notes.append(
                "To save memory, its KV cache gets 8 bits if the engine supports that; "
                f"`pxd set {entry.name} --kv-bits 16` changes it."
            )
        why = ""
        if repository != entry.gguf[0]:
            why = " because a larger quantization does not suit these machines"
        notes.append(f"Using {repository.id}{why}.")
        return await self._prefer_cached(source)

    async def _why_unusable(self, source: str, *, asks_executor: bool) -> str:
        """Return why pxd cannot run another program's file. Ollama has some for an engine of its
        own."""
        why = await in_thread(why_unusable, source)
        if not why and asks_executor and os.path.isfile(source):
            try:
                await self._check(source, Revision())
            except (ModelError, ExecutorError, ExecutorDied) as error:
                return str(error)
        return why

    async def _has_files(self, name: str) -> bool:
        """Return whether this node or another one has files of a model."""
        return await in_thread(self._library.find, name) is not None or bool(self.holders(name))

    async def _merge_adapter(self, name: str) -> Revision | None:
        """Merge the adapter that the user gave for a model into a copy, and return its revision.
        Return None if there is no adapter, or if the inputs are unusable and an earlier copy
        remains."""
        model, adapter = split_adapter(self._cluster.local_sources.get(name, ""))
        if not adapter or model == name:
            return None
        store = self._library.store
        with self.working_on(name) as step:
            if self._fetcher.holders(name) and await in_thread(store.find, name) is None:
                step("fetching configuration and tokenizer from other nodes")
                await self._fetcher.metadata(name)
            try:
                step(f"looking for the adapter {adapter}")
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
                step(f"{model} {done:.0%} downloaded{detail}")

            async def fetch() -> Path:
                return await self.fetch_verified(model, base.fingerprint, 0, None, report)

            async with self._merge_lock:
                files_digest = await adapted(
                    store,
                    self._converter,
                    name,
                    base.fingerprint,
                    directory,
                    fetch,
                    step,
                )
                return Revision(files_digest=files_digest)

    async def metadata(self, name: str, revision: Revision | None = None) -> Path:
        """Like `files`, but this makes no copy and waits for no other fetch."""
        return await self._metadata(name, Step(name), revision or self.revision(name))

    async def config(self, name: str, revision: Revision | None = None) -> ModelConfig:
        """Return the configuration of a model of which some node has files. This never asks the
        hub."""
        revision = revision or self.revision(name)
        path = await in_thread(
            self._library.find, name, revision.fingerprint, revision.commit, revision.files_digest
        )
        if path is None and not self.holders(name):
            raise ModelError("no online machine has its files")
        path = path or await self._fetcher.metadata(
            name, revision.fingerprint, revision.files_digest
        )
        return await in_thread(ModelConfig.read, path)

    def holders(self, name: str) -> list[str]:
        """Return the members that have files of a model."""
        return self._fetcher.holders(name)

    async def _metadata(
        self, name: str, step: "Step", revision: Revision, *, user_asked: bool = False
    ) -> Path:
        """Return a directory with everything but the weights. For a model that is loaded on demand,
        the hub is used only if a user asked for the model."""
        find = self._library.find
        directory = await in_thread(
            find, name, revision.fingerprint, revision.commit, revision.files_digest
        )
        if directory is not None:
            if user_asked or not self._cluster.is_on_demand(name):
                await self._complete_snapshot(name, directory)
            return directory
        peer_error = NOBODY
        if self._fetcher.holders(name):
            step("fetching configuration and tokenizer from other nodes")
            try:
                return await self._fetcher.metadata(
                    name, revision.fingerprint, revision.files_digest
                )
            except ModelError as error:
                peer_error = await self._raise_unless_fallback(name, error)
        step("fetching configuration and tokenizer")
        try:
            source = await self._fallback_source(
                name, hub=user_asked or not self._cluster.is_on_demand(name)
            )
            if self._hub_models.source_of(name):
                return await self._hub_models.headers(name, revision.commit)
            return await in_thread(self._fetch_metadata, source, step.downloaded, revision.commit)
        except DownloadCancelled:
            raise
        except ModelError as error:
            reason = _with_peer_error(error, peer_error)
            is_unknown = isinstance(error, NoSuchModel) and not self.holders(name)
            if is_unknown and (unknown := self._suggest_names(name, str(error))):
                raise NoSuchModel(str(await self._error_with_advice(name, unknown))) from error
            raise await self._error_with_advice(name, reason) from error

    def _fetch_metadata(self, source: str, progress: Callable[[float], None], commit: str) -> Path:
        return self._library.linked(source) or hugging_face.fetch_metadata(source, progress, commit)

    def _suggest_names(self, name: str, reason: str) -> str:
        """Suggest other names for one that nobody has chosen before."""
        [source, *_] = self._cluster.sources_of(name)
        if name in self._cluster.choice.names or os.path.isabs(source):
            return ""
        known = known_sources(self._cluster).keys() - {name, DEMO_MODEL}
        reason = reason if "/" in source else f"there is no model {name!r}"
        return f"{reason}; {unknown_model_advice(source, sorted(known))}"

    async def _fallback_source(self, name: str, *, hub: bool) -> str:
        """Return where to fetch what no node has. Without `hub`, raises if that is the hub."""
        gguf = self._hub_models.source_of(name)
        source = gguf or await in_thread(self._library.source, name)
        if not hub and (gguf or hugging_face.is_hub_id(source)):
            raise ModelError(
                "some of its files are missing, and requests do not start downloads; run `pxd "
                f"pull {source}`"
            )
        return source

    async def _error_with_advice(self, name: str, reason: str) -> ModelError:
        return ModelError(await in_thread(self._library.advice, name) + reason)

    async def _complete_snapshot(self, name: str, directory: Path) -> None:
        """Fetch the other small files of a hub snapshot without a chat template or an image
        processor: other programs fetch only those that they read, and downloads break off."""
        commit = revision_of(directory)
        if not commit or directory in self._completed_snapshots:
            return
        source = await in_thread(self._library.source, name)
        if hugging_face.is_hub_id(source) and await in_thread(_lacks_small_files, directory):
            try:
                await in_thread(hugging_face.fetch_files, source, METADATA, commit)
            except ModelError as error:
                log.warning("%s may be missing some small files: %s", name, error)
        self._completed_snapshots.add(directory)

    async def _raise_unless_fallback(self, name: str, error: ModelError) -> str:
        """Return `error` as text; raise it instead if neither the hub nor local files can help."""
        here = await in_thread(self._library.elsewhere, name)
        source = await in_thread(self._library.source, name)
        if isinstance(error, DiskFull):
            raise error
        is_on_hub = hugging_face.is_hub_id(source) or self._hub_models.source_of(name)
        if here is None and not is_on_hub:
            raise await self._error_with_advice(name, str(error)) from error
        return str(error)

    async def directory(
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
        user_directory = await in_thread(self._library.user_directory, name)
        revision = self.revision(name)
        find = self._library.find_layers
        fingerprint = fingerprint or revision.fingerprint
        commit = commit or revision.commit
        vision = self._needs_vision(name, end)
        directory = await in_thread(find, name, fingerprint, start, end, commit, vision)
        if directory is not None:
            progress(1.0)
            return directory
        # A GGUF model of the hub can mix chunks from other nodes and the hub. For any other model,
        # try the nodes first, and then its source.
        if hub and self._hub_models.source_of(name):
            wanted = Revision(fingerprint, commit)
            copy = await self._metadata(name, Step(name), wanted, user_asked=True)
            return await self._hub_models.fill(
                name, copy, wanted, start, end, progress, vision=vision, use_peers=use_peers
            )
        peer_error = NOBODY
        if self._fetcher.holders(name):
            try:
                return await self._fetcher.layers(name, fingerprint, start, end, progress, vision)
            except ModelError as error:
                peer_error = await self._raise_unless_fallback(name, error)
        source = await in_thread(self._library.source, name)
        is_file = await in_thread(self._library.linked, source) is not None
        if is_file or (user_directory is not None and await in_thread(_is_whole, user_directory)):
            # The user's files are all here, yet were not found above: their fingerprint differs.
            changed = source if is_file else user_directory
            raise ModelError(
                f"{changed} has changed since it was last pulled or pinned, and {peer_error}; "
                f"`pxd pull {changed}` switches to the new files"
            )
        try:
            return await self._fetch_from_source(
                name, await self._fallback_source(name, hub=hub), start, end, commit, progress
            )
        except ModelError as error:
            reason = _with_peer_error(error, peer_error)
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
        again: bool = False,
    ) -> Path:
        """Return what `directory` returns, after verifying the weights and replacing damaged ones.
        Files that are unchanged since they last matched are read only if `again` is set."""
        library = self._library
        vision = self._needs_vision(name, end)
        # The hub's cache may be damaged, and then a copy from other nodes, too.
        for attempt in range(MAX_REPAIRS + 1):
            use_peers = attempt < MAX_REPAIRS  # They may have the same bad download.
            directory = await self.directory(
                name, fingerprint, start, end, progress, hub=hub, commit=commit, use_peers=use_peers
            )
            try:
                with _progress_from_threads(name, progress, CHECKING_WEIGHTS) as report:
                    damaged = await in_thread(
                        verify_weights,
                        directory,
                        start,
                        end,
                        library.digests,
                        report,
                        vision,
                        again,
                    )
            except ChecksumError as error:
                self._cluster.faults.add(name, "model-file", str(error))
                raise
            if not damaged:
                library.repaired(name)
                return directory
            library.damaged(name, damaged)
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


def _with_peer_error(error: ModelError, peer_error: str) -> str:
    """Add why other nodes did not send a model, unless that distracts from a failed download."""
    if peer_error == NOBODY and not isinstance(error, NoSuchModel):
        return str(error)
    return f"{error}; {peer_error}"


@contextmanager
def _progress_from_threads(
    name: str, progress: FetchProgress, text: str
) -> Iterator[Callable[[float], None]]:
    """Let any thread report progress. After the block, a report raises and so ends its thread."""
    token = trio.lowlevel.current_trio_token()
    wanted = True

    def report(done: float) -> None:
        if not wanted:
            raise ModelError(f"{name} is no longer needed")
        trio.from_thread.run_sync(progress, done, text, trio_token=token)

    try:
        yield report
    finally:
        wanted = False


class Step:
    """Holds what is being done to describe a model."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.text = "looking for it"

    def __call__(self, text: str) -> None:
        self.text = text

    def downloaded(self, done: float) -> None:
        """Note the progress of weights without an index. May be called from any thread."""
        self.text = f"downloading, {done:.0%} done"


def _lacks_small_files(directory: Path) -> bool:
    has_encoder = vision_of(ModelConfig.read(directory)) is not None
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
