"""Prefix caching on MLX: a new request starts with a copy of other requests' KV.

Each request's KV is one contiguous segment. The scheduler knows only block ids, so `BlockMirror`
tracks in which segment each block is.

When a request finishes, its segment is retained for later prefix hits. The scheduler then evicts
its blocks one by one, but a part of an array cannot be freed, so they remain as garbage:

    retained segment   [live][live][garbage][garbage][live]
    after compaction   [live][live]                  [live]    (two new `_KVChunk`s)

Compaction copies the live blocks, so it is put off while there is memory to spare.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import mlx.core as mx

from pxd.backends.mlx.cache.block_mirror import BlockMirror, BlockRun, MirrorError
from pxd.backends.mlx.cache.request_caches import RequestCaches, slice_kv, unbatch
from pxd.backends.mlx.cache.state import get_kv_caches
from pxd.executors.protocol import StepRejected
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.wire import Step


class _KVChunk(NamedTuple):
    """Positions [start, end) of a segment, stored contiguously.

    `arrays` are the keys and values of every layer in turn, each ``(1, kv_heads, positions,
    head_dim)``. The list is empty if the stage has no layer that stores KV.
    """

    start: int
    end: int
    arrays: list[mx.array]

    @property
    def num_allocated_tokens(self) -> int:
        """The positions that it takes memory for."""
        return self.arrays[0].shape[2] if self.arrays else self.end - self.start


class _Span(NamedTuple):
    """Positions [start, end) of a chunk."""

    chunk: _KVChunk
    start: int
    end: int

    def array(self, index: int) -> mx.array:
        """Return a view ``(1, kv_heads, end - start, head_dim)`` of one of the chunk's arrays."""
        offset = self.chunk.start
        return self.chunk.arrays[index][..., self.start - offset : self.end - offset, :]


