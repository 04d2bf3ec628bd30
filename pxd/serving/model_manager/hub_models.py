"""Gets GGUF models from the hub: first their headers, and then the layers that this node needs.

A sparse copy has full-size files, with holes in place of the tensors that were not fetched. This
module prepares the copy and makes room on the disk; `HubTransfer` moves the bytes.
"""

import logging
from collections.abc import Callable, Iterable
from pathlib import Path

import trio

from pxd.cluster.membership.member_list import Member
from pxd.cluster.model_spec import Revision
from pxd.models.describe import ModelFiles, describe_files
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import MMPROJ
from pxd.models.gguf.hub_copy import read_headers, store_headers
from pxd.models.gguf.origin import read_origin
from pxd.models.hub.hugging_face import hub_gguf_source
from pxd.models.store.disk_space import translate_disk_errors
from pxd.models.store.disk_usage import free_bytes
from pxd.models.store.library import ModelLibrary
from pxd.models.store.model_store import missing_bytes, open_weights
from pxd.models.store.weight_digests import blob_digest
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.hub_transfer import HubTransfer
from pxd.serving.model_manager.name_resolution import known_sources
from pxd.serving.model_manager.peers.fetch_chunks import Progress
from pxd.serving.model_manager.peers.fetch_model import PeerFetcher
from pxd.serving.model_manager.threads import in_thread

log = logging.getLogger("pxd.serving.models")

RESTART_GRACE_S = 120.0
"""How long a download waits for a node that has its layers, before it gets them a second time."""


class HubModels:
    """Makes and fills this node's sparse copies. Methods raise `ModelError`."""

    def __init__(self, cluster: Cluster, library: ModelLibrary, peers: PeerFetcher) -> None:
        self._cluster = cluster
        self._library = library
        self._peers = peers

    def gguf_source(self, name: str) -> str:
        """Return OWNER/REPO:TAG if a model is a GGUF file of the hub; else empty."""
        return hub_gguf_source(known_sources(self._cluster).get(name, name))

    async def fetch_headers(self, name: str, commit: str) -> Path:
        """Return a directory with the model's headers at `commit`, or else at the latest one."""
        remotes = await in_thread(read_headers, self.gguf_source(name), commit)
        # Another program may have put the same weights into the hub's cache.
        cached = await in_thread(self._library.find_outside_store, name)
        parts = remotes.keys() - {MMPROJ}
        if cached and all(
            blob_digest(cached / part) == remotes[part].file.digest for part in parts
        ):
            return cached
        async with self._peers.lock(name):
            with translate_disk_errors(name):
                return await trio.to_thread.run_sync(
                    store_headers, self._library.store, name, remotes
                )

    async def fetch_layers(
        self,
        name: str,
        directory: Path,
        revision: Revision,
        start: int,
        end: int | None,
        progress: Progress,
        *,
        vision: bool,
        use_peers: bool,
    ) -> Path:
        """Add layers [start, end) to the copy in `directory`; None as `end` means through the last.
        Return the directory that has them, which may be another one."""
        if not await in_thread(read_origin, directory):
            # The copy does not say which files on the hub it mirrors: its headers came from a node
            # that has the whole file in the hub's cache. Ask that node first.
            try:
                return await self._peers.fetch_layers(
                    name, revision.fingerprint, start, end, progress, vision
                )
            except ModelError as error:
                log.warning("using Hugging Face instead of other nodes: %s", error)
            directory = await self.fetch_headers(name, revision.commit)
        model_files = await in_thread(describe_files, directory)
        if revision.fingerprint not in ("", model_files.fingerprint):
            raise ModelError(
                f"Hugging Face no longer has this revision of {name}; pull or pin the model again "
                "to get the latest one"
            )
        await self._free_disk_space(name, directory, model_files, start, end, vision=vision)
        find_restarting_peer = self._watch_restarting_peers(
            name, range(start, end or model_files.layers)
        )
        transfer = HubTransfer(
            self._peers, name, self.gguf_source(name), directory, progress, find_restarting_peer
        )
        await transfer.fetch(start, end, vision=vision, use_peers=use_peers)
        return directory

    async def _free_disk_space(
        self,
        name: str,
        directory: Path,
        model_files: ModelFiles,
        start: int,
        end: int | None,
        *,
        vision: bool,
    ) -> None:
        """Make space for layers [start, end), if they are a stage of the current plan."""
        stages = [stage for stage in self._cluster.record.stages if stage.model == name]
        is_planned = any((stage.start, stage.end) == (start, end) for stage in stages)
        # Layers of earlier plans may be deleted for space, unless the user pulled the whole model.
        if is_planned and name not in self._cluster.state.added:
            needed: set[str] = set()
            for stage in stages:
                needed |= model_files.tensors_for(stage.start, stage.end, vision=vision)
            async with self._peers.lock(name):
                with translate_disk_errors(name):
                    await trio.to_thread.run_sync(_evict_unused_layers, directory, needed)

    def _watch_restarting_peers(self, name: str, layers: range) -> Callable[[], str | None]:
        """Return a function that names a peer to wait for before downloading `layers`, if any."""
        members = dict(self._cluster.members)
        records = [member.record for member in members.values()]
        # While the cluster is still downloading the model, wait for a restarting node rather than
        # download its layers twice. A model that was already serving recovers without delay.
        is_downloading = any(
            download.model == name for record in records for download in record.downloads
        )

        def find_restarting_peer() -> str | None:
            members.update(self._cluster.members)  # The cluster soon drops dead members.
            return _find_restarting_peer(members.values(), name, layers) if is_downloading else None

        return find_restarting_peer


def _find_restarting_peer(members: Iterable[Member], name: str, layers: range) -> str | None:
    """Return the name of a node that has just gone offline with some of `layers`, if any."""
    for member in members:
        if member.state == "alive" or trio.current_time() > member.since + RESTART_GRACE_S:
            continue
        record = member.record
        layer_ranges = [
            run for model in record.models if model.name == name for run in model.layer_ranges
        ]
        layer_ranges += [(stage.start, stage.end) for stage in record.stages if stage.model == name]
        if any(start < layers.stop and layers.start < end for start, end in layer_ranges):
            return record.name
    return None


def _evict_unused_layers(directory: Path, needed: set[str]) -> None:
    """Delete the layers of earlier plans if the `needed` tensors do not fit beside them."""
    [free] = free_bytes(directory)
    if missing_bytes(directory, needed) > free:
        log.info("deleting the unused layers in %s to make room", directory)
        unused = describe_files(directory).shards.keys() - needed
        for file in open_weights(directory):
            file.evict(unused)
