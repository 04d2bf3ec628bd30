"""Finds where the sequences of a batch are in the paged KV cache.

A slot is one token's index in a layer's pool: block id * BLOCK_TOKENS + offset in the block.
"""

import numpy as np
import torch

from pxd.backends.torch.tensors import upload
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.worker.runner import ForwardBatch, Indices

type Slots = torch.Tensor | slice
"""The slots of whole sequences: int64 ``(rows, max_seq_len)``, or a slice for one whose blocks are
consecutive."""


class BatchSlots:
    """Expands a batch's block tables to slots. `block_tables` and `seq_lens` are on the device."""

    def __init__(
        self,
        batch: ForwardBatch,
        block_tables: torch.Tensor,
        seq_lens: torch.Tensor,
        device: torch.device,
    ) -> None:
        self._batch = batch
        self._block_tables = block_tables
        self._seq_lens = seq_lens
        self._device = device
        self._row_slots: dict[int, Slots] = {}  # computed once for all layers

    def get_row_slots(self, row: int) -> Slots:
        if row not in self._row_slots:
            self._row_slots[row] = self.compute_slots(np.array([row]))
        return self._row_slots[row]

    def compute_slots(self, rows: Indices) -> Slots:
        """Return the slots of the rows' sequences, padded to the longest.

        Padding repeats a row's first slot, because an unwritten slot could hold NaN.
        """
        if len(rows) == 1 and (consecutive := self._find_contiguous_slots(rows[0])):
            return consecutive
        device = self._device
        positions = torch.arange(int(self._batch.seq_lens[rows].max()), device=device)
        index = to_device_index(rows, device)
        blocks = self._block_tables[index]
        # Look up each position's block, and add its offset within that block.
        slots = blocks[:, positions // BLOCK_TOKENS] * BLOCK_TOKENS + positions % BLOCK_TOKENS
        if len(rows) == 1:
            return slots
        return torch.where(positions < self._seq_lens[index, None], slots, slots[:, :1])

    def _find_contiguous_slots(self, row: int) -> slice | None:
        """Return the slots of a row's sequence, if its blocks are consecutive."""
        seq_len = int(self._batch.seq_lens[row])
        block_ids = self._batch.block_tables[row, : blocks_for(seq_len)]
        first = int(block_ids[0]) * BLOCK_TOKENS
        return slice(first, first + seq_len) if (np.diff(block_ids) == 1).all() else None


def to_device_index(numbers: Indices, device: torch.device) -> torch.Tensor | slice:
    """Turn ascending numbers into an index: if possible a slice, which needs no upload."""
    if numbers[-1] - numbers[0] == len(numbers) - 1:
        return slice(int(numbers[0]), int(numbers[-1]) + 1)
    return upload([numbers], device)[0]


def read_slots(pool: torch.Tensor, slots: Slots) -> torch.Tensor:
    """Read `slots` from a layer's pool, as ``(rows, kv_heads, seq_len, head_dim)``."""
    if isinstance(slots, slice):
        return pool[slots].transpose(0, 1)[None]
    selected = pool.index_select(0, slots.flatten())
    return selected.view(*slots.shape, *pool.shape[1:]).transpose(1, 2)