class PrefixCache:
    """Keeps KV for later requests.

    `requests` is `MlxKVCache`'s table. This class adds and removes no entry, but it fills the
    caches of new requests, and takes those that end out of their batches.

    For each step, call `check`, `assign` and `copy_hits_and_compact`.
    """

    def __init__(self, requests: Mapping[int, RequestCaches]) -> None:
        self._requests = requests
        self.clear()

    def clear(self) -> None:
        """Forget all KV. No request may be open."""
        self._mirror = BlockMirror()
        self._retained: dict[int, list[_KVChunk]] = {}  # the KV of ended requests, by segment
        self.num_live_blocks = 0
        """The number of live blocks in the segments of ended requests."""
        # The positions of garbage, by segment.
        self._garbage_tokens: dict[int, int] = {}

    @property
    def num_retained_blocks(self) -> int:
        """The number of blocks retained from requests that have ended, live or garbage."""
        chunks = (chunk for chunks in self._retained.values() for chunk in chunks)
        return sum(blocks_for(chunk.end - chunk.start) for chunk in chunks)

    def check(self, step: Step) -> None:
        """Raise `StepRejected`, before any change, if a prefix hit is missing."""
        if not any(new_request.hits for new_request in step.new_requests):
            return
        # A segment's chunks are in the order of their positions.
        lengths = {segment: chunks[-1].end for segment, chunks in self._retained.items()}
        lengths |= {
            segment: entry.seq_len for segment, entry in self._get_running_by_segment().items()
        }
        try:
            self._mirror.check(step.new_requests, lengths)
        except MirrorError as error:
            new = tuple(new_request.request_id for new_request in step.new_requests)
            raise StepRejected("bad-step", str(error), new) from error

    def assign(self, step: Step) -> dict[int, list[BlockRun]]:
        """Give blocks to their new owners. Returns the prefix hits of the new requests."""
        # Locate the hits first: this step may evict or reassign their blocks. Their KV stays in
        # place until `copy_hits_and_compact`.
        hits = {new.request_id: self._mirror.open(new) for new in step.new_requests}
        self._mirror.unassign(step.evicted)
        self._mirror.assign(step.new_blocks)
        if step.new_blocks or step.evicted:
            self._recount()
        return {request_id: runs for request_id, runs in hits.items() if runs}

    def move(self, moves: Mapping[int, int]) -> None:
        self._mirror.move(moves)
        self._recount()

    def evict_blocks_from(self, first: int) -> None:
        """Give up the blocks from `first` on."""
        self._mirror.unassign_from(first)
        self._recount()

    def _recount(self) -> None:
        """Recompute `num_live_blocks` and `_garbage_tokens`."""
        self.num_live_blocks = 0
        self._garbage_tokens = {}
        for segment in self._retained:
            self._add_to_count(segment)

    def _add_to_count(self, segment: int) -> None:
        live = self._mirror.num_live_blocks(segment)
        self.num_live_blocks += live
        garbage = self._count_allocated_tokens(segment) - live * BLOCK_TOKENS
        if garbage > 0:
            self._garbage_tokens[segment] = garbage

    def _count_allocated_tokens(self, segment: int) -> int:
        """Return the positions that a retained segment takes memory for."""
        return sum(chunk.num_allocated_tokens for chunk in self._retained[segment])

    def copy_hits_and_compact(
        self, hits: Mapping[int, Sequence[BlockRun]], max_garbage: float
    ) -> None:
        """Copy prefix `hits` to their new requests, and free garbage beyond `max_garbage` tokens.

        The next turn of a conversation takes over nearly all blocks of the last one. So copying
        and freeing alternate, array by array, or the conversation would be in memory twice.
        """
        to_compact = self._choose_segments_to_compact(max_garbage)
        if not (hits or to_compact):
            return
        running = self._get_running_by_segment()
        prefixes = [[self._find_span(run, running) for run in runs] for runs in hits.values()]
        live_spans = self._find_live_spans(to_compact)
        # If copying fails, these segments are lost, and `check` refuses their blocks.
        old_chunks = [chunk for segment in to_compact for chunk in self._retained.pop(segment)]
        try:
            copies = _copy_spans(prefixes + [[span] for _, span in live_spans], old_chunks)
            prefix_copies = copies[: len(prefixes)]
            live_copies = copies[len(prefixes) :]
            for (segment, span), arrays in zip(live_spans, live_copies, strict=True):
                self._retained.setdefault(segment, []).append(
                    _KVChunk(span.start, span.end, arrays)
                )
        finally:
            self._recount()
        for request_id, arrays in zip(hits, prefix_copies, strict=True):
            _set_kv(self._requests[request_id], arrays)

    def _find_live_spans(self, segments: Sequence[int]) -> list[tuple[int, _Span]]:
        """Return the spans of retained segments that hold live blocks, each with its segment."""
        spans = []
        for segment in segments:
            for run in self._mirror.live_runs(segment):
                span = self._find_retained_span(run)
                if span is not None:
                    spans.append((segment, span))
        return spans

    def _choose_segments_to_compact(self, max_garbage: float) -> list[int]:
        """Return the segments that are at least half garbage, and more to meet `max_garbage`."""
        chosen = []
        remaining_garbage = 0
        # Least garbage first, so that as many segments as possible are spared the copying.
        for segment, garbage in sorted(self._garbage_tokens.items(), key=lambda item: item[1]):
            if (
                2 * garbage >= self._count_allocated_tokens(segment)
                or remaining_garbage + garbage > max_garbage
            ):
                chosen.append(segment)
            else:
                remaining_garbage += garbage
        return chosen

    def _find_span(self, run: BlockRun, running: Mapping[int, RequestCaches]) -> _Span:
        """Locate the KV of a run, in a running request or a retained chunk. It must exist."""
        if (entry := running.get(run.segment)) is not None:
            chunk = _KVChunk(run.start, run.end, slice_kv(entry, run.start, run.end))
            return _Span(chunk, run.start, run.end)
        span = self._find_retained_span(run)
        assert span is not None, "`check` has found it"
        return span

    def _find_retained_span(self, run: BlockRun) -> _Span | None:
        """Return the computed part of a run of live blocks; None unless its request has ended."""
        for chunk in self._retained.get(run.segment, ()):
            if chunk.start <= run.start < chunk.end:
                return _Span(chunk, run.start, min(run.end, chunk.end))
        return None

    def get_block_arrays(self, blocks: Sequence[int]) -> list[list[mx.array] | None]:
        """Return for each block the keys and values of every layer in turn; None if it is gone.

        Each array is ``(1, kv_heads, BLOCK_TOKENS, head_dim)`` in the cache's dtype.
        """
        running = self._get_running_by_segment()
        return [self._slice_block(block, running) for block in blocks]

    def _slice_block(
        self, block: int, running: Mapping[int, RequestCaches]
    ) -> list[mx.array] | None:
        location = self._mirror.locate(block)
        if location is None:
            return None
        run = BlockRun(location.segment, first=location.block_index, count=1)
        entry = running.get(location.segment)
        if entry is not None and entry.seq_len >= run.end:
            return slice_kv(entry, run.start, run.end)
        span = self._find_retained_span(run)
        if span is None or span.end != run.end:
            return None
        return [span.array(index) for index in range(len(span.chunk.arrays))]

    def owners(self, blocks: Sequence[int]) -> list[tuple[int | None, int]]:
        """Return the open request whose segment holds each block, and the block's index in it."""
        running = self._get_running_by_segment()
        result: list[tuple[int | None, int]] = []
        for block in blocks:
            location = self._mirror.locate(block)
            if location is None:
                result.append((None, -1))
            elif location.segment in running:
                result.append((running[location.segment].request_id, location.block_index))
            else:
                result.append((None, location.block_index))
        return result

    def _get_running_by_segment(self) -> dict[int, RequestCaches]:
        """Return the running requests by their segment ids."""
        return {
            self._mirror.segment_of(entry.request_id): entry for entry in self._requests.values()
        }

    def release(self, entry: RequestCaches) -> None:
        """Keep the KV of a request that ends. Call this before its caches are dropped."""
        segment = self._mirror.segment_of(entry.request_id)
        emptied = self._mirror.release([entry.request_id])
        if not emptied and entry.seq_len:
            caches = get_kv_caches(unbatch(entry))
            arrays = [array for cache in caches for array in (cache.keys, cache.values)]
            self._retained[segment] = [_KVChunk(0, entry.seq_len, arrays)]
            self._add_to_count(segment)

    def discard(self, request_id: int) -> None:
        """Record that a request's caches are lost."""
        self._mirror.discard(request_id)


