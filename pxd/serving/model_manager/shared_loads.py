"""Lets models with the same weights and load settings share one load.

Each of them has its own name and files, and nothing records who depends on whom. A request simply
goes to the one that is loaded, and takes the defaults of its own name along.
"""

import math
from contextlib import suppress

import trio

from pxd.cluster.aliases import OllamaOrigin, Variant
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_settings import NamedVariant
from pxd.cluster.partial_copies import find_fallback
from pxd.models.config import read_text
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import is_gguf
from pxd.serving.cluster_state.view import Cluster
from pxd.store.importers.ollama_models import GENERATION_CONFIG
from pxd.store.store import Store
from pxd.store.threads import in_thread

DEMAND_S = 2.0
"""How long a request may take from choosing a load until the node's record asks for it."""
FILES_TIMEOUT_S = 60.0


def can_serve(cluster: Cluster, load: str, name: str) -> bool:
    """Whether the model `load` has the weights and load settings of a name."""
    table = cluster.model_settings
    if load == table.model_of(name):
        return True
    entry = table.entry_of(load) if load in table.list_sharing(name) else None
    # While machines are away, it may have fallen back to other weights.
    return entry is not None and not find_fallback(entry, cluster.live_records())


def find_load(cluster: Cluster, name: str) -> str:
    """Return the model that is loaded, or about to be, for a name; empty if there is none."""
    planned = cluster.plan.models if cluster.plan else ()
    wanted = {model.name for model in planned if model.state != "stopped"}
    wanted.update(model for model, use in cluster.model_uses().items() if use.waiting)
    # All members choose alike, so a second load goes idle.
    loads = (*cluster.choice.names, *sorted(wanted))
    return next((load for load in loads if can_serve(cluster, load, name)), "")


class SharedLoads:
    def __init__(self, cluster: Cluster, store: Store) -> None:
        self._cluster = cluster
        self._store = store
        self._chosen_at: dict[str, float] = {}
        self._origins: dict[str, tuple[str, OllamaOrigin | None]] = {}
        """By model: a revision, and what `_read_origin` gave for it."""

    def _choose(self, name: str) -> str:
        cluster = self._cluster
        sharing = cluster.model_settings.list_sharing(name)
        if len(sharing) == 1:
            return sharing[0]
        now = trio.current_time()
        listed = {copy.name for record in cluster.live_records() for copy in record.models}

        def rank(model: str) -> tuple[bool, bool]:
            return now > self._chosen_at.get(model, -math.inf) + DEMAND_S, model not in listed

        if not (load := find_load(cluster, name)):
            load = min((model for model in sharing if can_serve(cluster, model, name)), key=rank)
            if rank(load)[0]:
                self._chosen_at[load] = now
        return load

    async def resolve(self, name: str) -> NamedVariant | None:
        """Return what a request for exactly this name needs; None if that is only a model's own
        load and files. Raises `ChoiceError`."""
        table = self._cluster.model_settings
        own = NamedVariant(name, name, table.for_model(name), table.defaults_of(name))
        variant = table.variants.get(name, own)
        load = self._choose(name)
        defaults = variant.defaults
        if load != variant.model and not defaults.ollama:
            revision = table.revision_of(variant.model)
            known, origin = self._origins.get(variant.model, ("", None))
            if known != revision:
                origin = await self._read_origin(variant.model, revision)
                self._origins[variant.model] = revision, origin
            defaults = defaults.over(Variant(ollama=origin))
        is_plain = load == name and defaults == Variant()
        return None if is_plain else NamedVariant(name, load, variant.settings, defaults)

    async def _read_origin(self, model: str, revision: str) -> OllamaOrigin | None:
        """Only GGUF models can differ in their Modelfiles, and yet have the same weights."""
        with trio.move_on_after(FILES_TIMEOUT_S), suppress(ModelError):
            directory = await self._store.metadata(model, revision, use_hub=False)
            if not await in_thread(is_gguf, directory):
                return None
            text = await in_thread(read_text, directory / GENERATION_CONFIG)
            return OllamaOrigin(generation_config=text)
        raise ChoiceError("not_settled", f"no online machine has the Modelfile of {model}")
