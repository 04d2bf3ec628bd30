"""Keeps the KV of sliding-window layers in one ring buffer per request and layer.

Position p lies at index p % size, so positions that have left the window take no memory. The rings
are part of the request's `State`, a dictionary of fixed-size data by cache id.

A *row* is a run of a request's tokens in a batch. There are two ways to append one:

- A plain decode, which is its request's only token in the batch, writes into the ring in place.
- Any other row makes a new ring, and leaves the old tensor as it was. Draft tokens go this way,
  so a shallow copy of the state from before their pass can undo them.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from pxd.backends.torch.cache_ids import window_cache_id
from pxd.backends.torch.recurrent import State, is_plain_decode
from pxd.wire import Row

RING_BUFFER = "window"
"""The name of a ring in its `LayerState`: float ``(size, kv_heads, key_dim + value_dim)``.

Until the request has `size` tokens, the tensor may be shorter, and may end in unused zeros.
"""


def _append_to_ring(
    state: State, cache_id: int, template: torch.Tensor, start: int, values: torch.Tensor
) -> torch.Tensor:
    """Append `values` ``(n, ...)`` to a ring, from position `start` on.

    `template` has the shape and dtype of a full ring. Returns the old contents, oldest first,
    followed by `values`: ``(min(start, size) + n, ...)``.

    For example, with a size of 4, appending positions 6 to 8:

        old ring   [4 5 2 3]
        returned   [2 3 4 5 6 7 8]
        new ring   [8 5 6 7]
    """
    size = len(template)
    end = start + len(values)
    ring = state[cache_id][RING_BUFFER] if start else values[:0]  # A new request has no ring yet.
    num_stored = min(start, size)
    has_wrapped = start > size
    oldest = start % size if has_wrapped else 0  # its index in the ring
    joined = torch.cat([ring[oldest:num_stored], ring[:oldest], values]).to(template.dtype)
    kept = joined[-size:]
    # Restore ring order: the positions from the latest multiple of `size` on go to the front.
    num_at_front = end % size
    num_at_back = min(size, end) - num_at_front
    state[cache_id] = {RING_BUFFER: torch.cat([kept[num_at_back:], kept[:num_at_back]])}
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
        self._layout = layout  # a state without data, which has the shape and dtype of full rings
        # Both are keyed by the index in the batch of the row's first token.
        self.decode_rows: dict[int, Row] = {}  # These write into their ring in place.
        self.prefill_rows: dict[int, Row] = {}  # all others, including draft tokens
        rows_per_request = Counter(row.request_id for row in rows)
        first_token = 0
        for row in rows:
            if is_plain_decode(row, rows_per_request):
                self.decode_rows[first_token] = row
            else:
                self.prefill_rows[first_token] = row
            first_token += row.num_tokens
        # The tokens of the longest decoding request, including its new one.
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
            row_kv = kv[token : token + row.num_tokens]
            joined = _append_to_ring(
                self._states[row.request_id], cache_id, template, row.position, row_kv
            )
            prefills.append(joined.transpose(0, 1)[None])
        return WindowKV(layer, keys.shape[3], decodes, prefills)

    def _append_decodes(self, cache_id: int, window: int, kv: torch.Tensor) -> torch.Tensor:
        """Write one token into each decode row's ring, and return the rings stacked."""
        stacked_len = min(self._max_decode_len, window)
        rings = []
        for token, row in self.decode_rows.items():
            state = self._states[row.request_id]
            ring = state[cache_id][RING_BUFFER]
            # Pad a ring that is too short to twice the needed length, so that it seldom grows.
            if len(ring) < stacked_len:
                num_missing = min(2 * self._max_decode_len, window) - len(ring)
                ring = torch.cat([ring, ring.new_zeros(num_missing, *ring.shape[1:])])
                state[cache_id] = {RING_BUFFER: ring}
            ring[row.position % window] = kv[token]
            rings.append(ring[: self._max_decode_len])
        stacked = rings[0][None] if len(rings) == 1 else torch.stack(rings)
        return stacked.transpose(1, 2)