def _set_kv(request: RequestCaches, arrays: Sequence[mx.array]) -> None:
    """Replace a request's KV with `arrays`: [keys of layer 0, values of layer 0, keys of 1, …]."""
    caches = get_kv_caches(unbatch(request))
    for cache, keys, values in zip(caches, arrays[::2], arrays[1::2], strict=True):
        cache.state = keys, values, request.seq_len  # The last hit may be partial.


def _copy_spans(
    targets: Sequence[Sequence[_Span]], to_free: Sequence[_KVChunk]
) -> list[list[mx.array]]:
    """Join the spans of each target into new arrays ``(1, kv_heads, positions, head_dim)``.

    Each array of the `to_free` chunks is freed as soon as it has been read.
    """
    copies: list[list[mx.array]] = [[] for _ in targets]
    # All chunks have the same number of arrays, so any of them tells it.
    num_arrays = len(targets[0][0].chunk.arrays) if targets else 0
    for index in range(num_arrays):
        for spans, arrays in zip(targets, copies, strict=True):
            joined = mx.concatenate([span.array(index) for span in spans], axis=2)
            arrays.append(mx.contiguous(joined))
        for chunk in to_free:
            chunk.arrays[index] = mx.array([])
        mx.eval([arrays[-1] for arrays in copies])
        mx.clear_cache()
    return copies
