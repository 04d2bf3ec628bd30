"""Fetches the weights that a stage lacks, in chunks, from all nodes that have them."""

import itertools
import logging
import math
import os
from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from typing import Protocol

import trio

from pxd.models.chunks import DIGEST_BYTES, Chunk, ChunkedFile, digest_of
from pxd.models.errors import ModelError
from pxd.models.manifest import Label, Manifest, WeightsFile
from pxd.models.model_store import disk_error
from pxd.p2p.network import CallFailed, CallTimeout, Network, NetworkError
from pxd.serving.cluster import ChangeSignal, Cluster
from pxd.serving.models.peers.protocol import (
    DAMAGED,
    DIGESTS,
    MAX_DIGESTS,
    READ,
    DigestsOf,
    Read,
    Which,
)
from pxd.wire import MAX_WEIGHTS_BYTES, Buffer, Weights

log = logging.getLogger("pxd.serving.weights")

READ_TIMEOUT_S = 60.0
DIGESTS_TIMEOUT_S = 120.0
ASKS_IN_FLIGHT = 4
"""Requests in flight to each source."""

MAX_IN_A_ROW = 64
"""The most chunks in one request: small tensors have small chunks."""

RESTS_S = (1.0, 2.0, 5.0, 10.0, 20.0)
"""How long to leave a source alone after its first, second, ... failure."""

WITNESSES = 3
"""How many sources to ask for the same digests; the majority decides."""

LOOK_EVERY_S = 10.0
HOPE_S = 20.0
"""How long the transfer goes on without any data. A later one can continue it."""


class Progress(Protocol):
    def __call__(self, done: float, words: str = "") -> None:
        """`done` is from 0 to 1; `words` name the current step."""


class _Slot:
    def __init__(self, peer: str, size: int) -> None:
        self.peer = peer
        self.size = size
        self.body: Buffer = b""
        self.filled = trio.Event()


class Arrivals:
    """Receives the bytes that this node asked for, and no others. The owner passes on all `Weights`
    frames."""

    def __init__(self, network: Network) -> None:
        self._network = network
        # Numbers must differ from those of the previous life, whose frames may still arrive.
        self._numbers = itertools.count(int.from_bytes(os.urandom(5), "big"))
        self._slots: dict[int, _Slot] = {}

    @property
    def expecting(self) -> bool:
        return bool(self._slots)

    def expects(self, peer: str, frame: Weights) -> bool:
        slot = self._slots.get(frame.number)
        return slot is not None and (slot.peer, slot.size) == (peer, frame.size)

    def arrived(self, peer: str, frame: Weights, body: Buffer) -> None:
        if self.expects(peer, frame) and len(body) == frame.size:
            slot = self._slots[frame.number]
            slot.body = body
            slot.filled.set()

    async def read(
        self, peer: str, which: Which, offset: int, size: int
    ) -> tuple[memoryview, bool]:
        """Fetch bytes [offset, offset + size) of a file. Also returns whether `peer` is busy.
        Raises `NetworkError`."""
        busy = False
        number = next(self._numbers)
        slot = self._slots[number] = _Slot(peer, size)
        try:
            with trio.move_on_after(READ_TIMEOUT_S):
                request = Read(number, which, offset, size)
                sent = await self._network.call(peer, READ, request, timeout=READ_TIMEOUT_S)
                busy = sent.busy
                await slot.filled.wait()
        except NetworkError:
            # The bytes may have arrived even though the call failed.
            if not slot.filled.is_set():
                raise
        finally:
            del self._slots[number]
        if not slot.filled.is_set():
            raise CallTimeout(f"{size} bytes did not come from {peer} in {READ_TIMEOUT_S:g} s")
        return memoryview(slot.body), busy


