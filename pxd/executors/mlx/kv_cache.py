"""The KV cache on MLX: mlx-lm's own caches, contiguous for each request.

The head's blocks are only bookkeeping here. A prefix hit is a copy (`prefix_cache.py`), and
requests that decode together share mlx-lm's batch caches (`request_caches.py`).
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

import mlx.core as mx

from pxd.engine.blocks import BLOCK_TOKENS, blocks_for
from pxd.executors.mlx.batching_trial import dummy_inputs
from pxd.executors.mlx.measure import has_own_memory
from pxd.executors.mlx.prefix_cache import PrefixCache, can_share_prefixes
from pxd.executors.mlx.request_caches import RequestCaches, batch_of, drop, own_caches
from pxd.executors.mlx.stage import Caches, MlxStage
from pxd.executors.mlx.tensors import dtype_of, from_wire, to_wire
from pxd.executors.protocol import StepRejected
from pxd.executors.runner import BlockFormat, CacheSpec, CannotOffload
from pxd.executors.step_checks import check_capacity
from pxd.wire import Buffer, Step, Tensor


class MlxKVCache:
    """Implements `pxd.executors.runner.KVCache`."""

    def __init__(
        self, stage: MlxStage, dtype: mx.Dtype, kv_tokens: int, *, limited: bool, can_rollback: bool
    ) -> None:
        """Steps beyond `kv_tokens` are rejected only if the cache is `limited`."""
        self._stage, self._dtype, self._limited = stage, dtype, limited
        self._requests: dict[int, RequestCaches] = {}
        shareable = can_share_prefixes(stage.make_caches())
        self._prefixes = PrefixCache(self._requests) if shareable else None
        self.spec = CacheSpec(
            kv_tokens, prefix_cache=shareable, can_rollback=can_rollback, shares_blocks=False
        )

    def caches_of(self, request: int) -> Caches:
        """A request's own caches, one for each layer, with a batch size of 1."""
        return own_caches(self._requests[request])

    def batch_of(self, requests: Sequence[int]) -> tuple[list[int], Caches]:
        """Merge the caches of requests. Returns the request in each row, and the batch caches."""
        batch = batch_of([self._requests[request] for request in requests])
        return [member.request for member in batch.members], batch.caches

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        if self._prefixes is not None:
            self._prefixes.check(step)
        elif any(new_request.cached for new_request in step.new_requests):
            raise StepRejected("bad-step", "this model's caches cannot be shared")
        if step.rows and self._limited:
            check_capacity(step, seq_lens, self.spec.kv_tokens)

    def open(self, step: Step) -> None:
        for new in step.new_requests:
            caches = self._stage.make_caches()
            if self._prefixes is not None:
                self._prefixes.open(new, caches)
            self._requests[new.request] = RequestCaches(new.request, new.cached, caches)
        if self._prefixes is not None:
            self._prefixes.assign(step.new_blocks)

    def block_table(self, _request: int) -> Sequence[int]:
        return ()

    def truncate(self, request: int, length: int) -> None:
        entry = self._requests[request]
        if length < entry.seq_len:
            for cache in own_caches(entry):
                cache.trim(entry.seq_len - length)
            entry.seq_len = length

    def commit(self, request: int, _start: int, end: int) -> None:
        self._requests[request].seq_len = end

    def free(self, requests: Collection[int]) -> None:
        ended = [self._requests.pop(request) for request in requests if request in self._requests]
        if self._prefixes is not None:
            for entry in ended:
                self._prefixes.release(entry)
        drop(ended)

    def discard(self, requests: Collection[int]) -> Collection[int]:
        """Also drops all requests that share batch caches with these."""
        entries = [self._requests[request] for request in requests if request in self._requests]
        members = (member for entry in entries if entry.batch for member in entry.batch.members)
        others = dict.fromkeys(one.request for one in members if one.request not in requests)
        for request in (*requests, *others):
            if (entry := self._requests.pop(request, None)) is not None:
                entry.batch = entry.caches = None
            if self._prefixes is not None:
                self._prefixes.discard(request)
        mx.clear_cache()
        return others.keys()

    def clear(self) -> None:
        drop(self._requests.values())
        self._requests.clear()
        if self._prefixes is not None:
            self._prefixes.clear()

    def usage(self) -> tuple[int, int]:
        held = sum(blocks_for(entry.seq_len) for entry in self._requests.values())
        return held, self._prefixes.blocks_kept if self._prefixes is not None else 0

    @contextmanager
    def scratch(self) -> Iterator[int]:
        saved = self._requests, self._prefixes, self._limited
        self._requests, self._prefixes, self._limited = {}, None, False
        try:
            yield 0
        finally:
            self._requests, self._prefixes, self._limited = saved

    def block_format(self) -> BlockFormat:
        """A block holds the keys and values of one cache after the other. It is padded while the
        stage skips layers."""
        self._blocks()
        try:
            parts = self._block_parts()
        except TypeError as error:
            raise CannotOffload(str(error)) from error
        self._block_bytes = sum(part.nbytes for part in parts)
        return BlockFormat(self._block_bytes, f"mlx {parts}", has_own_memory())

    def owners(self, blocks: Sequence[int]) -> list[tuple[int | None, int]]:
        return self._blocks().owners(blocks)

    def read(self, blocks: Sequence[int]) -> list[Buffer | None]:
        found = self._blocks().arrays_of(blocks)
        mx.eval(found)
        blobs = (b"".join(to_wire(array)[1] for array in arrays) for arrays in found)
        return [blob.ljust(self._block_bytes, b"\0") if blob else None for blob in blobs]

    def write(self, request: int, index: int, data: Sequence[Buffer]) -> None:
        arrays, start = [], 0
        for part in self._block_parts():
            end = start + part.nbytes
            blocks = [from_wire(part, memoryview(block)[start:end]) for block in data]
            arrays.append(mx.concatenate(blocks, axis=2))
            start = end
        caches = self.caches_of(request)
        for cache, keys, values in zip(caches, arrays[::2], arrays[1::2], strict=True):
            cache.update_and_fetch(keys, values)
        mx.eval([cache.state for cache in caches])
        self.commit(request, index * BLOCK_TOKENS, (index + len(data)) * BLOCK_TOKENS)

    def _blocks(self) -> PrefixCache:
        if self._prefixes is None:
            raise CannotOffload("mixed or stateful caches cannot be divided into blocks")
        return self._prefixes

    def _block_parts(self) -> list[Tensor]:
        """One block's keys and values, in turn, for the layers that run now."""
        return [
            Tensor(dtype_of(array), (1, array.shape[1], BLOCK_TOKENS, array.shape[3]))
            for cache in example_caches(self._stage, self._dtype)
            for array in (cache.keys, cache.values)
        ]


def example_caches(stage: MlxStage, dtype: mx.Dtype) -> Caches:
    """Caches of two tokens, to read shapes and dtypes from; nothing is evaluated."""
    caches = stage.make_caches()
    stage.forward(dummy_inputs(stage, 1, 2, dtype), caches)
    return caches
