"""The KV cache on PyTorch: one pool of blocks for each layer, and the state of each request.

A *block* has the KV of `BLOCK_TOKENS` tokens, and a *slot* that of one token. *State* is the
fixed-size data that recurrent layers and small sliding windows keep instead of KV.

The base class tracks which request has which blocks; this module owns the memory. It takes memory
only as blocks are used, so it counts them in three ways, each at most the one before:

    num_blocks            the capacity that the scheduler may use
    num_allocated         the size of the tensors. On a GPU, it doubles as needed. On a CPU, it
                          is the capacity, since pages take memory only once they are written.
    _num_touched_blocks   1 + the highest block id in use so far; only these may hold data

With a capacity of 100, using blocks 0 to 19 gives 100, 32, 20 on a GPU, and 100, 100, 20 on a CPU.
Each tensor ends with one more block for health checks, which none of these counts includes.
"""

import math
import mmap
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, cast

import torch

from pxd.backends.torch.device import free_memory, synchronize
from pxd.backends.torch.recurrent import State, state_bytes
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import Buffer, Step
from pxd.worker.kv_cache.paged import PagedKVCache
from pxd.worker.runner import BlockFormat


class KVShape(NamedTuple):
    """The shape of one token's KV in one layer."""

    num_heads: int
    key_dim: int
    value_dim: int


KVShapes = Mapping[int, KVShape]
"""By cache id, which is usually the layer's index; see `cache_ids.py`."""


MIN_GPU_BLOCKS = 16
"""The number of blocks with which a pool on a GPU starts."""


def count_kv_elements(shapes: KVShapes) -> int:
    """Return how many elements the KV of one token has in all layers."""
    return sum(heads * (key_dim + value_dim) for heads, key_dim, value_dim in shapes.values())