class Transfer:
    """Fetches chunks of the model that `label` names into `files`."""

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        arrivals: Arrivals,
        label: Label,
        files: Sequence[ChunkedFile],
        look: Callable[[], Awaitable[dict[str, Manifest]]],
        progress: Callable[[int, str], None],
    ) -> None:
        """`look` finds the members that have the model, the leader first. `progress` gets the
        number of missing chunks."""
        self._network = network
        self._cluster = cluster
        self._arrivals = arrivals
        self._label = label
        self._files = {file.path.name: file for file in files}
        self._look = look
        self._progress = progress
        self._sources: dict[str, dict[str, WeightsFile]] = {}
        self._busy: dict[str, bool] = {}
        self._aside: dict[str, str] = {}
        self._left: set[Chunk] = set()
        self._waiting: list[Chunk] = []
        self._digests: dict[Chunk, bytes] = {}
        self._changed = ChangeSignal()
        self._calls = trio.CapacityLimiter(math.inf)
        self._hope_until = math.inf
        self._failure: ModelError | None = None
        self.came = 0
        """Bytes received, including wasted ones."""

    async def fetch(self, wanted: Sequence[Chunk]) -> None:
        """Fetch the `wanted` chunks. Raises `ModelError`; the chunks that arrived stay."""
        self._left = set(wanted)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._find_sources, nursery)
            nursery.start_soon(self._learn_digests, wanted)
            while self._left and self._failure is None:
                event = self._changed.event
                if trio.current_time() >= self._hope_until and not self._calls.borrowed_tokens:
                    self._failure = ModelError(self._complaint())
                    break
                with trio.move_on_after(1):
                    await event.wait()
            nursery.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    def _renew(self) -> None:
        """Restart the timeout: something has arrived, however long that took."""
        self._hope_until = trio.current_time() + HOPE_S

    def _complaint(self) -> str:
        first = min(self._left)
        tensor = self._files[first.file].tensor_of(first.number)
        size = sum(self._span([chunk])[1] for chunk in self._left)
        aside = "".join(f"; {self._cluster.name_of(p)} {why}" for p, why in self._aside.items())
        return (
            f"no reachable node sends {tensor} and perhaps more of {self._label.name}, "
            f"of which {size / (1 << 20):.1f} MiB are still missing{aside}"
        )

    async def _find_sources(self, nursery: trio.Nursery) -> None:
        while True:
            found = await self._look()
            self._sources = {
                peer: {file.name: file for file in manifest.weights if self._is_same(file)}
                for peer, manifest in found.items()
                if manifest.mark == self._label.mark and peer not in self._aside
            }
            if self._hope_until == math.inf:
                # Only now: the first look may itself take longer.
                self._renew()
            for peer in self._sources.keys() - self._busy.keys():
                # Assume a busy source until it says otherwise.
                self._busy[peer] = True
                for lane in range(ASKS_IN_FLIGHT):
                    nursery.start_soon(self._fetch_from, peer, lane)
            self._changed.notify()
            await trio.sleep(LOOK_EVERY_S)

    def _is_same(self, file: WeightsFile) -> bool:
        """Whether a source's file has the same chunks as the file here."""
        own = self._files.get(file.name)
        return own is not None and (own.size, own.head) == (file.size, file.head)

    def _has(self, peer: str, chunk: Chunk) -> bool:
        file = self._sources.get(peer, {}).get(chunk.file)
        return file is not None and file.has(chunk.number)

    def _row(self, peer: str, chunks: Sequence[Chunk]) -> list[Chunk]:
        """The consecutive chunks at the beginning of `chunks` that a source has."""
        file, first = chunks[0]
        row = (Chunk(file, number) for number in itertools.count(first))
        pairs = zip(chunks, row, strict=False)
        return [
            one for one, _ in takewhile(lambda p: p[0] == p[1] and self._has(peer, p[0]), pairs)
        ]

    async def _learn_digests(self, wanted: Sequence[Chunk]) -> None:
        """Learn the chunks' digests well before the chunks themselves arrive."""
        done = 0
        while done < len(wanted):
            while len(self._waiting) > MAX_DIGESTS:
                await self._changed.event.wait()
            event = self._changed.event
            known = await self._agreed(wanted[done : done + MAX_DIGESTS])
            if known:
                self._digests.update(known)
                self._waiting.extend(known)
                done += len(known)
                self._changed.notify()
            else:
                await event.wait()

    async def _agreed(self, chunks: Sequence[Chunk]) -> dict[Chunk, bytes]:
        """The digests of the longest row at the start of `chunks` that any source has."""
        rows = {peer: self._row(peer, chunks) for peer in self._sources}
        row = max(rows.values(), key=len, default=[])
        if not row:
            return {}
        file, first = row[0]
        able = [peer for peer in rows if len(rows[peer]) == len(row)]
        # In a tie the first one wins: the file unchanged for longest, or else the leader's.
        able.sort(key=lambda peer: self._sources[peer][file].changed)
        answers: dict[str, list[bytes]] = {}

        async def ask(peer: str) -> None:
            request = DigestsOf(self._which(file), first, len(row))
            try:
                async with self._calls:
                    call = self._network.call
                    found = await call(peer, DIGESTS, request, timeout=DIGESTS_TIMEOUT_S)
                    self._renew()
            except NetworkError as error:
                log.info("%s has no digests: %s", self._cluster.name_of(peer), error)
                return
            places = range(0, len(found.digests), DIGEST_BYTES)
            answers[peer] = [found.digests[place : place + DIGEST_BYTES] for place in places]
            if len(found.digests) != DIGEST_BYTES * len(row):
                del answers[peer]
                self._put_aside(peer, "sent digests of the wrong chunks")

        async with trio.open_nursery() as nursery:
            for peer in able[:WITNESSES]:
                nursery.start_soon(ask, peer)
        # Use the order of the sources, not the order in which they answered.
        witnesses = [peer for peer in able if peer in answers]
        agreed = [most_say(said) for said in zip(*(answers[p] for p in witnesses), strict=True)]
        for peer in witnesses:
            for chunk, one, other in zip(row, answers[peer], agreed, strict=True):
                if one != other:
                    tensor = self._files[file].tensor_of(chunk.number)
                    self._put_aside(peer, f"has other bytes in {tensor} than other nodes")
                    break
        return dict(zip(row, agreed, strict=False))

    def _which(self, file: str) -> Which:
        return Which(self._label.name, self._label.fingerprint, self._label.mark, file)

    def _put_aside(self, peer: str, why: str) -> None:
        """Exclude a source from this transfer."""
        name = self._cluster.name_of(peer)
        log.error("%s %s; nothing of %s is fetched from it", name, why, self._label.name)
        self._aside[peer] = why
        self._sources.pop(peer, None)

    async def _fetch_from(self, peer: str, lane: int) -> None:
        """Fetch rows of chunks from a source, one after another. While the source or this node is
        busy, only one lane works, one chunk at a time."""
        failures = 0
        while peer not in self._aside:
            event = self._changed.event
            sparing = self._busy[peer] or self._cluster.works
            row = [] if sparing and lane else self._take(peer, 1 if sparing else MAX_WEIGHTS_BYTES)
            if not row:
                await event.wait()
                continue
            which = self._which(row[0].file)
            try:
                async with self._calls:
                    read = self._arrivals.read
                    data, self._busy[peer] = await read(peer, which, *self._span(row))
                    self._renew()
            except NetworkError as error:
                log.info("%s sent nothing: %s", self._cluster.name_of(peer), error)
                if isinstance(error, CallFailed) and error.code == DAMAGED:
                    self._put_aside(peer, f"has damaged bytes of {error}")
                self._put_back(row)
                await trio.sleep(RESTS_S[min(failures, len(RESTS_S) - 1)])
                failures += 1
            else:
                failures = 0
                self.came += len(data)
                await self._keep(peer, row, data)

    def _take(self, peer: str, limit: int) -> list[Chunk]:
        """Take waiting chunks in a row from a source: one, or more within `limit` bytes."""
        for place, chunk in enumerate(self._waiting):
            if self._has(peer, chunk):
                row = self._row(peer, self._waiting[place : place + MAX_IN_A_ROW])
                while len(row) > 1 and self._span(row)[1] > limit:
                    row.pop()
                del self._waiting[place : place + len(row)]
                return row
        return []

    def _span(self, row: Sequence[Chunk]) -> tuple[int, int]:
        """The offset and size of consecutive chunks."""
        return self._files[row[0].file].span(row[0].number, len(row))

    def _put_back(self, row: Sequence[Chunk]) -> None:
        self._waiting = sorted([*self._waiting, *row])
        # Give other sources time to take them.
        self._hope_until = max(self._hope_until, trio.current_time() + 1)
        self._changed.notify()

    async def _keep(self, peer: str, row: Sequence[Chunk], data: memoryview) -> None:
        try:
            spoiled = await trio.to_thread.run_sync(self._write, row, data)
        except OSError as error:
            self._failure = disk_error(self._label.name, error)
        else:
            if spoiled is None:
                self._left.difference_update(row)
                for chunk in row:
                    del self._digests[chunk]
                self._renew()
                names = ", ".join(sorted(map(self._cluster.name_of, self._sources)))
                self._progress(len(self._left), f"fetching from {names}")
            else:
                tensor = self._files[spoiled.file].tensor_of(spoiled.number)
                self._put_aside(peer, f"sent damaged bytes of {tensor}")
                self._put_back(row)
        self._changed.notify()

    def _write(self, row: Sequence[Chunk], data: memoryview) -> Chunk | None:
        """Write a row of chunks, or return its first damaged one. Runs in a thread."""
        file, place = self._files[row[0].file], 0
        for chunk in row:
            size = self._span([chunk])[1]
            if digest_of(data[place : place + size]) != self._digests[chunk]:
                return chunk
            place += size
        file.write(row[0].number, data, b"".join(self._digests[chunk] for chunk in row))
        return None


def most_say(answers: Sequence[bytes]) -> bytes:
    """Return the most frequent answer; in a tie, the one that came first."""
    return max(answers, key=answers.count)
