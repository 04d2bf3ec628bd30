"""Downloads a file over several connections, as the hub's CDN limits the speed of each.

Each connection reads one *piece* at a time, and pieces are passed on in order, so that the file's
SHA-256 can be computed on the way. A piece takes a few seconds, whatever the line's speed. That
bounds what a failure or a cancellation loses, and how many requests the server gets.
"""

import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from pxd.models.errors import HubUnavailable, ModelError, RateLimited
from pxd.store.core.chunks import split_run
from pxd.store.core.manifest import File
from pxd.store.threads import in_thread
from pxd.store.transfer.hub_link import SharedLink
from pxd.store.transfer.hub_reader import HubReader

MAX_CONNECTIONS = 8
GROW_AFTER_FAILURE_S = 300.0
PIECE_S = 3.0
MAX_PIECE_CHUNKS = 64


@dataclass
class Pace:
    """What a node's downloads have learned about the line and the server."""

    num_connections: int = MAX_CONNECTIONS
    piece_chunks: int = 1
    grow_at: float = 0.0
    """The `time.monotonic()` from which connections may be added again."""
    resume_at: float = -math.inf
    """The time on trio's clock until which the server wants no request."""

    def record_piece(self, num_chunks: int, seconds: float) -> None:
        in_time = int(num_chunks * PIECE_S / max(seconds, 1e-3))
        grown = max(self.piece_chunks, 2 * num_chunks)
        self.piece_chunks = max(1, min(in_time, grown, MAX_PIECE_CHUNKS))


@dataclass
class _Piece:
    run: range
    reader: HubReader
    data: bytearray = field(default_factory=bytearray)
    num_chunks: int = 0
    """How many have arrived. If that is not all, there is an `error`."""
    error: ModelError | None = None
    done: trio.Event = field(default_factory=trio.Event)


class HubStream:
    """Reads runs of one file's chunks, in ascending order. The caller closes it."""

    def __init__(self, file: File, pace: Pace) -> None:
        self._file = file
        self._pace = pace
        self._link = SharedLink()
        self._idle_readers: list[HubReader] = []
        self._is_closed = False
        self.supports_ranges: bool | None = None
        """None before the first response. Without ranges, one connection reads the whole file."""

    async def read(
        self, run: range, send: Callable[[range, bytes], Awaitable[None]], deadline: float
    ) -> bool:
        """Pass chunks to `send`, and return whether that was all of `run`. Raises `ModelError`.

        After `deadline`, no further piece is begun, unless a later call could not resume.
        """
        file = self._file
        if file.hub is None:
            raise ModelError(f"no online machine has all of {file.name}")
        pace = self._pace
        pieces: deque[_Piece] = deque()
        error = None
        is_late = False
        now = trio.current_time()
        if pace.resume_at > max(now, deadline):  # Peers may get the chunks meanwhile.
            raise RateLimited(pace.resume_at - now)
        await trio.sleep_until(pace.resume_at)
        async with trio.open_nursery() as nursery:
            while error is None:
                max_pieces = pace.num_connections if self.supports_ranges else 1
                may_begin = not is_late and not any(piece.error for piece in pieces)
                while run and may_begin and len(pieces) < max_pieces:
                    if self._idle_readers:
                        reader = self._idle_readers.pop()
                    else:
                        reader = HubReader(file.hub, file.size, file.sha256, self._link)
                    # The others wait for the first response, so that one is short.
                    size = 1 if self.supports_ranges is None else pace.piece_chunks
                    pieces.append(_Piece(run[:size], reader))
                    nursery.start_soon(self._fetch, pieces[-1])
                    run = run[size:]
                if not pieces:
                    break
                piece = pieces.popleft()
                await piece.done.wait()
                if piece.num_chunks:
                    await send(piece.run[: piece.num_chunks], bytes(piece.data))
                error = piece.error
                is_late = bool(self.supports_ranges) and trio.current_time() > deadline
            nursery.cancel_scope.cancel()
        if error:
            # The server may limit a client's connections, unless it fails the first one, too.
            if self.supports_ranges:
                pace.num_connections = max(1, pace.num_connections // 2)
                pace.grow_at = time.monotonic() + GROW_AFTER_FAILURE_S
            raise error
        if time.monotonic() >= pace.grow_at:
            pace.num_connections = min(MAX_CONNECTIONS, 2 * pace.num_connections)
        return not run

    async def _fetch(self, piece: _Piece) -> None:
        started_at = time.monotonic()
        try:
            await in_thread(self._read_piece, piece)
        except ModelError as error:
            piece.error = error
            if isinstance(error, RateLimited):
                self._pace.resume_at = max(self._pace.resume_at, trio.current_time() + error.wait_s)
        else:
            if self.supports_ranges is not None:
                self._pace.record_piece(piece.num_chunks, time.monotonic() - started_at)
            self.supports_ranges = piece.reader.supports_ranges
            self._idle_readers.append(piece.reader)
        piece.done.set()

    def _read_piece(self, piece: _Piece) -> None:
        """Fill a piece. Blocks, and ends at the next chunk once the stream is closed."""
        reader = piece.reader
        end = sum(self._file.span(piece.run))
        try:
            for chunk in split_run(piece.run, 1):
                if self._is_closed:
                    return
                span = self._file.span(chunk)
                try:
                    piece.data += reader.read(*span, read_ahead_to=end)
                except HubUnavailable as error:
                    is_first = self.supports_ranges is None
                    if is_first or self._is_closed or isinstance(error, RateLimited):
                        raise
                    # One broken connection should not cost what the others have read ahead.
                    reader.close()
                    piece.data += reader.read(*span, read_ahead_to=end)
                piece.num_chunks += 1
        finally:
            if piece.num_chunks < len(piece.run) or self._is_closed:
                reader.close()

    def close(self) -> None:
        self._is_closed = True
        for reader in self._idle_readers:
            reader.close()
