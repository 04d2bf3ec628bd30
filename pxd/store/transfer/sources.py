"""Reads the chunks of a file in order, each from the nearest place: this disk, a peer, the hub.

The fastest peer comes first, unless the hub may be used and is `HUB_GAIN` times faster.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing
from functools import partial
from typing import NamedTuple

import trio

from pxd.models.errors import ChecksumError, ModelError
from pxd.models.file_patterns import MAX_FILES
from pxd.p2p.network import Method, Network, NetworkError
from pxd.store.cluster_view import ClusterView
from pxd.store.core.chunks import CHUNK_BYTES, runs_of, split_run
from pxd.store.core.manifest import File, Manifest
from pxd.store.disk.blob import Blob, proof_size, unseal_proof
from pxd.store.threads import in_thread
from pxd.store.transfer.chunk_receiver import ChunkReceiver
from pxd.store.transfer.hub_stream import HubStream, Pace
from pxd.store.transfer.protocol import (
    GET_MANIFEST,
    GET_OFFERS,
    ManifestRequest,
    Offer,
    OffersRequest,
)
from pxd.wire import MAX_WEIGHTS_BYTES

log = logging.getLogger(__name__)

ASK_TIMEOUT_S = 10.0
AVOID_S = 60.0
"""How long a peer that has failed is used only for what nobody else has."""
MAX_IN_FLIGHT = 4
CHUNKS_PER_BATCH = 32
"""Each batch waits for the disk. A node that is killed loses at most two."""
HUB = "Hugging Face"
HUB_GAIN = 3.0
"""How many times faster than a peer the hub must be to send what the cluster already has."""
ASSUMED_HUB_BYTES_PER_S = 50e6
"""Until the hub is timed. It is thus tried only beside a peer that is slower than a LAN."""
TIMING_TTL_S = 600.0
"""After this time, a source that was slow gets another chance."""
MIN_TIMED_S = 3.0
"""Less than a batch says little about a source's speed, unless it takes so long."""


Offers = Mapping[str, Mapping[str, Offer]]
"""By peer, and then by SHA-256."""


class Batch(NamedTuple):
    run: range
    data: bytes
    digests: bytes
    """Known only for what comes from this disk."""
    source: str
    """A node's id, or `HUB`."""


class _Timing(NamedTuple):
    bytes_per_s: float
    at: float


Consumer = Callable[[Batch], Awaitable[None]]


