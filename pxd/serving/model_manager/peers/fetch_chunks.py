"""Fetches the weights that a stage lacks, in chunks, from all peers that have them.

Three kinds of task run concurrently:

- `_find_sources` keeps the list of peers with the same revision of the model up to date.
- `_fetch_digests` gets each chunk's digest by a majority vote of peers, then queues the chunk.
- `_fetch_from` takes runs of consecutive chunks from the queue, and downloads, verifies and writes
  them. Each peer has `MAX_IN_FLIGHT` of these workers.

A peer that sends damaged data, or loses a vote, is excluded from the rest of the transfer.

A chunk leaves `_missing` only once it is verified and written. A worker that fails to get its run
must `_requeue` it, or no other would fetch it.
`tests/serving/model_manager/peers/test_fetch_model.py` tests damaged data, votes and lost sources.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import trio

from pxd.models.errors import ModelError
from pxd.models.store.chunks import DIGEST_BYTES, Chunk, ChunkedFile, hash_bytes
from pxd.models.store.disk_space import disk_error
from pxd.models.store.manifest import Manifest, ModelLabel, WeightsFile
from pxd.p2p.network import CallFailed, Network, NetworkError
from pxd.serving.cluster import ChangeSignal, Cluster
from pxd.serving.model_manager.peers.chunk_receiver import ChunkReceiver
from pxd.serving.model_manager.peers.protocol import (
    DAMAGED,
    GET_DIGESTS,
    MAX_DIGESTS,
    DigestsRequest,
    FileRef,
)
from pxd.wire import MAX_WEIGHTS_BYTES

log = logging.getLogger("pxd.serving.weights")

DIGESTS_TIMEOUT_S = 120.0
MAX_IN_FLIGHT = 4
"""Requests in flight to each source."""

MAX_RUN_CHUNKS = 64
"""The limit for one request: small tensors have small chunks."""

BACKOFF_S = (1.0, 2.0, 5.0, 10.0, 20.0)
"""How long to back off from a source after its first, second, ... failure."""

DIGEST_VOTERS = 3
"""How many sources to ask for the same digests; the majority decides."""

FIND_SOURCES_EVERY_S = 10.0
STALL_TIMEOUT_S = 20.0
"""How long the transfer goes on without any data. A later one can continue it."""


class Progress(Protocol):
    def __call__(self, done: float, step: str = "", /) -> None:
        """`done` is from 0 to 1; `step` says what is being done."""


def ignore_progress(_done: float, _step: str = "", /) -> None:
    """A `Progress` callback for background work that nobody watches."""


class ChunkTransfer:
    """Fetches chunks of the model that `label` names into `files`."""

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        receiver: ChunkReceiver,
        label: ModelLabel,
        files: Sequence[ChunkedFile],
        find_sources: Callable[[], Awaitable[dict[str, Manifest]]],
        progress: Callable[[int, str], None],
    ) -> None:
        """`find_sources` finds the members that have the model, the leader first. `progress` gets
        the number of missing chunks."""
        self._network = network
        self._cluster = cluster
        self._receiver = receiver
        self._label = label
        self._files = {file.path.name: file for file in files}
        self._fetch_manifests = find_sources
        self._progress = progress
        self._sources: dict[str, dict[str, WeightsFile]] = {}
        """For each source, its weights files by name. They say which chunks it has."""
        self._is_peer_busy: dict[str, bool] = {}
        """Whether each source is serving requests. A peer is listed once its workers run."""
        self._excluded: dict[str, str] = {}
        """The reason for each excluded peer."""
        self._missing: set[Chunk] = set()
        self._queue: list[Chunk] = []
        """The missing chunks whose digests are known, and that no worker is fetching."""
        self._digests: dict[Chunk, bytes] = {}
        self._changed = ChangeSignal()
        self._calls_in_flight = trio.CapacityLimiter(math.inf)
        """Limits nothing, and only counts: the transfer has not stalled while a call is open."""
        self._stall_deadline = math.inf
        """On trio's clock. Infinite until the first search for sources has ended."""
        self._failure: ModelError | None = None
        self.bytes_received = 0
        """Bytes received, including wasted ones."""

    async def fetch(self, wanted: Sequence[Chunk]) -> None:
        """Fetch the `wanted` chunks. Raises `ModelError`; the chunks that arrived stay."""
        self._missing = set(wanted)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._find_sources, nursery)
            nursery.start_soon(self._fetch_digests, wanted)
            while self._missing and self._failure is None:
                event = self._changed.event
                if self._has_stalled():
                    self._failure = ModelError(self._stall_message())
                    break
                with trio.move_on_after(1):
                    await event.wait()
            nursery.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    def _has_stalled(self) -> bool:
        is_waiting_for_peer = self._calls_in_flight.borrowed_tokens > 0
        return trio.current_time() >= self._stall_deadline and not is_waiting_for_peer

    def _extend_deadline(self) -> None:
        """Restart the timeout: something has arrived, however long that took."""
        self._stall_deadline = trio.current_time() + STALL_TIMEOUT_S

    def _stall_message(self) -> str:
        first = min(self._missing)
        tensor = self._files[first.file].tensor_of(first.number)
        size = sum(self._num_bytes([chunk]) for chunk in self._missing)
        excluded = "".join(
            f"; {self._cluster.name_of(peer)} {why}" for peer, why in self._excluded.items()
        )
        return (
            f"no reachable node can send {tensor} of {self._label.name}; {size / (1 << 20):.1f} "
            f"MiB are still missing{excluded}"
        )

    async def _find_sources(self, nursery: trio.Nursery) -> None:
        while True:
            manifests = await self._fetch_manifests()
            self._sources = {
                peer: {file.name: file for file in manifest.weights if self._has_same_layout(file)}
                for peer, manifest in manifests.items()
                if manifest.files_digest == self._label.files_digest and peer not in self._excluded
            }
            if self._stall_deadline == math.inf:
                # Only now: the first search may itself take longer.
                self._extend_deadline()
            for peer in self._sources.keys() - self._is_peer_busy.keys():
                # Assume a busy source until it says otherwise.
                self._is_peer_busy[peer] = True
                for worker_index in range(MAX_IN_FLIGHT):
                    nursery.start_soon(self._fetch_from, peer, worker_index)
            self._changed.notify()
            await trio.sleep(FIND_SOURCES_EVERY_S)

    def _has_same_layout(self, file: WeightsFile) -> bool:
        """Return whether a source's file has the same chunks as the file here."""
        local = self._files.get(file.name)
        if local is None:
            return False
        return local.size == file.size and local.header_size == file.header_size

    def _peer_has(self, peer: str, chunk: Chunk) -> bool:
        file = self._sources.get(peer, {}).get(chunk.file)
        return file is not None and file.has_chunk(chunk.number)

    def _leading_run(self, peer: str, chunks: Sequence[Chunk]) -> list[Chunk]:
        """Return the consecutive chunks at the beginning of `chunks` that a source has."""
        file, first = chunks[0]
        run = []
        for number, chunk in enumerate(chunks, start=first):
            if chunk != Chunk(file, number) or not self._peer_has(peer, chunk):
                break
            run.append(chunk)
        return run

    async def _fetch_digests(self, wanted: Sequence[Chunk]) -> None:
        """Fetch the chunks' digests well before the chunks themselves arrive."""
        num_done = 0
        while num_done < len(wanted):
            while len(self._queue) > MAX_DIGESTS:
                await self._changed.event.wait()
            event = self._changed.event
            digests = await self._vote_on_digests(wanted[num_done : num_done + MAX_DIGESTS])
            if digests:
                self._digests.update(digests)
                self._queue.extend(digests)
                num_done += len(digests)
                self._changed.notify()
            else:
                await event.wait()

    async def _vote_on_digests(self, chunks: Sequence[Chunk]) -> dict[Chunk, bytes]:
        """Return the digests of the longest run at the start of `chunks` that any source has."""
        runs = {peer: self._leading_run(peer, chunks) for peer in self._sources}
        run = max(runs.values(), key=len, default=[])
        if not run:
            return {}
        file = run[0].file
        holders = [peer for peer in runs if len(runs[peer]) == len(run)]
        # In a tie the first one wins: the file unchanged for longest, or else the leader's.
        holders.sort(key=lambda peer: self._sources[peer][file].mtime_ns)
        responses: dict[str, list[bytes]] = {}

        async def collect_vote(peer: str) -> None:
            if digests := await self._request_digests(peer, run):
                responses[peer] = digests

        async with trio.open_nursery() as nursery:
            for peer in holders[:DIGEST_VOTERS]:
                nursery.start_soon(collect_vote, peer)
        # Use the order of the sources, not the order in which they responded.
        voters = [peer for peer in holders if peer in responses]
        if not voters:
            return {}
        agreed = [
            majority([responses[peer][index] for peer in voters]) for index in range(len(run))
        ]
        for peer in voters:
            for chunk, vote, winner in zip(run, responses[peer], agreed, strict=True):
                if vote != winner:
                    tensor = self._files[file].tensor_of(chunk.number)
                    self._exclude(
                        peer, f"has a copy of {tensor} that differs from the other nodes'"
                    )
                    break
        return dict(zip(run, agreed, strict=True))

    async def _request_digests(self, peer: str, run: Sequence[Chunk]) -> list[bytes] | None:
        """Return a peer's digest for each chunk in `run`; None if it gives no valid answer."""
        request = DigestsRequest(self._ref(run[0].file), run[0].number, len(run))
        try:
            async with self._calls_in_flight:
                response = await self._network.call(
                    peer, GET_DIGESTS, request, timeout=DIGESTS_TIMEOUT_S
                )
                self._extend_deadline()
        except NetworkError as error:
            log.info("%s has no digests: %s", peer, error)
            return None
        if len(response.digests) != DIGEST_BYTES * len(run):
            self._exclude(peer, "sent digests of the wrong chunks")
            return None
        offsets = range(0, len(response.digests), DIGEST_BYTES)
        return [response.digests[offset : offset + DIGEST_BYTES] for offset in offsets]

    def _ref(self, file: str) -> FileRef:
        return FileRef(self._label.name, self._label.fingerprint, self._label.files_digest, file)

    def _exclude(self, peer: str, why: str) -> None:
        """Exclude a source from this transfer."""
        name = self._cluster.name_of(peer)
        log.error("%s %s; not downloading %s from it", name, why, self._label.name)
        self._excluded[peer] = why
        self._sources.pop(peer, None)

    async def _fetch_from(self, peer: str, worker_index: int) -> None:
        """Fetch runs of chunks from a source, one after another. While the source or this node is
        busy, only one worker runs, one chunk at a time."""
        failures = 0
        while peer not in self._excluded:
            event = self._changed.event
            is_throttled = self._is_peer_busy[peer] or self._cluster.is_busy
            if not is_throttled:
                run = self._take_run(peer, max_chunks=MAX_RUN_CHUNKS)
            elif worker_index == 0:
                run = self._take_run(peer, max_chunks=1)
            else:
                run = []
            if not run:
                await event.wait()
                continue
            ref = self._ref(run[0].file)
            try:
                async with self._calls_in_flight:
                    offset, size = self._span(run)
                    data, self._is_peer_busy[peer] = await self._receiver.read(
                        peer, ref, offset, size
                    )
                    self._extend_deadline()
            except NetworkError as error:
                log.info("%s sent nothing: %s", peer, error)
                if isinstance(error, CallFailed) and error.code == DAMAGED:
                    self._exclude(peer, f"has damaged bytes of {error}")
                self._requeue(run)
                await trio.sleep(BACKOFF_S[min(failures, len(BACKOFF_S) - 1)])
                failures += 1
            else:
                failures = 0
                self.bytes_received += len(data)
                await self._store(peer, run, data)

    def _take_run(self, peer: str, max_chunks: int) -> list[Chunk]:
        """Dequeue consecutive chunks that `peer` has, no more than fit into one frame."""
        for index, chunk in enumerate(self._queue):
            if self._peer_has(peer, chunk):
                run = self._leading_run(peer, self._queue[index : index + max_chunks])
                while len(run) > 1 and self._num_bytes(run) > MAX_WEIGHTS_BYTES:
                    run.pop()
                del self._queue[index : index + len(run)]
                return run
        return []

    def _span(self, run: Sequence[Chunk]) -> tuple[int, int]:
        """Return the offset and size of consecutive chunks."""
        return self._files[run[0].file].span(run[0].number, len(run))

    def _num_bytes(self, run: Sequence[Chunk]) -> int:
        return self._files[run[0].file].num_bytes(run[0].number, len(run))

    def _requeue(self, run: Sequence[Chunk]) -> None:
        self._queue = sorted([*self._queue, *run])
        # Give other sources time to take them.
        self._stall_deadline = max(self._stall_deadline, trio.current_time() + 1)
        self._changed.notify()

    async def _store(self, peer: str, run: Sequence[Chunk], data: memoryview) -> None:
        try:
            damaged = await trio.to_thread.run_sync(self._write, run, data)
        except OSError as error:
            self._failure = disk_error(self._label.name, error)
        else:
            if damaged is None:
                self._missing.difference_update(run)
                for chunk in run:
                    del self._digests[chunk]
                self._extend_deadline()
                names = ", ".join(sorted(map(self._cluster.name_of, self._sources)))
                self._progress(len(self._missing), f"fetching from {names}")
            else:
                tensor = self._files[damaged.file].tensor_of(damaged.number)
                self._exclude(peer, f"sent damaged bytes of {tensor}")
                self._requeue(run)
        self._changed.notify()

    def _write(self, run: Sequence[Chunk], data: memoryview) -> Chunk | None:
        """Write a run of chunks, or return its first damaged one. Runs in a thread."""
        file = self._files[run[0].file]
        offset = 0
        for chunk in run:
            size = self._num_bytes([chunk])
            if hash_bytes(data[offset : offset + size]) != self._digests[chunk]:
                return chunk
            offset += size
        file.write(run[0].number, data, b"".join(self._digests[chunk] for chunk in run))
        return None


def majority(responses: Sequence[bytes]) -> bytes:
    """Return the most frequent response; in a tie, the one that came first."""
    return max(responses, key=responses.count)
