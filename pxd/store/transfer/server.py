"""Serves the files in this node's store to other members."""

import trio

from pxd.models.errors import ModelError
from pxd.p2p.network import CallFailed, Network, NetworkError
from pxd.store.cluster_view import ClusterView
from pxd.store.core.chunks import CHUNK_BYTES, Chunks
from pxd.store.core.manifest import Manifest
from pxd.store.disk.disk import Disk
from pxd.store.threads import in_thread
from pxd.store.transfer.protocol import (
    GET_MANIFEST,
    GET_OFFERS,
    READ,
    ManifestRequest,
    Offer,
    OffersRequest,
    OffersResponse,
    ReadRequest,
    ReadResponse,
)
from pxd.units import cdiv
from pxd.wire import Weights

MAX_CONCURRENT_READS = 8
READS_WHILE_BUSY = 1
"""While this node serves requests, more reads at once would delay their hidden states."""
OFFERS_TIMEOUT_S = 5.0
READ_TIMEOUT_S = 15.0
"""After these times, a file whose disk hangs no longer holds up the others."""


class FileServer:
    """While this node serves requests, it sends one chunk at a time, so that they go first."""

    def __init__(self, network: Network, cluster: ClusterView, disk: Disk) -> None:
        self._network = network
        self._cluster = cluster
        self._disk = disk
        self._reads = trio.CapacityLimiter(MAX_CONCURRENT_READS)
        self.withheld = Chunks()
        """What this node is about to drop, and so no longer offers."""
        network.serve(GET_MANIFEST, self._on_manifest)
        network.serve(GET_OFFERS, self._on_offers)
        network.serve(READ, self._on_read)

    @property
    def is_sending(self) -> bool:
        return self._reads.borrowed_tokens > 0

    async def _on_manifest(self, _peer: str, request: ManifestRequest) -> Manifest:
        if copy := self._disk.copies.get(request.revision):
            return copy.manifest
        raise CallFailed("not-here", "this machine has no such model")

    async def _on_offers(self, _peer: str, request: OffersRequest) -> OffersResponse:
        blobs = list(filter(None, map(self._disk.blobs.get, set(request.files))))
        refreshed = []

        def refresh() -> None:
            for blob in blobs:
                if not blob.is_stalled:
                    blob.refresh()
                    refreshed.append(blob)

        with trio.move_on_after(OFFERS_TIMEOUT_S):
            await in_thread(refresh)
        offers = {}
        for blob in tuple(refreshed):
            mask = blob.present & ~self.withheld[blob.file.sha256]
            bitmap = mask.to_bytes(cdiv(mask.bit_length(), 8), "little")
            is_verified = blob.is_verified and not blob.unchecked
            offers[blob.file.sha256] = Offer(bitmap, blob.proof, is_verified)
        return OffersResponse(offers)

    async def _on_read(self, peer: str, request: ReadRequest) -> ReadResponse:
        busy = self._cluster.is_busy
        self._reads.total_tokens = READS_WHILE_BUSY if busy else MAX_CONCURRENT_READS
        async with self._reads:
            try:
                with trio.fail_after(READ_TIMEOUT_S):
                    data = await in_thread(self._read, request)
                await self._network.send(
                    peer, Weights(read_id=request.read_id, size=len(data)), data
                )
            except (ModelError, OSError, NetworkError) as error:
                raise CallFailed("not-sent", str(error)) from error
            except trio.TooSlowError as error:
                raise CallFailed("not-sent", "its disk does not respond") from error
        return ReadResponse(busy)

    def _read(self, request: ReadRequest) -> bytes:
        blob = self._disk.blobs.get(request.file)
        end = request.offset + request.size
        run = range(request.offset // CHUNK_BYTES, cdiv(end, CHUNK_BYTES))
        data = b""
        if blob and request.of_proof:
            data = blob.read_proof(request.offset, request.size)
        elif blob and blob.file.span(run) == (request.offset, request.size):
            data, _ = blob.read(run)
        if len(data) != request.size:
            raise ModelError("this machine does not have those bytes")
        return data
