"""Reuses the KV of other requests for new ones that begin with the same tokens.

Each request's KV is in one piece: its own caches, or a row of a batch's. When the request ends, the
piece is kept while the head may still refer to any of its blocks. A new request gets copies.
"""

from collections.abc import Iterator, Mapping, Sequence

import mlx.core as mx
from mlx_lm.models.cache import KVCache

from pxd.engine.blocks import BLOCK_TOKENS, blocks_for
from pxd.executors.mlx.block_mirror import BlockMirror, MirrorError, Run
from pxd.executors.mlx.request_caches import Request, copy_of, own_caches, positions_of
from pxd.executors.mlx.stage import Caches
from pxd.executors.protocol import StepRejected
from pxd.wire import NewRequest, Step


def can_share_prefixes(caches: Caches) -> bool:
    """Whether single positions can be copied out of these caches of one request."""
    return all(type(cache) is KVCache for cache in caches)


class PrefixStore:
    """Keeps KV for later requests. `requests` is the engine's own table, which this only reads."""

    def __init__(self, requests: Mapping[int, Request]) -> None:
        self._requests = requests
        self._mirror = BlockMirror()
        self._kept: dict[int, Caches] = {}

    @property
    def blocks_kept(self) -> int:
        """The number of blocks kept from requests that have ended."""
        return sum(blocks_for(_length(caches)) for caches in self._kept.values())

    def check(self, step: Step) -> None:
        """Raises `StepRejected`, before any change, if reused blocks are missing."""
        if not any(new_request.hits for new_request in step.new_requests):
            return
        lengths = {piece: _length(caches) for piece, caches in self._kept.items()}
        for number, request in self._requests.items():
            lengths[self._mirror.piece_of(number)] = request.length
        try:
            self._mirror.check(step.new_requests, lengths)
        except MirrorError as error:
            new_requests = tuple(new_request.request for new_request in step.new_requests)
            raise StepRejected("bad-step", str(error), new_requests) from error

    def open(self, new_request: NewRequest, fresh: Caches) -> Caches:
        """Return a new request's caches: `fresh`, filled with the KV that can be reused."""
        by_piece = self._by_piece()
        parts: list[tuple[Run, Caches]] = []
        for run in self._mirror.open(new_request):
            held = self._kept.get(run.piece)
            parts.append((run, copy_of(by_piece[run.piece]) if held is None else held))
        for place, cache in enumerate(fresh if parts else ()):
            cache.state = _joined([(run, caches[place]) for run, caches in parts])
        if parts:
            # Otherwise the copied caches could not be freed.
            mx.eval([cache.state for cache in fresh])
        return fresh

    def blocks(self, blocks: Sequence[int]) -> list[list[mx.array]]:
        """Keys and values of each block's positions, in turn; empty for missing blocks."""
        found: list[list[mx.array]] = []
        for request, piece, place in self._places(blocks):
            begin, end = place * BLOCK_TOKENS, (place + 1) * BLOCK_TOKENS
            kept = self._kept.get(piece, [])
            length = _length(kept) if request is None else request.length
            if length < end or place < 0:
                found.append([])
            elif request is None or request.batch is None:
                caches = kept if request is None else own_caches(request)
                found.append(positions_of(caches, 0, begin, end))
            else:
                row = request.batch.members.index(request)
                found.append(positions_of(request.batch.caches, row, begin, end))
        return found

    def owners(self, blocks: Sequence[int]) -> list[tuple[Request | None, int]]:
        """The open request whose piece holds each block, and the block's index in it."""
        return [(request, place) for request, _, place in self._places(blocks)]

    def _places(self, blocks: Sequence[int]) -> Iterator[tuple[Request | None, int, int]]:
        by_piece = self._by_piece()
        for block in blocks:
            piece, place = self._mirror.place_of(block) or (-1, -1)
            yield by_piece.get(piece), piece, place

    def _by_piece(self) -> dict[int, Request]:
        return {self._mirror.piece_of(number): r for number, r in self._requests.items()}

    def allocation(self, step: Step) -> None:
        for piece in self._mirror.allocation(step.new_blocks):
            del self._kept[piece]
        if step.new_blocks:
            self._shrink()

    def release(self, request: Request) -> None:
        """Keep the KV of a request that ends. Call this before its caches are dropped."""
        piece = self._mirror.piece_of(request.number)
        if not self._mirror.release([request.number]):
            self._kept[piece] = own_caches(request)

    def lose(self, request: int) -> None:
        """Note that a request's caches are gone."""
        self._mirror.lose(request)

    def clear(self) -> None:
        """Forget all KV: a new head session knows nothing of it, and no request is open."""
        self._mirror = BlockMirror()
        self._kept.clear()

    def _shrink(self) -> None:
        """Free the storage after a piece's last needed block, once that is half of the piece."""
        for piece, caches in self._kept.items():
            wanted = self._mirror.blocks_kept(piece) * BLOCK_TOKENS
            # A request that ended before its first position has no arrays yet.
            if _length(caches) and wanted * 2 <= caches[0].keys.shape[2]:
                for cache in caches:
                    cache.state = (
                        mx.contiguous(cache.keys[..., :wanted, :]),
                        mx.contiguous(cache.values[..., :wanted, :]),
                        min(wanted, cache.offset),
                    )
                mx.eval([cache.state for cache in caches])


def _length(caches: Caches) -> int:
    return caches[0].offset if caches else 0


def _joined(parts: list[tuple[Run, KVCache]]) -> tuple[mx.array, mx.array, int]:
    keys, values = [], []
    for run, cache in parts:
        begin, end = run.first * BLOCK_TOKENS, (run.first + run.count) * BLOCK_TOKENS
        keys.append(cache.keys[..., begin:end, :])
        values.append(cache.values[..., begin:end, :])
    joined = mx.concatenate(keys, axis=2)
    return joined, mx.concatenate(values, axis=2), joined.shape[2]
