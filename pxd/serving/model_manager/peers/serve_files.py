"""Serves the files of this node's models to other members, chunk by chunk."""

import logging
from collections import OrderedDict
from collections.abc import Callable

import trio

from pxd.models.errors import ModelError
from pxd.models.store.chunks import DamagedChunk, MissingData
from pxd.models.store.files_to_send import SharedFiles, read_directory_stamp
from pxd.models.store.library import ModelLibrary
from pxd.models.store.manifest import Manifest
from pxd.p2p.network import CallFailed, Network, NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.peers.protocol import (
    DAMAGED,
    GET_DIGESTS,
    GET_MANIFEST,
    READ,
    DigestsRequest,
    DigestsResponse,
    FileRef,
    ManifestRequest,
    ReadRequest,
    ReadResponse,
)
from pxd.wire import Weights

log = logging.getLogger("pxd.serving.weights")

MAX_CONCURRENT_READS = 8
READS_WHILE_BUSY = 1
MAX_OPEN_MODELS = 4


class FileServer:
    """Serves the models in this node's record, and nothing else. While this node serves requests,
    it sends about one chunk at a time, so that requests go first."""

    def __init__(self, network: Network, cluster: Cluster, library: ModelLibrary) -> None:
        self._network = network
        self._library = library
        self._cluster = cluster
        self._opened: OrderedDict[str, SharedFiles] = OrderedDict()
        """The `MAX_OPEN_MODELS` models that were opened last, by name."""
        self._open_lock = trio.Lock()
        """Held while a model is opened, so that concurrent callers reuse the result."""
        self._hash_lock = trio.Lock()
        """Allows one request for digests at a time, since each may read and hash many chunks."""
        self._reads = trio.CapacityLimiter(MAX_CONCURRENT_READS)
        network.serve(GET_MANIFEST, self._on_manifest)
        network.serve(GET_DIGESTS, self._on_digests)
        network.serve(READ, self._on_read)

    @property
    def is_sending(self) -> bool:
        return self._reads.borrowed_tokens > 0

    async def _on_manifest(self, _peer: str, request: ManifestRequest) -> Manifest:
        return (await self._open_current(request.model)).manifest

    async def _open_current(self, name: str) -> SharedFiles:
        """Return the model's current files. Raises `CallFailed`."""
        if not self._cluster.record.can_send_model(name):
            raise CallFailed("not-here", "this node has no such model")
        async with self._open_lock:
            try:
                files = await trio.to_thread.run_sync(self._open, name)
            except ModelError as error:
                raise CallFailed("not-here", str(error)) from error
            self._opened[name] = files
            self._opened.move_to_end(name)
            if len(self._opened) > MAX_OPEN_MODELS:
                self._opened.popitem(last=False)
            return files

    def _open(self, name: str) -> SharedFiles:
        directory = self._library.find_preferring(
            name, self._cluster.model_settings.revision_of(name)
        )
        if directory is None:
            raise ModelError("this node does not have that model any more")
        known = self._opened.get(name)
        if (
            known
            and known.directory == directory
            and known.stamp == read_directory_stamp(directory)
        ):
            return known
        revision = self._library.hub_commit(name, directory)
        return SharedFiles(directory, self._library.digests_dir, revision)

    async def _open_revision(self, ref: FileRef) -> SharedFiles:
        """Return the files of the requested revision. Raises `CallFailed`."""
        files = self._opened.get(ref.model)
        if files is None or files.manifest.identity != (ref.fingerprint, ref.files_digest):
            files = await self._open_current(ref.model)
        if files.manifest.identity != (ref.fingerprint, ref.files_digest):
            raise CallFailed("not-here", "this node has a different revision of that model")
        return files

    async def _on_digests(self, _peer: str, request: DigestsRequest) -> DigestsResponse:
        files = await self._open_revision(request.ref)
        async with self._hash_lock:
            return DigestsResponse(
                await self._read(files.digests, request.ref, request.first, request.count)
            )

    async def _on_read(self, peer: str, request: ReadRequest) -> ReadResponse:
        files = await self._open_revision(request.ref)
        busy = self._cluster.is_busy
        self._reads.total_tokens = READS_WHILE_BUSY if busy else MAX_CONCURRENT_READS
        async with self._reads:
            data = await self._read(files.read, request.ref, request.offset, request.size)
            try:
                await self._network.send(peer, Weights(number=request.number, size=len(data)), data)
            except NetworkError as error:
                raise CallFailed("unreachable", str(error)) from error
            return ReadResponse(busy)

    async def _read(
        self, call: Callable[[str, int, int], bytes], ref: FileRef, first: int, count: int
    ) -> bytes:
        """Run `SharedFiles.digests` or `.read` in a thread, and turn its errors into `CallFailed`.
        `first` and `count` are in chunks for the former, and in bytes for the latter."""
        try:
            return await trio.to_thread.run_sync(call, ref.file, first, count)
        except DamagedChunk as error:
            self._library.report_damage(ref.model, str(error))
            raise CallFailed(DAMAGED, str(error)) from error
        except MissingData as error:
            raise CallFailed("not-here", str(error)) from error
        except OSError as error:
            log.warning("cannot read a model for another node: %s", error)
            raise CallFailed("unreadable", error.strerror or str(error)) from error
