"""Prefix caching on MLX: a new request starts with a copy of other requests' KV.

Each request's KV is one contiguous *segment*: its own caches, or a row of a batch's. The scheduler
knows only block ids, and `BlockMirror` tracks where each block is. A *run* is consecutive blocks of
one segment, and a *hit* a run that a new request can reuse.

When a request ends, its segment is *kept* while the scheduler may still refer to any of its blocks.
Those blocks are *live*, and the rest of the segment is *garbage*. Freeing garbage (*trimming*)
means copying the live blocks into new *pieces*, so that is put off while there is room.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import mlx.core as mx

from pxd.executors.mlx.cache.block_mirror import BlockMirror, BlockRun, MirrorError
from pxd.executors.mlx.cache.request_caches import RequestCaches, slice_kv, unbatch
from pxd.executors.mlx.cache.state import kv_of
from pxd.executors.protocol import StepRejected
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.wire import Step


class _Piece(NamedTuple):
    """Positions [start, end) of a segment, stored contiguously.

    `arrays` are the keys and values of every layer in turn, each ``(1, kv_heads, positions,
    head_dim)``. The list is empty if the stage has no layer that stores KV.
    """

    start: int
    end: int
    arrays: list[mx.array]

    @property
    def size(self) -> int:
        """The positions that it takes memory for."""
        return self.arrays[0].shape[2] if self.arrays else self.end - self.start


class _Span(NamedTuple):
    """Positions [start, end) of a piece."""

    piece: _Piece
    start: int
    end: int

    def array(self, index: int) -> mx.array:
        """Return a view ``(1, kv_heads, end - start, head_dim)`` of one of the piece's arrays."""
        offset = self.piece.start
        return self.piece.arrays[index][..., self.start - offset : self.end - offset, :]


