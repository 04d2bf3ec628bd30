"""Converts KV blocks in MLX's caches to bytes and back, for the second KV tier."""

import logging
from collections.abc import Callable, Mapping, Sequence

import mlx.core as mx

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors import kv_offload as kv_offload
from pxd.executors.kv_offload_storage import Report
from pxd.executors.mlx.measure import has_own_memory
from pxd.executors.mlx.prefix_cache import PrefixStore
from pxd.executors.mlx.request_caches import Request, own_caches
from pxd.executors.mlx.stage import Caches
from pxd.executors.mlx.tensors import dtype_of, from_wire, to_wire
from pxd.executors.protocol import LoadSpec
from pxd.wire import Buffer, Tensor

log = logging.getLogger("pxd.executors.mlx")


class CacheBlocks:
    """Implements `pxd.executors.kv_offload.KvBlocks`. A block holds each cache's keys and values,
    one cache after the other, and is padded while the stage skips layers."""

    def __init__(self, used_caches: Callable[[], Caches], prefixes: PrefixStore) -> None:
        """`used_caches` makes caches of the layers that run now. Raises `TypeError` for types that
        cannot be sent."""
        self._used_caches, self._prefixes = used_caches, prefixes
        parts = self._parts()
        self.block_bytes = sum(part.nbytes for part in parts)
        self.layout = f"mlx {parts}"

    def _parts(self) -> list[Tensor]:
        return [
            Tensor(dtype_of(array), (1, array.shape[1], BLOCK_TOKENS, array.shape[3]))
            for cache in self._used_caches()
            for array in (cache.keys, cache.values)
        ]

    def owners(self, blocks: Sequence[int]) -> list[tuple[Request | None, int]]:
        return self._prefixes.owners(blocks)

    def read(self, blocks: Sequence[int]) -> list[Buffer | None]:
        found = self._prefixes.blocks(blocks)
        mx.eval(found)
        blobs = (b"".join(to_wire(array)[1] for array in arrays or ()) for arrays in found)
        return [blob.ljust(self.block_bytes, b"\0") if blob else None for blob in blobs]

    def write(self, request: Request, _place: int, data: Sequence[Buffer]) -> None:
        arrays = self._arrays(data)
        caches = own_caches(request)
        for cache, keys, values in zip(caches, arrays[::2], arrays[1::2], strict=True):
            cache.update_and_fetch(keys, values)
        mx.eval([cache.state for cache in caches])

    def _arrays(self, blocks: Sequence[Buffer]) -> list[mx.array]:
        """Join consecutive blocks; returns keys and values in turn."""
        arrays, begin = [], 0
        for part in self._parts():
            end = begin + part.nbytes
            pieces = [from_wire(part, memoryview(block)[begin:end]) for block in blocks]
            arrays.append(mx.concatenate(pieces, axis=2))
            begin = end
        return arrays


def open_offload(
    spec: LoadSpec,
    used_caches: Callable[[], Caches],
    prefixes: PrefixStore,
    requests: Mapping[int, Request],
    report: Report,
) -> kv_offload.KVOffloader[Request] | None:
    """See `pxd.executors.kv_offload.open_offload`."""
    try:
        blocks = CacheBlocks(used_caches, prefixes)
    except TypeError as error:
        log.warning("no KV tier: %s", error)
        return None
    return kv_offload.open_offload(spec, blocks, requests, report, own_memory=has_own_memory())
