"""Decides where the files come from when a user asks for a model.

For example, "qwen3:8b" may resolve to a model that the cluster already has, to Ollama's file on
this machine, or to the repository in pxd's catalog that best suits the cluster's hardware.
"""

import logging
import os
from collections.abc import Awaitable, Callable
from functools import partial

from pxd.cluster.model_choice import served_models
from pxd.cluster.model_names import (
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
    expand_quantized_name,
    find_catalog_entry,
    match_model_name,
    unknown_model_advice,
)
from pxd.models.errors import ModelError, NoSuchModel
from pxd.models.file_choice import choose_files, choose_safetensors
from pxd.models.gguf.hub_repository import resolve_hub_source
from pxd.models.gguf.linked_directory import why_unusable
from pxd.models.hub import hugging_face
from pxd.models.store.library import ModelLibrary
from pxd.models.store.local_models import find_local_model
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.name_resolution import known_sources, refers_to_gguf
from pxd.serving.model_manager.peers.fetch_model import PeerFetcher
from pxd.serving.model_manager.threads import in_thread

log = logging.getLogger("pxd.serving.models")


class SourceResolver:
    """Resolves user input to a path, a hub id, or OWNER/REPO:TAG. Methods raise `ModelError`."""

    def __init__(
        self,
        cluster: Cluster,
        library: ModelLibrary,
        fetcher: PeerFetcher,
        check_runnable: Callable[[str, Revision], Awaitable[object]],
    ) -> None:
        """`check_runnable` raises for a model that no executor can run."""
        self._cluster = cluster
        self._library = library
        self._fetcher = fetcher
        self._check_runnable = check_runnable
        self.wants_8_bit_kv: set[str] = set()
        """The catalog models whose files were just chosen on the assumption of an 8-bit KV
        cache."""

    async def resolve(
        self, requested: str, *, hub_only: bool = False, notes: list[str] | None = None
    ) -> str:
        """Return the source that a user means. No weights are fetched.

        That is a path for a model of another program on this machine, OWNER/REPO:TAG for a GGUF
        file on the hub, and a repository for a catalog name. Anything else is returned unchanged.

        Args:
            hub_only: Leaves out the models of other programs.
            notes: Gets a sentence for each choice that was made for the user.
        """
        notes = [] if notes is None else notes
        model, adapter = split_adapter(requested)
        if adapter:
            if not refers_to_gguf(self._cluster, model):
                model = await self.resolve(model, notes=notes)
            if refers_to_gguf(self._cluster, model):
                raise ModelError("--adapter needs the model's safetensors instead of a GGUF file")
            return join_adapter(model, adapter)
        known = resolve_model_name(requested, known_sources(self._cluster))
        # In order of precedence: a path, a model that the cluster knows, another program's model on
        # this machine, the catalog, and the hub.
        may_be_file = looks_like_gguf(requested) or find_catalog_entry(requested) is not None
        if os.path.isabs(requested) or (known and not may_be_file):
            return requested
        # Users delete GGUF files, and may want the model again.
        if known and await self._has_files(known):
            return known  # It keeps its source.
        if local_model := await in_thread(partial(find_local_model, requested, hub_only=hub_only)):
            is_in_catalog = find_catalog_entry(requested) is not None
            reason = await self._why_unusable(local_model.source, try_executor=is_in_catalog)
            if not reason:
                return local_model.source
            note = (
                f"{local_model.program} has {local_model.name}, "
                f"but pxd cannot run that file: {reason}"
            )
            if find_catalog_entry(requested) is None and "/" not in requested:
                raise ModelError(f"{note}; {unknown_model_advice(requested, ())}")
            log.warning("%s", note)
            notes.append(f"{note}. Using the model from Hugging Face instead.")
        if entry := find_catalog_entry(requested):
            return await self._source_for_entry(entry, notes)
        return await self._resolve_on_hub(requested, notes)

    async def _resolve_on_hub(self, requested: str, notes: list[str]) -> str:
        """Return the source of the GGUF file that `requested` means on the hub, or else
        `requested`."""
        name = expand_quantized_name(normalize_model_name(requested))
        if not hugging_face.is_hub_id(name.partition(":")[0]):
            if "/blob/" in name or "/resolve/" in name:
                raise ModelError(
                    "only addresses on the main branch at huggingface.co can be pulled"
                )
            return requested
        try:
            source = await in_thread(resolve_hub_source, name)
        except ModelError:
            if looks_like_gguf(name):
                raise
            return name  # It probably has safetensors, whose download reports the error.
        if source.lower() != requested.lower():
            notes.append(f"Using {source}.")
        return await self._prefer_cached(source)

    async def _prefer_cached(self, source: str) -> str:
        """Prefer a file that another program has downloaded into the hub's cache."""
        cached = await in_thread(partial(find_local_model, source, hub_only=True))
        if cached and not await in_thread(why_unusable, cached.source):
            return cached.source
        return source

    async def _source_for_entry(self, entry: CatalogEntry, notes: list[str]) -> str:
        """Return the source for a catalog name. A name keeps its files, though nodes come and
        go."""
        served_sources = served_models(self._cluster.choice)
        known = known_sources(self._cluster)
        if name := match_model_name(entry.name, served_sources):
            return served_sources[name]
        name = match_model_name(entry.name, known)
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
            source = await in_thread(resolve_hub_source, repository.id)
        except NoSuchModel as error:
            fallback = await in_thread(choose_safetensors, entry, nodes)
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
        reason = ""
        if repository != entry.gguf[0]:
            reason = " because a larger quantization does not suit these machines"
        notes.append(f"Using {repository.id}{reason}.")
        return await self._prefer_cached(source)

    async def _why_unusable(self, source: str, *, try_executor: bool) -> str:
        """Return why pxd cannot run another program's file. Ollama has some for an engine of its
        own."""
        reason = await in_thread(why_unusable, source)
        if not reason and try_executor and os.path.isfile(source):
            try:
                await self._check_runnable(source, Revision())
            except (ModelError, ExecutorError, ExecutorDied) as error:
                return str(error)
        return reason

    async def _has_files(self, name: str) -> bool:
        """Return whether this node or another one has files of a model."""
        return await in_thread(self._library.find, name) is not None or bool(
            self._fetcher.holders(name)
        )
