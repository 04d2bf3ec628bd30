"""Builds the services that find, fetch, lend and quantise a node's models."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from pxd.executors.protocol import ModelDescription
from pxd.models.errors import ModelError
from pxd.models.library import Library
from pxd.p2p.network import Network
from pxd.serving.cluster import Cluster
from pxd.serving.models.downloads import Downloads
from pxd.serving.models.inventory import LOOK_AGAIN_S, Inventory
from pxd.serving.models.peers.fetch_model import WeightsFetch
from pxd.serving.models.peers.serve_files import WeightsSource
from pxd.serving.models.quantized_copies import Quantize
from pxd.serving.models.source import ModelSource

REPLACED_WITHIN_S = 30.0
"""How long a command waits for the leader to plan with replaced files."""


class ModelManager:
    """Manages this node's models. `cache` holds files from other nodes and quantised copies."""

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        cache: Path,
        describe: Callable[[Path], Awaitable[ModelDescription]],
        quantize: Quantize | None,
        nursery: trio.Nursery,
    ) -> None:
        self._cluster = cluster
        self._library = library = Library(
            cache, cluster.sources_of, lambda name, why: cluster.faults.add(name, "model-file", why)
        )
        library.store.discard_unfinished()
        self._held = Inventory(cluster, library)
        self._fetch = WeightsFetch(network, cluster, library.store, self._held)
        self._source = WeightsSource(network, cluster, library)
        self.arrivals = self._fetch.arrivals
        self.models = ModelSource(cluster, library, self._fetch, describe, nursery)
        self.added = Downloads(cluster, self.models, library, self._held, quantize)

    @property
    def sharing(self) -> bool:
        """Whether this node is receiving or sending model files now."""
        return self._source.lending or self.arrivals.expecting

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._held.run)
            nursery.start_soon(self.added.run)
            nursery.start_soon(self.models.run)

    async def choose(self, name: str) -> None:
        """Check that a model can be served with the files that people have now, even if they were
        replaced. Raises `ModelError`, and what describing the model raises."""
        await self.models.describe(name, asked=True)
        await self.models.check_code(name)
        mark = self.models.mark(name)
        others = [
            self._cluster.name_of(peer)
            for peer, held in self._fetch.kept_by_people(name).items()
            if held.fingerprint != mark
        ]
        if others:
            raise ModelError(
                f"its files on {', '.join(others)} differ from those here: copy the same to all "
                f"nodes that have this directory, and ask again {LOOK_AGAIN_S:g} s later"
            )
        self._held.choose(name, mark)
        if not await trio.to_thread.run_sync(self._library.own, name):
            return
        cluster = self._cluster
        with trio.move_on_after(REPLACED_WITHIN_S):
            while (
                (served := cluster.planned(name)) and served.all_pipelines and served.mark != mark
            ):
                await cluster.changed.event.wait()
