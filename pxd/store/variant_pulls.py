"""Pulls models by any of their names, and says where those from Ollama have their manifests."""

import dataclasses
import os
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from pxd.cluster.model_settings import SettingsTable
from pxd.models.config import ModelConfig
from pxd.models.errors import ModelError
from pxd.models.variant_config import read_origin_config
from pxd.store.cluster_view import ClusterView
from pxd.store.core.names import find_exact, find_variant
from pxd.store.importers import ollama_models
from pxd.store.importers.ollama_store import follow_manifest
from pxd.store.pulls import Pulls, Request
from pxd.store.store import Store
from pxd.store.threads import in_thread

ChangeTable = Callable[[Callable[[SettingsTable], SettingsTable]], Awaitable[object]]
"""Applies a change to the table of settings, stores that, and sends it to all members."""


class VariantPulls:
    """Methods raise what those of `Pulls` raise."""

    def __init__(
        self, cluster: ClusterView, store: Store, pulls: Pulls, change: ChangeTable
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._pulls = pulls
        self._change = change

    @property
    def _table(self) -> SettingsTable:
        return self._cluster.model_settings

    async def config(self, model: str, revision: str = "") -> ModelConfig:
        """Return the configuration with a model's Modelfile."""
        if origin := self._table.defaults_of(model).ollama:
            return read_origin_config(origin)
        return await self._store.config(model, revision)

    async def pull(self, requested: str, request: Request) -> str:
        """Like `Pulls.pull`, but the name that is returned may be a variant's."""
        if variant := find_variant(self._table, requested):
            # Pulling a variant does not show others its model.
            is_private = variant.model in self._table.private_names
            await self._pull_model(
                variant.model, dataclasses.replace(request, is_private=is_private)
            )
            return variant.name
        if request.hub_only and self._pulls.find(requested) in self._table.private_names:
            raise ModelError("only the owner may pull that name")
        if not (request.hub_only or find_exact(self._table, requested)) and (
            local := await in_thread(ollama_models.find_ollama_model, requested)
        ):
            # Ollama's very name comes before a model that matches only loosely.
            return await self._pulls.pull(local.name, request, is_new=True)
        return await self._pull_model(requested, request)

    async def _pull_model(self, requested: str, request: Request) -> str:
        name = self._pulls.find(requested) or ""
        if not self._table.defaults_of(name).ollama:
            return await self._pulls.pull(requested, request)
        if request.command == "pull" and (path := await self.find_manifest(name)):
            return await self.import_manifest(name, path, request)
        return await self._pulls.keep(name, request)

    async def import_manifest(self, name: str, path: str, request: Request) -> str:
        """Make `name` mean one of Ollama's models as it is now."""
        await self._pulls.pull_as(name, path, request)
        if (defaults := self._table.defaults_of(name)).ollama:
            defaults = replace(defaults, ollama=None)  # Its own files have them from now on.
            now = self._cluster.now()
            await self._change(lambda table: table.with_variant(now, name, name, defaults))
        return name

    def get_pulled_digest(self, name: str) -> str:
        """Return the digest that the manifest of a name from Ollama had at its pull; else empty."""
        if origin := self._table.defaults_of(name).ollama:
            return origin.digest
        entry = self._table.entry_of(name)
        copy = self._store.disk.copies.get(entry.pulled) if entry else None
        return ollama_models.get_pulled_digest(copy.manifest) if copy else ""

    def get_manifest_path(self, name: str) -> str:
        """Return where on this machine a name's manifest was at its pull; empty if nowhere."""
        if origin := self._table.defaults_of(name).ollama:
            return origin.manifest if origin.node == self._cluster.me else ""
        return self._pulls.local_source(name) if self.get_pulled_digest(name) else ""

    async def find_manifest(self, name: str) -> str:
        """Return where Ollama has a name's manifest now; empty if it has none on this machine."""
        path = await in_thread(follow_manifest, self.get_manifest_path(name))
        return path if await in_thread(os.path.exists, path) else ""
