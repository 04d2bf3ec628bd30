"""Keeps the KV of sliding-window layers in one ring buffer per request and layer.

Position p lies at index p % size, so positions that have left the window take no memory. The rings
are part of the request's `State`, a dictionary of fixed-size data by layer.

A *row* is a run of a request's tokens in a batch. A row that is its request's only token in the
batch writes into the ring in place. Any other row replaces the ring with a new tensor. So a shallow
copy of the state is enough to roll back draft tokens.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from pxd.executors.torch.cache_ids import window_cache_id
from pxd.executors.torch.recurrent import State
from pxd.wire import Row

RING_BUFFER = "window"
"""The name of a ring in its `LayerState`: float ``(size, ...)``, or shorter until it is full."""


def _append_to_ring(
    state: State, cache_id: int, template: torch.Tensor, start: int, values: torch.Tensor
) -> torch.Tensor:
    """Append `values` ``(n, ...)`` to a ring, from position `start` on.

    `template` has the shape and dtype of a full ring. Returns the old contents, oldest first,
    followed by `values`: ``(min(start, size) + n, ...)``.
    """
    size = len(template)
    end = start + len(values)
    ring = state[cache_id][RING_BUFFER] if start else values[:0]  # A new request has no ring yet.
    oldest = start % size if start > size else 0
    joined = torch.cat([ring[oldest : min(start, size)], ring[:oldest], values]).to(template.dtype)
    newest = joined[-size:]
    # Restore ring order: the last `end % size` positions go to the front.
    rotation = min(size, end) - end % size
    state[cache_id] = {RING_BUFFER: torch.cat([newest[rotation:], newest[:rotation]])}
    return joined


class WindowKV(NamedTuple):
    """The KV that the rows of a batch attend to in one sliding-window layer.

    Tensors are ``(rows, kv_heads, positions, key_dim + value_dim)``.
    """

    layer: int
    key_dim: int
    decodes: torch.Tensor | None  # of all decode rows, in ring order and padded with zeros
    prefills: list[torch.Tensor]  # of each prefill row, oldest first


class WindowBatch:
    """Advances the windows of a batch's requests, one layer at a time."""

    def __init__(self, rows: Sequence[Row], states: Mapping[int, State], layout: State) -> None:
        self._states = states
        self._layout = layout
        # Both are keyed by the index in the batch of the row's first token.
        self.decode_rows: dict[int, Row] = {}  # These write into their ring in place.
        self.prefill_rows: dict[int, Row] = {}  # all others, including draft tokens
        num_rows = Counter(row.request for row in rows)
        first_token = 0
        for row in rows:
            is_decode = row.count == 1 and row.position > 0 and num_rows[row.request] == 1
            if is_decode:
                self.decode_rows[first_token] = row
            else:
                self.prefill_rows[first_token] = row
            first_token += row.count
        self._max_decode_len = 1 + max(
            (row.position for row in self.decode_rows.values()), default=0
        )

    def append(self, layer: int, keys: torch.Tensor, values: torch.Tensor) -> WindowKV:
        """Add the batch's keys and values ``(1, kv_heads, tokens, head_dim)`` to the rings."""
        kv = torch.cat([keys, values], dim=-1)[0].transpose(0, 1)
        cache_id = window_cache_id(layer)
        template = self._layout[cache_id][RING_BUFFER]
        decodes = self._append_decodes(cache_id, len(template), kv) if self.decode_rows else None
        prefills = []
        for token, row in self.prefill_rows.items():
            row_kv = kv[token : token + row.count]
            joined = _append_to_ring(
                self._states[row.request], cache_id, template, row.position, row_kv
            )
            prefills.append(joined.transpose(0, 1)[None])
        return WindowKV(layer, keys.shape[3], decodes, prefills)

    def _append_decodes(self, cache_id: int, window: int, kv: torch.Tensor) -> torch.Tensor:
        """Write one token into each decode row's ring, and return the rings stacked."""
        rings = []
        for token, row in self.decode_rows.items():
            state = self._states[row.request]
            ring = state[cache_id][RING_BUFFER]
            # To be stacked, all rings need the same length. Double it, so that they seldom grow.
            if len(ring) < min(self._max_decode_len, window):
                num_missing = min(2 * self._max_decode_len, window) - len(ring)
                ring = torch.cat([ring, ring.new_zeros(num_missing, *ring.shape[1:])])
                state[cache_id] = {RING_BUFFER: ring}
            ring[row.position % window] = kv[token]
            rings.append(ring[: self._max_decode_len])
        stacked = rings[0][None] if len(rings) == 1 else torch.stack(rings)
        return stacked.transpose(1, 2)
