"""Builds the services that find, fetch, serve and quantise a node's models."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.models.errors import ModelError
from pxd.models.library import ModelLibrary
from pxd.p2p.network import Network
from pxd.serving.cluster import Cluster
from pxd.serving.models.converter import Converter
from pxd.serving.models.download_progress import publish_downloads
from pxd.serving.models.downloads import Downloads
from pxd.serving.models.inventory import RESCAN_S, Inventory
from pxd.serving.models.peers.fetch_model import PeerFetcher
from pxd.serving.models.peers.serve_files import FileServer
from pxd.serving.models.source import ModelSource
from pxd.settings import DEMO_MODEL
from pxd.views.causes import explain
from pxd.wire import ModelOptions, ModelVariant

FIRST_SCAN_S = 20.0
"""How long the start of a node waits for a slow disk."""
REPLACED_WITHIN_S = 30.0
"""How long a command waits for the leader to plan with replaced files."""


class ModelManager:
    """Manages this node's models. `cache` holds files from other nodes and quantised copies."""

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        cache: Path,
        describe: Callable[[Path, ModelVariant], Awaitable[ModelDescription]],
        converter: Converter,
        nursery: trio.Nursery,
        *,
        quantizes: bool,
    ) -> None:
        self._cluster = cluster
        self._library = library = ModelLibrary(
            cache, cluster.sources_of, lambda name, why: cluster.faults.add(name, "model-file", why)
        )
        library.store.discard_unfinished()
        self._inventory = Inventory(cluster, library)
        self._fetcher = PeerFetcher(network, cluster, library.store, self._inventory)
        self._server = FileServer(network, cluster, library)
        self.receiver = self._fetcher.receiver
        self.models = ModelSource(cluster, library, self._fetcher, converter, describe, nursery)
        quantize = converter.quantize if quantizes else None
        self.downloads = Downloads(cluster, self.models, library, self._inventory, quantize)

    @property
    def sharing(self) -> bool:
        """Whether this node is receiving or sending model files now."""
        return self._server.sending or self.receiver.expecting

    async def run(self, *, task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED) -> None:
        """It has started once the node's record lists the models on its disk."""
        async with trio.open_nursery() as nursery:
            with trio.move_on_after(FIRST_SCAN_S):
                await self._inventory.refresh(DEMO_MODEL)
            task_status.started()
            nursery.start_soon(self._inventory.run)
            nursery.start_soon(self.downloads.run)
            nursery.start_soon(self.models.run)
            nursery.start_soon(publish_downloads, self._cluster)

    async def check_options(self, name: str, options: ModelOptions, *, asked: bool = False) -> None:
        """Raises what `ModelSource.check` raises, also if a model cannot have `options`."""
        description = await self.models.check(name, asked=asked)
        await self.models.check_context(name, options.context)
        if description is None:
            return
        try:
            if options.vision != "on":
                await self.models.cost(name, options.variant(description.context))
            elif (spec := await self.models.spec(name, options)).why_no_images:
                refusal = ExecutorError if spec.has_vision_encoder else ModelError
                raise refusal(f"--vision is not possible: {explain(spec.why_no_images, name, {})}")
        except ExecutorError:
            if not self.models.has_other_executors:
                raise

    async def choose(self, name: str, options: ModelOptions) -> None:
        """Check that a model can be served with `options` and the files that the user has now, even
        if they were replaced. Raises `ModelError`, and what `ModelSource.check` raises."""
        await self.check_options(name, options, asked=True)
        await self.models.check_code(name)
        files_digest = self.models.files_digest(name)
        others = [
            self._cluster.name_of(peer)
            for peer, model in self._fetcher.user_directories(name).items()
            if model.fingerprint != files_digest
        ]
        if others:
            raise ModelError(
                f"its files on {', '.join(others)} differ from those here: copy the same to all "
                f"nodes that have this directory, and ask again {RESCAN_S:g} s later"
            )
        self._inventory.choose(name, files_digest)
        if not await trio.to_thread.run_sync(self._library.own, name):
            return
        cluster = self._cluster
        with trio.move_on_after(REPLACED_WITHIN_S):
            while (
                (served := cluster.planned(name))
                and served.all_pipelines
                and served.spec.files_digest != files_digest
            ):
                await cluster.changed.event.wait()