class Sources:
    def __init__(self, network: Network, cluster: ClusterView) -> None:
        self._network = network
        self._cluster = cluster
        self.receiver = ChunkReceiver(network)
        self._idle_peers: set[str] = set()
        """Any other peer may be serving requests, and is asked for one chunk at a time."""
        self._failed_at: dict[str, float] = {}
        self._hub_pace = Pace()
        self._timings: dict[str, _Timing] = {}

    async def _ask_all[RequestT, ResponseT](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> dict[str, ResponseT]:
        responses = {}

        async def ask(peer: str) -> None:
            try:
                call = self._network.call(peer, method, request, timeout=ASK_TIMEOUT_S)
                responses[peer] = await call
            except NetworkError as error:
                log.debug("%s has no answer to %s: %s", peer, method.name, error)

        async with trio.open_nursery() as nursery:
            for record in self._cluster.live_records():
                if record.id != self._cluster.me:
                    nursery.start_soon(ask, record.id)
        return dict(sorted(responses.items()))

    async def find_manifest(self, revision: str) -> Manifest | None:
        responses = await self._ask_all(GET_MANIFEST, ManifestRequest(revision))
        return next((found for found in responses.values() if found.revision == revision), None)

    async def find_offers(self, files: Collection[str]) -> Offers:
        """Ask the online nodes what they have of these files now."""
        responses = await self._ask_all(GET_OFFERS, OffersRequest(tuple(files)[:MAX_FILES]))
        return {peer: response.files for peer, response in responses.items()}

    async def learn_proof(self, blob: Blob, offers: Offers) -> None:
        """Take over a peer's proof of a file, or its refutation. Raises `OSError`."""
        file = blob.file
        states = {peer: offer.proof for peer, offer in offers_of(file, offers).items()}
        for peer, state in states.items():
            if state != "proven" or blob.proof == "proven":
                continue
            try:
                stored = await self._read_peer(peer, file, 0, proof_size(file), of_proof=True)
            except ModelError as error:
                log.info("%s", error)
                continue
            if digests := await in_thread(unseal_proof, file, stored):
                await trio.to_thread.run_sync(blob.accept_proof, digests)
        if "refuted" in states.values():
            await trio.to_thread.run_sync(blob.refute)

    def choose_peers(self, file: File, offers: Offers, *, use_hub: bool) -> dict[str, int]:
        """Return which chunks to take from each peer: from the fastest all that it has, and so on.
        One that was not timed lately comes first. One far slower than the hub is left out."""
        since = trio.current_time() - AVOID_S
        failed = {peer: at for peer, at in self._failed_at.items() if at > since}
        offered = offers_of(file, offers)
        peers = sorted(offered, key=lambda peer: -self._speed_of(peer))
        if use_hub and file.is_weights and HUB not in failed:
            peers = [
                peer for peer in peers if HUB_GAIN * self._speed_of(peer) > self._speed_of(HUB)
            ]
        peers.sort(key=lambda peer: failed.get(peer, -math.inf))
        remaining = file.all_chunks
        chosen = {}
        for peer in peers:
            # Where both fail, the hub and the peer take turns.
            if use_hub and failed.get(peer, -math.inf) > failed.get(HUB, -math.inf):
                continue
            chosen[peer] = offered[peer].mask & remaining
            remaining &= ~chosen[peer]
        return chosen

    def _speed_of(self, source: str) -> float:
        timing = self._timings.get(source)
        if timing and trio.current_time() < timing.at + TIMING_TTL_S:
            return timing.bytes_per_s
        return ASSUMED_HUB_BYTES_PER_S if source == HUB else math.inf

    def _record_speed(self, source: str, num_bytes: int, started_at: float) -> None:
        now = trio.current_time()
        if num_bytes >= CHUNKS_PER_BATCH * CHUNK_BYTES or now - started_at >= MIN_TIMED_S:
            self._timings[source] = _Timing(num_bytes / max(now - started_at, 1e-6), now)

    async def stream(
        self, blob: Blob, file: File, masks: Mapping[str, int], consume: Consumer, seconds: float
    ) -> None:
        """Pass chunks to `consume` in ascending order, while the next ones are read.

        Args:
            masks: The chunks to read from each source: this node, a peer or `HUB`.
            seconds: After this time no further request is begun, so chunks may remain.

        Raises `ModelError` and `OSError`. What was read before a failure is still consumed.
        """
        runs = [(run, source) for source, mask in masks.items() for run in runs_of(mask)]
        runs.sort(key=lambda item: item[0].start)
        sender, receiver = trio.open_memory_channel[Batch](0)
        errors: list[Exception] = []

        async def produce() -> None:
            with sender:
                try:
                    await self._produce(blob, file, runs, sender.send, seconds)
                except (ModelError, OSError) as error:
                    errors.append(error)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(produce)
            try:
                async for batch in receiver:
                    await consume(batch)
            except ChecksumError as error:
                errors.append(self._blame(batch.source, error))
            except OSError as error:
                errors.append(error)
            nursery.cancel_scope.cancel()
        if errors:
            raise errors[-1]

    def _blame(self, source: str, error: Exception) -> ModelError:
        self._failed_at[source] = trio.current_time()
        return ModelError(f"fetching from {self._cluster.name_of(source)} failed: {error}")

    async def _produce(
        self,
        blob: Blob,
        file: File,
        runs: Iterable[tuple[range, str]],
        send: Consumer,
        seconds: float,
    ) -> None:
        deadline = trio.current_time() + seconds
        with closing(HubStream(file, self._hub_pace)) as hub:
            for whole_run, source in runs:
                batches = [whole_run] if source == HUB else self._split(whole_run, source)
                for run in batches:
                    if source != HUB:
                        await send(await self._read_node(source, blob, run))
                    elif not await self._download(hub, run, send, deadline):
                        return
                    # Without range requests, the next call would have to start at byte 0.
                    if trio.current_time() > deadline and hub.supports_ranges is not False:
                        return

    def _split(self, run: range, node: str) -> Iterator[range]:
        """Yield batches. A very slow peer gets single chunks, so that its turn ends on time."""
        size = CHUNKS_PER_BATCH if node == self._cluster.me else 1
        while run:
            started_at = trio.current_time()
            yield run[:size]
            run = run[size:]
            size = CHUNKS_PER_BATCH if trio.current_time() < started_at + MIN_TIMED_S else 1

    async def _download(self, hub: HubStream, run: range, send: Consumer, deadline: float) -> bool:
        started_at = trio.current_time()
        sizes = []

        async def pass_on(part: range, data: bytes) -> None:
            sizes.append(len(data))
            await send(Batch(part, data, b"", HUB))

        try:
            return await hub.read(run, pass_on, deadline)
        except ModelError:
            self._failed_at[HUB] = trio.current_time()
            raise
        finally:
            self._record_speed(HUB, sum(sizes), started_at)

    async def _read_node(self, node: str, blob: Blob, run: range) -> Batch:
        if node == self._cluster.me:
            return Batch(run, *await in_thread(blob.read, run), node)
        started_at = trio.current_time()
        data = await self._read_peer(node, blob.file, *blob.file.span(run))
        self._record_speed(node, len(data), started_at)
        return Batch(run, data, b"", node)

    async def _read_peer(
        self, peer: str, file: File, offset: int, size: int, *, of_proof: bool = False
    ) -> bytes:
        is_throttled = peer not in self._idle_peers or self._cluster.is_busy
        step = CHUNK_BYTES if is_throttled else MAX_WEIGHTS_BYTES
        spans = split_run(range(offset, offset + size), step)
        read = partial(self.receiver.read, peer, file.sha256, of_proof=of_proof)
        pieces = {}
        errors = []

        async def work() -> None:
            try:
                for span in spans:
                    pieces[span.start], is_busy = await read(span.start, len(span))
                    if is_busy:
                        self._idle_peers.discard(peer)
                    else:
                        self._idle_peers.add(peer)
            except NetworkError as error:
                errors.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(1 if is_throttled else MAX_IN_FLIGHT):
                nursery.start_soon(work)
        if errors:
            raise self._blame(peer, errors[0])
        return b"".join(pieces[start] for start in sorted(pieces))


def offers_of(file: File, offers: Offers) -> dict[str, Offer]:
    return {peer: files[file.sha256] for peer, files in offers.items() if file.sha256 in files}
