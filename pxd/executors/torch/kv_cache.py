"""The KV cache on PyTorch: one pool of blocks for each layer."""

from collections.abc import Mapping, Sequence
from functools import cached_property

import numpy as np
import torch

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.paged_kv_cache import PagedKVCache
from pxd.executors.runner import BlockFormat
from pxd.executors.torch.device import wait_for
from pxd.wire import Buffer

KVShapes = Mapping[int, tuple[int, int, int]]
"""By layer, the shape of one token's KV: (kv_heads, key head_dim, value head_dim)."""


def elements_per_token(shapes: KVShapes) -> int:
    """How many elements the KV of one token has in all layers."""
    return sum(heads * (key_dim + value_dim) for heads, key_dim, value_dim in shapes.values())


class TorchKVCache(PagedKVCache):
    """`keys` and `values` have a tensor ``(slots, kv_heads, head_dim)`` of `dtype` for each layer.
    A token has the same slot in all of them."""

    def __init__(
        self, shapes: KVShapes, num_blocks: int, dtype: torch.dtype, device: torch.device
    ) -> None:
        """On a CPU, slots take memory only when they are written."""
        super().__init__(num_blocks)
        slots = (num_blocks + 1) * BLOCK_TOKENS
        self._shapes, self.dtype, self.device = dict(shapes), dtype, device
        self.keys = {
            layer: torch.empty(slots, heads, head_dim, dtype=dtype, device=device)
            for layer, (heads, head_dim, _) in shapes.items()
        }
        self.values = {
            layer: torch.empty(slots, heads, head_dim, dtype=dtype, device=device)
            for layer, (heads, _, head_dim) in shapes.items()
        }

    @cached_property
    def as_int16(self) -> dict[int, tuple[np.ndarray, ...]]:
        """Each layer's keys and values as int16 ``(slots, kv_heads, head_dim)``, for CPU kernels.
        The memory is shared."""
        parts = self.keys, self.values
        return {
            layer: tuple(part[layer].view(torch.int16).numpy() for part in parts)
            for layer in self.keys
        }

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        sources, targets = torch.tensor(pairs, device=self.device).unbind(1)
        for tensor in (*self.keys.values(), *self.values.values()):
            blocks = tensor.view(-1, BLOCK_TOKENS, *tensor.shape[1:])
            blocks[targets] = blocks[sources]

    def block_format(self) -> BlockFormat:
        """A block holds the keys of all layers, then the values."""
        nbytes = elements_per_token(self._shapes) * self.dtype.itemsize * BLOCK_TOKENS
        return BlockFormat(nbytes, f"torch {self.dtype} {self._shapes}", self.device.type == "cuda")

    def read_blocks(self, blocks: Sequence[int]) -> list[memoryview]:
        # Pinned memory is copied without an extra buffer in the driver.
        pinned, parts = self.device.type == "cuda", self._as_bytes()
        widths = [part.shape[1] for part in parts]
        found = [torch.empty(sum(widths), dtype=torch.uint8, pin_memory=pinned) for _ in blocks]
        for block, data in zip(blocks, found, strict=True):
            for part, target in zip(parts, data.split(widths), strict=True):
                target.copy_(part[block], non_blocking=True)
        wait_for(self.device)
        return [data.numpy().data for data in found]

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        parts = self._as_bytes()
        widths = [part.shape[1] for part in parts]
        for block, body in zip(blocks, data, strict=True):
            sources = torch.frombuffer(body, dtype=torch.uint8).split(widths)
            for part, source in zip(parts, sources, strict=True):
                part[block].copy_(source)

    def _as_bytes(self) -> list[torch.Tensor]:
        """Views of uint8 ``(blocks, bytes)``: the keys and then the values of every layer."""
        return [
            tensor.view(torch.uint8).view(len(tensor) // BLOCK_TOKENS, -1)
            for tensor in (*self.keys.values(), *self.values.values())
        ]
