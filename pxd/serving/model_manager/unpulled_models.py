"""Offers the owner's apps those of Ollama's models on this machine that nobody has pulled.

Listing one reads only its header. Its first use adds it to the cluster as a *private* name, which
others do not see, and which follows what Ollama has until a pull or a pin makes it an ordinary one.
"""

import logging
import shlex
from pathlib import Path
from typing import Any, NamedTuple

import trio

from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.models.catalog import match_model_name
from pxd.models.config import ModelConfig
from pxd.models.errors import ModelError
from pxd.models.formats.gguf import read_header
from pxd.models.gguf.directory import export_metadata
from pxd.serving.cluster_state.view import Cluster
from pxd.store.core.names import find_exact
from pxd.store.importers import ollama_models
from pxd.store.importers.ollama_models import OllamaModel
from pxd.store.pulls import Check, Pulls, Request
from pxd.store.threads import in_thread
from pxd.store.variant_pulls import VariantPulls

log = logging.getLogger(__name__)

SCAN_TIMEOUT_S = 4.0
"""How long a request waits for Ollama's disk, and a list for the headers that it lacks."""


class UnpulledModel(NamedTuple):
    name: str
    manifest: Path
    weights: Path
    summary: ModelOnDisk
    """Empty while the model's header is still being read."""


class UnpulledModels:
    def __init__(
        self, cluster: Cluster, pulls: Pulls, variants: VariantPulls, check: Check
    ) -> None:
        self._cluster = cluster
        self._pulls = pulls
        self.removed: frozenset[str] = frozenset()
        """The private names that Ollama no longer has, and that only a load or a variant keeps."""
        self._variants = variants
        self._check = check
        self._summaries: dict[Path, ModelOnDisk] = {}
        """By the file of weights, whose name is its digest."""
        self._import_lock = trio.Lock()

    async def list_all(self, only: str = "") -> list[UnpulledModel]:
        """List the models whose names mean nothing in the cluster, or `only` that one of them."""
        await self._forget_removed()
        models = await self._scan(only)
        with trio.move_on_after(SCAN_TIMEOUT_S):
            models = await in_thread(self._summarize, models)
        return [
            UnpulledModel(
                name, manifest, weights, self._summaries.get(weights, ModelOnDisk("", ""))
            )
            for name, manifest, weights in models
        ]

    async def find_name(self, requested: str) -> str | None:
        """Return the exact name if `requested` is one of these models, used before or not."""
        if known := self._find_known(requested):
            return known if known in self._cluster.model_settings.private_names else None
        return next((model.name for model in await self._scan(requested)), None)

    async def describe(
        self, model: UnpulledModel, *, with_arrays: bool
    ) -> tuple[ModelConfig, dict[str, Any]]:
        """Return a model's defaults for requests, and its metadata. Raises `ChoiceError`."""

        def read() -> tuple[ModelConfig, dict[str, Any]]:
            metadata = export_metadata(read_header(model.weights), with_arrays=with_arrays)
            return ollama_models.read_defaults(model.manifest), metadata

        try:
            return await in_thread(read)
        except (ModelError, OSError) as error:
            raise ChoiceError("bad_model", f"{model.name} is not available: {error}") from error

    async def _scan(self, only: str) -> list[OllamaModel]:
        models: list[OllamaModel] = []
        with trio.move_on_after(SCAN_TIMEOUT_S):
            models = await in_thread(ollama_models.list_ollama_models, only)
        return [model for model in models if not self._find_known(model.name)]

    def _summarize(self, models: list[OllamaModel]) -> list[OllamaModel]:
        """Read the headers that are new, and return the models that pxd can read. Blocks."""
        for model in models:
            if model.weights not in self._summaries:
                try:
                    self._summaries[model.weights] = ollama_models.summarize_model(model.manifest)
                except (ModelError, OSError) as error:
                    log.debug("Ollama's %s is not listed: %s", model.name, error)
        return [model for model in models if model.weights in self._summaries]

    def _find_known(self, requested: str) -> str | None:
        """A loose match does not count, as Ollama may have the very name."""
        return find_exact(self._cluster.model_settings, requested)

    async def use(self, requested: str) -> bool:
        """Bring `requested` up to date if it is one of these models, and return whether the
        cluster now has that name. Raises `ChoiceError`."""
        try:
            if await self._find_changed(requested):
                async with self._import_lock:
                    if changed := await self._find_changed(requested):
                        await self._import(*changed)
        except (ModelError, OSError) as error:
            raise ChoiceError("bad_model", f"{requested} is not available: {error}") from error
        table = self._cluster.model_settings
        name = self._find_known(requested) or match_model_name(requested, table.sources)
        if name in self.removed & table.private_names:
            raise ChoiceError(
                "unknown_model", f"there is no model {requested!r} in Ollama any more"
            )
        return name is not None

    async def _find_changed(self, requested: str) -> tuple[str, Path] | None:
        """Return a name and its manifest, unless that is pulled, imported already, or absent."""
        name = self._find_known(requested)
        if name is None:
            return next(((new.name, new.manifest) for new in await self._scan(requested)), None)
        name = self._cluster.model_settings.model_of(name)  # A variant follows its model's edits.
        if name not in self._cluster.model_settings.private_names:
            return None
        with trio.move_on_after(SCAN_TIMEOUT_S):
            if not (path := await self._variants.find_manifest(name)):
                await self._forget_removed()
                return None
            self.removed -= {name}
            digest = await in_thread(ollama_models.read_digest, Path(path))
            if digest != self._variants.get_pulled_digest(name):
                return name, Path(path)
        return None

    async def _import(self, name: str, manifest: Path) -> None:
        config = await in_thread(ollama_models.read_defaults, manifest)
        is_edited = await in_thread(ollama_models.has_edited_template, manifest)
        if is_edited or config.modelfile.has_own_template:
            # An app would not show a warning.
            raise ModelError(
                "its Modelfile has a TEMPLATE of its own, which pxd does not run. To use it with "
                f"the chat template in its GGUF file instead: `pxd pull {shlex.quote(name)}`"
            )
        if config.left_out:
            log.warning("%s has settings that pxd ignores: %s", name, ", ".join(config.left_out))
        request = Request("pull", self._check, is_private=True)
        await self._variants.import_manifest(name, str(manifest), request)

    async def _forget_removed(self) -> None:
        """Drop the private names that Ollama no longer has, unless something depends on them."""
        cluster = self._cluster
        removed = set()
        with trio.move_on_after(SCAN_TIMEOUT_S):
            for entry in cluster.model_settings.names:
                name = entry.name
                is_used_here = any(claim.node == cluster.me for claim in entry.claims)
                is_ours = entry.is_private and is_used_here
                if not (is_ours and self._variants.get_manifest_path(name)):
                    continue
                if not await self._variants.find_manifest(name):
                    removed.add(name)
                    if not (
                        cluster.model_settings.variants_of(name) or cluster.get_model_plan(name)
                    ):
                        await self._pulls.remove(name)
            self.removed = frozenset(removed)