class PrefixCache:
    """Keeps KV for later requests. `requests` is `MlxKVCache`'s table, which this only reads.

    For each step, call `check`, `assign` and `fill`.
    """

    def __init__(self, requests: Mapping[int, RequestCaches]) -> None:
        self._requests = requests
        self.clear()

    def clear(self) -> None:
        """Forget all KV. No request may be open."""
        self._mirror = BlockMirror()
        self._kept: dict[int, list[_Piece]] = {}  # the KV of ended requests, by segment
        self.live_blocks = 0
        """The number of live blocks in the segments of ended requests."""
        # The positions of garbage, by segment.
        self._garbage: dict[int, int] = {}

    @property
    def blocks_kept(self) -> int:
        """The number of blocks kept from requests that have ended."""
        pieces = (piece for pieces in self._kept.values() for piece in pieces)
        return sum(blocks_for(piece.end - piece.start) for piece in pieces)

    def check(self, step: Step) -> None:
        """Raise `StepRejected`, before any change, if a prefix hit is missing."""
        if not any(new_request.hits for new_request in step.new_requests):
            return
        lengths = {segment: pieces[-1].end for segment, pieces in self._kept.items()}
        lengths |= {segment: entry.seq_len for segment, entry in self._by_segment().items()}
        try:
            self._mirror.check(step.new_requests, lengths)
        except MirrorError as error:
            new = tuple(new_request.request for new_request in step.new_requests)
            raise StepRejected("bad-step", str(error), new) from error

    def assign(self, step: Step) -> dict[int, list[BlockRun]]:
        """Give blocks to their new owners. Returns the prefix hits of the new requests."""
        hits = {new.request: self._mirror.open(new) for new in step.new_requests}
        self._mirror.unassign((*step.evicted, *step.state_blocks))
        self._mirror.assign(step.new_blocks)
        if step.new_blocks or step.evicted or step.state_blocks:
            self._recount()
        return {request: runs for request, runs in hits.items() if runs}

    def move(self, moves: Mapping[int, int]) -> None:
        self._mirror.move(moves)
        self._recount()

    def forget_from(self, first: int) -> None:
        """Give up the blocks from `first` on."""
        self._mirror.unassign_from(first)
        self._recount()

    def _recount(self) -> None:
        """Recompute `live_blocks` and `_garbage`."""
        self.live_blocks = 0
        self._garbage = {}
        for segment in self._kept:
            self._add_to_count(segment)

    def _add_to_count(self, segment: int) -> None:
        live = self._mirror.num_live(segment)
        self.live_blocks += live
        garbage = self._size(segment) - live * BLOCK_TOKENS
        if garbage > 0:
            self._garbage[segment] = garbage

    def _size(self, segment: int) -> int:
        """Return the positions that a kept segment takes memory for."""
        return sum(piece.size for piece in self._kept[segment])

    def fill(self, hits: Mapping[int, Sequence[BlockRun]], max_garbage: float) -> None:
        """Copy prefix `hits` to their new requests, and free garbage beyond `max_garbage` tokens.

        The next turn of a conversation takes over nearly all blocks of the last one. So copying
        and freeing alternate, array by array, or the conversation would be in memory twice.
        """
        trimmed = self._segments_to_trim(max_garbage)
        if not (hits or trimmed):
            return
        by_segment = self._by_segment()
        prefixes = [[self._span_of(run, by_segment) for run in runs] for runs in hits.values()]
        live_spans = self._live_spans(trimmed)
        # If copying fails, these segments are lost, and `check` refuses their blocks.
        old_pieces = [piece for segment in trimmed for piece in self._kept.pop(segment)]
        try:
            # One copy for each new request's prefix, followed by one for each live span.
            copies = _copy_spans([*prefixes, *([span] for _, span in live_spans)], old_pieces)
            for (segment, span), arrays in zip(live_spans, copies[len(hits) :], strict=True):
                self._kept.setdefault(segment, []).append(_Piece(span.start, span.end, arrays))
        finally:
            self._recount()
        for request, arrays in zip(hits, copies, strict=False):
            caches = kv_of(unbatch(self._requests[request]))
            for cache, keys, values in zip(caches, arrays[::2], arrays[1::2], strict=True):
                cache.state = keys, values, keys.shape[2]  # with the number of positions

    def _live_spans(self, segments: Sequence[int]) -> list[tuple[int, _Span]]:
        """Return the spans of kept segments that hold live blocks, each with its segment."""
        spans = []
        for segment in segments:
            for run in self._mirror.live_runs(segment):
                span = self._kept_span(run)
                if span is not None:
                    spans.append((segment, span))
        return spans

    def _segments_to_trim(self, max_garbage: float) -> list[int]:
        """Return the segments that are at least half garbage, and more to meet `max_garbage`."""
        chosen = []
        remaining_garbage = 0
        # Least garbage first, so that as many segments as possible are spared the copying.
        for segment, garbage in sorted(self._garbage.items(), key=lambda item: item[1]):
            if 2 * garbage >= self._size(segment) or remaining_garbage + garbage > max_garbage:
                chosen.append(segment)
            else:
                remaining_garbage += garbage
        return chosen

    def _span_of(self, run: BlockRun, by_segment: Mapping[int, RequestCaches]) -> _Span:
        """Locate the KV of a run, in a running request or a kept piece. All of it must exist."""
        if (entry := by_segment.get(run.segment)) is not None:
            piece = _Piece(run.start, run.end, slice_kv(entry, run.start, run.end))
            return _Span(piece, run.start, run.end)
        span = self._kept_span(run)
        assert span is not None, "`check` has found it"
        return span

    def _kept_span(self, run: BlockRun) -> _Span | None:
        """Return the computed part of a run of live blocks; None unless its request has ended."""
        for piece in self._kept.get(run.segment, ()):
            if piece.start <= run.start < piece.end:
                return _Span(piece, run.start, min(run.end, piece.end))
        return None

    def arrays_of(self, blocks: Sequence[int]) -> list[list[mx.array] | None]:
        """Return for each block the keys and values of every layer in turn; None if it is gone.

        Each array is ``(1, kv_heads, BLOCK_TOKENS, head_dim)`` in the cache's dtype.
        """
        block_arrays: list[list[mx.array] | None] = []
        for entry, segment, index in self._locate(blocks):
            run = BlockRun(segment, index, 1)
            if entry is not None and entry.seq_len >= run.end:
                block_arrays.append(slice_kv(entry, run.start, run.end))
            elif (span := self._kept_span(run)) is not None and span.end == run.end:
                block_arrays.append([*map(span.array, range(len(span.piece.arrays)))])
            else:
                block_arrays.append(None)
        return block_arrays

    def owners(self, blocks: Sequence[int]) -> list[tuple[int | None, int]]:
        """Return the open request whose segment holds each block, and the block's index in it."""
        located = self._locate(blocks)
        return [(None if entry is None else entry.request, index) for entry, _, index in located]

    def _locate(self, blocks: Sequence[int]) -> Iterator[tuple[RequestCaches | None, int, int]]:
        """Yield for each block (its running request or None, its segment, its index in that).

        Segment and index are -1 for an unknown block.
        """
        by_segment = self._by_segment()
        for block in blocks:
            segment, index = self._mirror.locate(block) or (-1, -1)
            yield by_segment.get(segment), segment, index

    def _by_segment(self) -> dict[int, RequestCaches]:
        """Return the running requests by their segment ids."""
        return {self._mirror.segment_of(entry.request): entry for entry in self._requests.values()}

    def release(self, entry: RequestCaches) -> None:
        """Keep the KV of a request that ends. Call this before its caches are dropped."""
        segment = self._mirror.segment_of(entry.request)
        emptied = self._mirror.release([entry.request])
        if not emptied and entry.seq_len:
            caches = kv_of(unbatch(entry))
            arrays = [array for cache in caches for array in (cache.keys, cache.values)]
            self._kept[segment] = [_Piece(0, entry.seq_len, arrays)]
            self._add_to_count(segment)

    def discard(self, request: int) -> None:
        """Record that a request's caches are lost."""
        self._mirror.discard(request)


def _copy_spans(targets: Sequence[Sequence[_Span]], old: Sequence[_Piece]) -> list[list[mx.array]]:
    """Join the spans of each target into new arrays ``(1, kv_heads, positions, head_dim)``.

    Each array of the `old` pieces is freed as soon as it has been read.
    """
    copies: list[list[mx.array]] = [[] for _ in targets]
    num_arrays = len(targets[0][0].piece.arrays) if targets else 0
    for index in range(num_arrays):
        for spans, arrays in zip(targets, copies, strict=True):
            joined = mx.concatenate([span.array(index) for span in spans], axis=2)
            arrays.append(mx.contiguous(joined))
        for piece in old:
            piece.arrays[index] = mx.array([])
        mx.eval([arrays[-1] for arrays in copies])
        mx.clear_cache()
    return copies
