"""Pulls names that are variants, or that become one: Ollama's models that share their weights.

The first of those to be pulled is a model, and each further one a variant of it. A variant stays
with the weights that its Modelfile was written for, so it moves if its model gets others, or goes.
"""

import dataclasses
import logging
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from pxd.cluster.aliases import OllamaOrigin, Variant
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_settings import LOAD_FIELDS, NamedVariant, SettingsTable
from pxd.cluster.replicated import next_stamp
from pxd.models.config import ModelConfig, read_text
from pxd.models.errors import ModelError
from pxd.models.variant_config import read_origin_config
from pxd.store.cluster_view import ClusterView
from pxd.store.core import updates
from pxd.store.core.names import find_variant
from pxd.store.core.wants import Priority, Want
from pxd.store.importers import ollama_models
from pxd.store.importers.local_models import OLLAMA, find_local_model
from pxd.store.importers.ollama_store import follow_manifest
from pxd.store.pulls import Check, Pulls, Request
from pxd.store.store import Store
from pxd.store.threads import in_thread

log = logging.getLogger(__name__)

ChangeTable = Callable[[Callable[[SettingsTable], SettingsTable]], Awaitable[object]]
"""Applies a change to the table of settings, stores that, and sends it to all members."""


class VariantPulls:
    """Methods raise what those of `Pulls` raise."""

    def __init__(
        self, cluster: ClusterView, store: Store, pulls: Pulls, change: ChangeTable, check: Check
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._pulls = pulls
        self._change = change
        self._check = check

    @property
    def _table(self) -> SettingsTable:
        return self._cluster.model_settings

    def model_of(self, name: str) -> str:
        variant = self._table.variants.get(name)
        return variant.model if variant else name

    async def config(self, name: str, revision: str = "") -> ModelConfig:
        """Return the configuration with the Modelfile of a model or a variant."""
        variant = self._table.variants.get(name)
        if variant and variant.defaults.ollama:
            return read_origin_config(variant.defaults.ollama)
        return await self._store.config(self.model_of(name), revision)

    async def pull(self, requested: str, request: Request) -> str:
        """Like `Pulls.pull`, but the name that is returned may be a variant's."""
        variant = find_variant(self._table, requested)
        known = variant.name if variant else self._pulls.find(requested)
        if request.hub_only and known in self._table.private_names:
            raise ModelError("only the owner may pull that name")
        if variant:
            return await self._pull_variant(variant, request)
        if not (known or request.hub_only or os.path.isabs(requested)):
            local = await in_thread(find_local_model, requested)
            if (
                local
                and local.program == OLLAMA
                and not self._pulls.find(local.path)
                and await self._try_to_share(local.name, local.path, request)
            ):
                return local.name
        return await self._settle(await self._pulls.pull(requested, request), request)

    async def _pull_variant(self, variant: NamedVariant, request: Request) -> str:
        name = variant.name
        if request.command == "pull" and (path := await self.find_manifest(name)):
            return await self.import_manifest(name, path, request)
        if variant.defaults.is_private and not request.is_private:
            await self._save(name, variant.model, replace(variant.defaults, is_private=False))
        # Pulling a variant does not show others its model.
        is_private = variant.model in self._table.private_names
        await self._pulls.pull(variant.model, dataclasses.replace(request, is_private=is_private))
        await self._settle(variant.model, request)
        return name

    async def import_manifest(self, name: str, path: str, request: Request, avoid: str = "") -> str:
        """Make `name` mean one of Ollama's models as it is now, but no variant of `avoid`."""
        if name not in self._table.sources and await self._try_to_share(name, path, request, avoid):
            return name
        was_variant = name in self._table.variants
        is_private = self._stays_private(name, request)
        await self._pulls.pull_as(name, path, dataclasses.replace(request, is_private=is_private))
        if was_variant:
            await self._save(name, "", None)  # The model takes over its settings and aliases.
        return await self._settle(name, request)

    async def _try_to_share(self, name: str, path: str, request: Request, avoid: str = "") -> bool:
        """Make `name` a variant, if a model has the weights of the manifest at `path`."""
        try:
            origin = await in_thread(ollama_models.read_origin, Path(path), self._cluster.me)
        except ModelError:
            return False  # Pulling it as a model says what is wrong with it.
        if not (model := self._find_model(origin.weights, avoid)):
            return False
        await request.check(model, self._table.revision_of(model))
        variant = Variant(ollama=origin, is_private=self._stays_private(name, request))
        try:
            await self._save(name, model, variant)
        except ValueError as error:
            request.notes.append(f"{name} cannot share the weights of {model}: {error}.")
            return False
        return True

    def _stays_private(self, name: str, request: Request) -> bool:
        table = self._table
        is_known = name in table.variants or name in table.sources
        return request.is_private and (not is_known or name in table.private_names)

    async def _save(self, name: str, model: str, variant: Variant | None) -> None:
        await self._change(
            lambda table: table.with_variant(self._cluster.now(), name, model, variant)
        )

    def _identify_weights(self, entry: ModelEntry | None) -> str:
        copy = self._store.disk.copies.get(entry.pulled) if entry else None
        return ollama_models.identify_weights(copy.manifest) if copy else ""

    def _list_models(self, weights: str) -> list[ModelEntry]:
        """List the models of which this node has these weights: the pinned first, then by age."""
        holdings = self._store.disk.holdings()
        entries = [
            entry
            for entry in self._table.names
            if entry.current
            and self._identify_weights(entry) == weights
            and not holdings.missing(Want(Priority.PULL, entry.name, entry.pulled, "all"))
        ]
        pinned = self._table.choice.names
        return sorted(entries, key=lambda entry: (entry.name not in pinned, entry.model_id))

    def _find_model(self, weights: str, avoid: str) -> str:
        return next((each.name for each in self._list_models(weights) if each.name != avoid), "")

    def get_pulled_digest(self, name: str) -> str:
        """Return the digest that the manifest of a name from Ollama had at its pull; else empty."""
        if variant := self._table.variants.get(name):
            origin = variant.defaults.ollama
            return origin.digest if origin else ""
        entry = self._table.entry_of(name)
        copy = self._store.disk.copies.get(entry.pulled) if entry else None
        return ollama_models.get_pulled_digest(copy.manifest) if copy else ""

    def get_manifest_path(self, name: str) -> str:
        """Return where on this machine a name's manifest was at its pull; empty if nowhere."""
        if variant := self._table.variants.get(name):
            origin = variant.defaults.ollama
            return origin.manifest if origin and origin.node == self._cluster.me else ""
        return self._pulls.local_source(name) if self.get_pulled_digest(name) else ""

    async def find_manifest(self, name: str) -> str:
        """Return where Ollama has a name's manifest now; empty if it has none on this machine."""
        path = await in_thread(follow_manifest, self.get_manifest_path(name))
        return path if await in_thread(os.path.exists, path) else ""

    async def _settle(self, model: str, request: Request) -> str:
        """Move the variants for which a pull has given `model` the wrong weights."""
        weights = self._identify_weights(self._table.entry_of(model))
        if weights and (stuck := await self.move_variants(model, keep=weights)):
            names = ", ".join(stuck)
            request.notes.append(f"These were made for other weights than {model} has: {names}.")
        return model

    async def move_variants(self, model: str, keep: str = "") -> list[str]:
        """Find another model for the variants from Ollama whose weights are not `keep`.

        Return those that stay, as neither pxd nor Ollama has their weights under another name.
        """
        stuck = []
        # Those with a manifest come first, as they bring the weights that their copies need.
        variants = self._table.variants_of(model)
        for variant in sorted(variants, key=lambda each: not each.defaults.manifest):
            origin = variant.defaults.ollama
            if origin and origin.weights != keep and not await self._move(variant, origin):
                stuck.append(variant.name)
        return stuck

    async def _move(self, variant: NamedVariant, origin: OllamaOrigin) -> bool:
        name = variant.name
        if other := self._find_model(origin.weights, avoid=variant.model):
            await self._save(name, other, variant.defaults)
            return True
        if path := await self.find_manifest(name):
            try:
                request = Request("pull", self._check, is_private=True)
                await self.import_manifest(name, path, request, avoid=variant.model)
                return True
            except ModelError as error:
                log.warning("%s cannot be a model of its own: %s", name, error)
        if variant.defaults.is_private:
            await self._save(name, "", None)  # Its next use reads it from Ollama again.
        return variant.defaults.is_private

    async def forget(self, name: str) -> None:
        """Drop a private name, unless it is loaded or has variants. Its settings stay."""
        table = self._table
        if name in table.variants:
            await self._save(name, "", None)
        elif not (table.variants_of(name) or self._cluster.get_model_plan(name)):
            await self._pulls.remove(name)

    async def merge_duplicates(self) -> None:
        """Turn each of Ollama's models into a variant if another model has the same weights, and
        nothing would be lost. Earlier versions of pxd pulled each as a model of its own."""
        for entry in self._table.names:
            if not (entry.current and self.get_manifest_path(entry.name)):
                continue
            first, *_ = self._list_models(self._identify_weights(entry)) or [entry]
            try:
                if self._can_merge(entry, first):
                    await self._merge(entry, first)
            except (ModelError, OSError, ValueError) as error:
                log.warning("%s cannot share the weights of %s: %s", entry.name, first.name, error)

    def _can_merge(self, entry: ModelEntry, model: ModelEntry) -> bool:
        cluster = self._cluster
        table = self._table
        name = entry.name
        own, shared = map(msgspec.structs.asdict, map(table.for_model, (name, model.name)))
        absent = cluster.record.former_members
        return (
            name != model.name
            and table.entry_of(name) == entry
            and not (entry.next or model.next or table.variants_of(name))
            and all(own[field] == shared[field] for field in LOAD_FIELDS)
            and name not in (*table.choice.names, *table.choice.outgoing)
            and cluster.get_model_plan(name) is None
            # Another machine may rely on its own copy of this very model.
            and all(claim.node == cluster.me for claim in entry.claims)
            and not any(held.name == name for machine in absent for held in machine.models)
        )

    async def _merge(self, entry: ModelEntry, model: ModelEntry) -> None:
        name = entry.name
        directory = await self._store.metadata(name, use_hub=False)
        origin = OllamaOrigin(
            generation_config=await in_thread(
                read_text, directory / ollama_models.GENERATION_CONFIG
            ),
            weights=self._identify_weights(entry),
            manifest=self.get_manifest_path(name),
            digest=self.get_pulled_digest(name),
            node=self._cluster.me,
        )
        variant = Variant(ollama=origin, is_private=entry.is_private)

        def change(table: SettingsTable) -> SettingsTable:
            if not self._can_merge(entry, model):  # A request or a command has come meanwhile.
                return table
            now = self._cluster.now()
            removal = updates.point_to(entry, next_stamp(now, table.names), name, entry.source, "")
            return table.with_variant(now, name, model.name, variant).with_entry(removal)

        await self._change(change)
