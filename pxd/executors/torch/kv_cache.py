"""Stores keys and values in blocks, and computes the attention of a batch over them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.torch.attention import AttentionParams, TransformersCacheShim, attention, causal
from pxd.executors.torch.device import wait_for
from pxd.wire import Buffer

KVShapes = Mapping[int, tuple[int, int, int]]
"""By layer, the shape of one position's KV: (heads, key numbers, value numbers)."""


def elements_per_token(shapes: KVShapes) -> int:
    """How many numbers one position takes in all layers."""
    return sum(heads * (keys + values) for heads, keys, values in shapes.values())


class TorchKVCache:
    """Holds `blocks` blocks for every layer; a position has the same slot in all layers."""

    def __init__(
        self, shapes: KVShapes, blocks: int, dtype: torch.dtype, device: torch.device
    ) -> None:
        """On a CPU, slots take memory only when they are written."""
        slots = blocks * BLOCK_TOKENS
        self.dtype, self.device = dtype, device
        self.keys = {
            layer: torch.empty(slots, heads, numbers, dtype=dtype, device=device)
            for layer, (heads, numbers, _) in shapes.items()
        }
        self.values = {
            layer: torch.empty(slots, heads, numbers, dtype=dtype, device=device)
            for layer, (heads, _, numbers) in shapes.items()
        }

    @property
    def block_bytes(self) -> int:
        """Bytes of one block in all layers."""
        tensors = [tensor for part in (self.keys, self.values) for tensor in part.values()]
        return sum(tensor[:1].nbytes for tensor in tensors) * BLOCK_TOKENS

    @cached_property
    def as_int16(self) -> dict[int, tuple[np.ndarray, ...]]:
        """The memory of each layer's keys and values, as kernels on a CPU take it."""
        parts = self.keys, self.values
        return {
            layer: tuple(part[layer].view(torch.int16).numpy() for part in parts)
            for layer in self.keys
        }

    def copy(self, blocks: Sequence[tuple[int, int]]) -> None:
        """Copy blocks (from, to). All are read before any is overwritten."""
        if not blocks:
            return
        sources, targets = torch.tensor(blocks, device=self.device).unbind(1)
        for part in (self.keys, self.values):
            for tensor in part.values():
                view = tensor.view(-1, BLOCK_TOKENS, *tensor.shape[1:])
                view[targets] = view[sources]

    def read(self, blocks: Sequence[int]) -> list[memoryview]:
        """The bytes of each block: keys of all layers, then values."""
        # Pinned memory is copied without an extra buffer in the driver.
        pinned, parts = self.device.type == "cuda", self._parts()
        widths = _widths(parts)
        found = [torch.empty(sum(widths), dtype=torch.uint8, pin_memory=pinned) for _ in blocks]
        for block, data in zip(blocks, found, strict=True):
            for part, place in zip(parts, data.split(widths), strict=True):
                place.copy_(part[block], non_blocking=True)
        wait_for(self.device)
        return [data.numpy().data for data in found]

    def write(self, blocks: Sequence[int], found: Sequence[Buffer]) -> None:
        """Fill blocks with what `read` returned, or a writable copy of it."""
        parts = self._parts()
        widths = _widths(parts)
        for block, body in zip(blocks, found, strict=True):
            data = torch.frombuffer(body, dtype=torch.uint8)
            for part, place in zip(parts, data.split(widths), strict=True):
                part[block].copy_(place)

    def _parts(self) -> list[torch.Tensor]:
        """Bytes ``(blocks, bytes)`` of the keys and then the values of every layer."""
        return [
            tensor.view(torch.uint8).view(len(tensor) // BLOCK_TOKENS, -1)
            for part in (self.keys, self.values)
            for tensor in part.values()
        ]


def _widths(parts: Sequence[torch.Tensor]) -> list[int]:
    return [part.shape[1] for part in parts]


@dataclass(frozen=True)
class Span:
    """Indices [begin, end) of a batch: one row of a request with `past` positions before it.
    `slots` are those of all its positions, ``(1, past + end - begin)``."""

    begin: int
    end: int
    past: int
    slots: torch.Tensor | slice


class PagedAttention(TransformersCacheShim):
    """The rows of a step, and the pool slots of their positions.

    `positions` ``(places,)`` has the sequence position of each place in the batch. Rows of one
    position attend together, padded to the longest; the others attend one by one.
    """

    def __init__(self, pool: TorchKVCache, rows: Sequence[tuple[int, int, Sequence[int]]]) -> None:
        """`rows` are (position, count, block table)."""
        self.pool, device = pool, pool.device
        counts = np.array([count for _, count, _ in rows])
        begins = np.cumsum(counts) - counts
        lengths = np.array([position + count for position, count, _ in rows])
        positions = np.concatenate([np.arange(p, p + count) for p, count, _ in rows])
        tables = np.zeros((len(rows), max(len(table) for _, _, table in rows)), np.int64)
        for row, (_, _, table) in enumerate(rows):
            tables[row, : len(table)] = table
        owners = np.repeat(np.arange(len(rows)), counts)
        self.where = tables, owners, positions
        """For kernels: the block table of each row, and the row and position of each place."""
        self.max_query_len, self.longest = int(counts.max()), int(lengths.max())
        """The most new positions that a row has, and the most with those before them."""
        written = tables[owners, positions // BLOCK_TOKENS] * BLOCK_TOKENS
        self.positions = torch.from_numpy(positions).to(device)
        self._written = torch.from_numpy(written + positions % BLOCK_TOKENS).to(device)
        self._spans = [
            Span(begin, begin + count, position, self._slots(tables[row : row + 1], [length]))
            for row, ((position, count, _), begin, length) in enumerate(
                zip(rows, begins.tolist(), lengths.tolist(), strict=True)
            )
            if count > 1
        ]
        self._single = single = np.flatnonzero(counts == 1)
        self._places = torch.from_numpy(begins[single]).to(device)
        self._lasts = torch.from_numpy(lengths[single] - 1).to(device)[:, None]
        self._masks: dict[int | None, torch.Tensor | None] = {}
        if single.size:
            self._single_slots = self._slots(tables[single], lengths[single])

    def _slots(self, tables: Any, lengths: Any) -> torch.Tensor | slice:
        """Slots ``(rows, longest)``, or one after the other for a single row where that is so.
        Padding repeats a row's first slot, because an unwritten slot could hold anything, even
        NaN."""
        longest = max(lengths)
        if len(lengths) == 1:
            used = tables[0, : -(-longest // BLOCK_TOKENS)]
            if (np.diff(used) == 1).all():
                first = int(used[0]) * BLOCK_TOKENS
                return slice(first, first + int(longest))
        blocks = torch.from_numpy(tables[:, : -(-longest // BLOCK_TOKENS)]).to(self.pool.device)
        place = torch.arange(longest, device=self.pool.device)
        slots = blocks[:, place // BLOCK_TOKENS] * BLOCK_TOKENS + place % BLOCK_TOKENS
        if len(lengths) == 1:
            return slots
        ends = torch.as_tensor(lengths, device=self.pool.device)[:, None]
        return torch.where(place < ends, slots, slots[:, :1])

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *_args: Any, **_kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        self.pool.keys[layer].index_copy_(0, self._written, keys[0].transpose(0, 1))
        self.pool.values[layer].index_copy_(0, self._written, values[0].transpose(0, 1))
        return keys, values

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        queries = queries[0].transpose(0, 1)
        parts: list[tuple[torch.Tensor | slice, torch.Tensor]] = []
        if self._single.size:
            # If all rows have one position, there is nothing to select.
            own = queries if self._single.size == len(queries) else queries[self._places]
            kept = self._kept(layer, self._single_slots, params)
            parts.append((self._places, self._attend_single(own, *kept, params)))
        for span in self._spans:
            where = slice(span.begin, span.end)
            own = queries[where].transpose(0, 1)[None]
            kept = self._kept(layer, span.slots, params)
            if span.past:
                found = attention(own, *kept, params, self.positions[None, where])
            else:
                found = causal(own, *kept, params)
            parts.append((where, found[0].transpose(0, 1)))
        if len(parts) == 1:
            return parts[0][1]
        out = queries.new_empty(*queries.shape[:2], parts[0][1].shape[-1])
        for place, found in parts:
            out[place] = found
        return out

    def _attend_single(
        self,
        queries: torch.Tensor,
        keys: torch.Tensor,
        values: torch.Tensor,
        params: AttentionParams,
    ) -> torch.Tensor:
        """Compute attention for one position of each row, ``(rows, heads, numbers)``."""
        if params.softcap is not None or params.sinks is not None:
            return attention(queries[:, :, None], keys, values, params, self._lasts)[:, :, 0]
        if params.window not in self._masks:
            self._masks[params.window] = self._mask(keys.shape[2], params.window, queries.dtype)
        # Queries that share a key take the place of positions, so that no key is copied for them.
        found = F.scaled_dot_product_attention(
            queries.view(len(queries), keys.shape[1], -1, queries.shape[2]),
            keys,
            values,
            self._masks[params.window],
            scale=params.scale,
        )
        return found.flatten(1, 2)

    def _mask(self, longest: int, window: int | None, dtype: torch.dtype) -> torch.Tensor | None:
        """What to add to the scores of single positions ``(rows, 1, 1, longest)``, if anything."""
        if len(self._lasts) == 1 and (window is None or window >= longest):
            return None
        place = torch.arange(longest, device=self.pool.device)
        hidden = place > self._lasts
        if window is not None:
            hidden |= place <= self._lasts - window
        mask = torch.zeros(hidden.shape, dtype=dtype, device=hidden.device)
        return mask.masked_fill_(hidden, -torch.inf)[:, None, None]

    def _kept(
        self, layer: int, slots: torch.Tensor | slice, params: AttentionParams
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Keys and values of slots ``(rows, m)``, in the form that attention needs."""
        keys, values = self.pool.keys[layer], self.pool.values[layer]
        return params.expanded(_taken(keys, slots), _taken(values, slots))


def _taken(numbers: torch.Tensor, slots: torch.Tensor | slice) -> torch.Tensor:
    """Select slots as ``(rows, heads, m, numbers)``."""
    if isinstance(slots, slice):
        return numbers[slots].transpose(0, 1)[None]
    found = numbers.index_select(0, slots.flatten())
    return found.view(*slots.shape, *numbers.shape[1:]).transpose(1, 2)