class TorchKVCache(PagedKVCache):
    """The paged KV of one stage.

    `keys` and `values` hold one tensor ``(slots, kv_heads, head_dim)`` per layer. A token has the
    same slot in all of them.
    """

    def __init__(
        self, shapes: KVShapes, num_blocks: int, dtype: torch.dtype, device: torch.device
    ) -> None:
        super().__init__(num_blocks)
        if device.type != "cpu":
            self.num_allocated = min(num_blocks, MIN_GPU_BLOCKS)
        self._num_touched_blocks = 0  # no block from here on was written
        self._shapes = dict(shapes)
        self.dtype = dtype
        self.device = device
        self.states: dict[int, State] = {}  # by request, if there are recurrent layers or windows
        self.is_quantized = False  # whether KV is stored in 8 bits; set by the loader
        self.state_layout: State = {}  # the shapes and dtypes of a state; empty without state
        self.keys = {
            layer: self._allocate(self.num_allocated, heads, head_dim)
            for layer, (heads, head_dim, _) in shapes.items()
        }
        self.values = {
            layer: self._allocate(self.num_allocated, heads, head_dim)
            for layer, (heads, _, head_dim) in shapes.items()
        }
        block_bytes = count_kv_elements(shapes) * dtype.itemsize * BLOCK_TOKENS
        self.spec = self.spec._replace(block_bytes=block_bytes)

    def _allocate(self, num_blocks: int, *token_shape: int) -> torch.Tensor:
        """Allocate ``(slots, *token_shape)``, with one extra block for health checks."""
        shape = (num_blocks + 1) * BLOCK_TOKENS, *token_shape
        if self.device.type != "cpu" or not math.prod(shape):
            return torch.empty(shape, dtype=self.dtype, device=self.device)
        # Anonymous pages return to the system with the tensor. An allocator might keep them.
        pages = mmap.mmap(-1, math.prod(shape) * self.dtype.itemsize, flags=mmap.MAP_PRIVATE)
        return torch.frombuffer(pages, dtype=self.dtype).view(shape)

    def reserve(self, num_blocks: int) -> None:
        """Make sure that the first `num_blocks` blocks can be written."""
        if num_blocks > self.num_allocated:
            self._reallocate(min(max(num_blocks, 2 * self.num_allocated), self.num_blocks))
        self._num_touched_blocks = max(self._num_touched_blocks, num_blocks)

    def resize(self, num_blocks: int, max_requests: int) -> None:
        super().resize(num_blocks, max_requests)
        self._num_touched_blocks = min(self._num_touched_blocks, num_blocks)
        self._reallocate(
            num_blocks if self.device.type == "cpu" else min(self.num_allocated, num_blocks)
        )

    def _reallocate(self, num_blocks: int) -> None:
        """Set `num_allocated`, and move the KV one tensor at a time, to limit peak memory."""
        used_slots = self._num_touched_blocks * BLOCK_TOKENS
        for tensors in (self.keys, self.values):
            for layer in tensors:
                if len(tensors[layer]) != (num_blocks + 1) * BLOCK_TOKENS:
                    moved = self._allocate(num_blocks, *tensors[layer].shape[1:])
                    moved[:used_slots] = tensors[layer][:used_slots]
                    tensors[layer] = moved
                    # PyTorch would keep the old one's memory, which fits nothing that comes next.
                    torch.cuda.empty_cache()
        self.num_allocated = num_blocks

    def free_memory(self) -> int:
        """Return the free bytes, including allocated blocks that no longer hold any KV."""
        resident_blocks = (
            self._num_touched_blocks if self.device.type == "cpu" else self.num_allocated
        )
        idle_blocks = max(0, resident_blocks - sum(self.usage()))
        return free_memory(self.device) + idle_blocks * self.block_format().nbytes

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        sources, targets = torch.tensor(pairs, device=self.device).unbind(1)
        for tensor in (*self.keys.values(), *self.values.values()):
            blocks = tensor.unflatten(0, (-1, BLOCK_TOKENS))
            blocks[targets] = blocks[sources]

    def block_format(self) -> BlockFormat:
        """Describe a serialized block: the keys of all layers, then the values."""
        shapes = {cache_id: tuple(shape) for cache_id, shape in self._shapes.items()}
        return BlockFormat(self.spec.block_bytes, f"torch {self.dtype} {shapes}")

    def read_blocks(self, blocks: Sequence[int]) -> list[memoryview]:
        # Pinned memory is copied without an extra buffer in the driver.
        pinned = self.device.type == "cuda"
        parts = self._view_as_bytes()
        widths = [part.shape[1] for part in parts]
        host_blocks = [
            torch.empty(sum(widths), dtype=torch.uint8, pin_memory=pinned) for _ in blocks
        ]
        for block, data in zip(blocks, host_blocks, strict=True):
            for part, target in zip(parts, data.split(widths), strict=True):
                target.copy_(part[block], non_blocking=True)
        synchronize(self.device)
        return [data.numpy().data for data in host_blocks]

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        parts = self._view_as_bytes()
        widths = [part.shape[1] for part in parts]
        for block, body in zip(blocks, data, strict=True):
            sources = torch.frombuffer(body, dtype=torch.uint8).split(widths)
            for part, source in zip(parts, sources, strict=True):
                part[block].copy_(source)

    def _view_as_bytes(self) -> list[torch.Tensor]:
        """Return views of uint8 ``(blocks, bytes)``: the keys and then the values of every
        layer."""
        return [
            tensor.view(torch.uint8).view(len(tensor) // BLOCK_TOKENS, -1)
            for tensor in (*self.keys.values(), *self.values.values())
            if tensor.numel()
        ]


class StatefulTorchKVCache(TorchKVCache):
    """Adds each request's recurrent state and sliding windows. Implements `StatefulKVCache`.

    `layout` is an example state on the meta device, which gives the shapes and dtypes.
    """

    def __init__(
        self,
        shapes: KVShapes,
        num_blocks: int,
        dtype: torch.dtype,
        device: torch.device,
        layout: State,
        max_requests: int,
    ) -> None:
        super().__init__(shapes, num_blocks, dtype, device)
        self.state_layout = layout
        self.spec = self.spec.resized(num_blocks, max_requests)._replace(
            state_bytes=state_bytes(layout)
        )

    def open(self, step: Step) -> None:
        super().open(step)
        self.states.update((new_request.request_id, {}) for new_request in step.new_requests)

    def free(self, request_ids: Collection[int]) -> None:
        super().free(request_ids)
        for request_id in request_ids:
            self.states.pop(request_id, None)

    def discard(self, request_ids: Collection[int]) -> Collection[int]:
        lost = super().discard(request_ids)
        self.free(request_ids)
        return lost

    def clear(self) -> None:
        super().clear()
        self.states.clear()

    @contextmanager
    def scratch(self) -> Iterator[int]:
        """Hide all requests within the context, and yield the one block that may be used."""
        states = self.states
        self.states = {}
        try:
            with super().scratch() as block:
                yield block
        finally:
            self.states = states

    def block_format(self) -> BlockFormat:
        kv_format = super().block_format()
        return kv_format._replace(layout=f"{kv_format.layout} {self.state_layout}")

    def read_state(self, request_id: int) -> Buffer:
        """Serialize a request's state. Skipped layers and unfilled windows are padded with 0."""
        kv = super().read_state(request_id)
        data = torch.zeros(self.spec.state_bytes + len(kv), dtype=torch.uint8)
        data.numpy().data[self.spec.state_bytes :] = kv
        state = self.states[request_id]
        for layer, name, template, part in self._split_state_bytes(data):
            if layer in state:
                tensor_bytes = state[layer][name].to(template.dtype).flatten().view(torch.uint8)
                part[: len(tensor_bytes)].copy_(tensor_bytes)
        return data.numpy().data

    def write_state(self, request_id: int, data: Buffer) -> None:
        super().write_state(request_id, memoryview(data)[self.spec.state_bytes :])
        state_data = torch.frombuffer(data, dtype=torch.uint8)
        for layer, name, template, part in self._split_state_bytes(state_data):
            tensor = part.to(self.device, copy=True).view(template.dtype).view(template.shape)
            self.states[request_id].setdefault(layer, {})[name] = tensor

    def _split_state_bytes(
        self, data: torch.Tensor
    ) -> Iterator[tuple[int, str, torch.Tensor, torch.Tensor]]:
        """Yield (layer, name, template, slice of uint8 `data`) for each tensor of a state."""
        for layer, tensors in self.state_layout.items():
            for name, template in tensors.items():
                yield layer, name, template, data[: template.nbytes]
                data = data[template.nbytes :]

    def snapshot(self, request_id: int) -> object:
        """Save a request's state before a pass with draft tokens, to undo just that pass.

        A shallow copy is enough, because such a pass replaces the state's tensors. A plain decode
        would write into the saved sliding windows.
        """
        return dict(self.states[request_id])

    def restore(self, request_id: int, snapshot: object) -> None:
        self.states[request_id] = cast(State, snapshot)
