"""Keeps the KV of sliding-window layers in one ring buffer per request and layer.

Position p lies at index p % size, so positions that have left the window take no memory. The rings
are part of the request's `State`, a dictionary of fixed-size data by layer.

A *row* is a run of a request's tokens in a batch. A row that is its request's only token in the
batch writes into the ring in place. Any other row replaces the ring with a new tensor. So a shallow
copy of the state is enough to roll back draft tokens.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

import torch

from pxd.executors.torch.recurrent import State
from pxd.executors.torch.sparse import extra_key
from pxd.wire import Row

RING = "window"
"""The name of a ring in its `LayerState`: float ``(size, ...)``, or shorter until it is full."""


def window_key(layer: int) -> int:
    """Return the key in a `State` of a layer's ring, ``(window, kv_heads, key and value
    head_dim)``."""
    return extra_key(layer, part=1)


def _slide(
    state: State, key: int, template: torch.Tensor, start: int, values: torch.Tensor
) -> torch.Tensor:
    """Append `values` ``(n, ...)`` to a ring, from position `start` on.

    `template` has the shape and dtype of a full ring. Returns the old contents, oldest first,
    followed by `values`: ``(min(start, size) + n, ...)``.
    """
    size = len(template)
    end = start + len(values)
    ring = state[key][RING] if start else values[:0]  # A new request has no ring yet.
    oldest = start % size if start > size else 0
    joined = torch.cat([ring[oldest : min(start, size)], ring[:oldest], values]).to(template.dtype)
    newest = joined[-size:]
    # Restore ring order: the last `end % size` positions go to the front.
    rotation = min(size, end) - end % size
    state[key] = {RING: torch.cat([newest[rotation:], newest[:rotation]])}
    return joined


class WindowBatch:
    """Advances the windows of a batch's requests, one layer at a time.

    KV is float ``(rows, kv_heads, positions, key and value head_dim)``.

    Attributes:
        decodes: The rows that write into their ring in place, by their token's index in the batch.
        others: All other rows, by the index of their first token.
        decode_kv: After `update`, the KV of `decodes`, in ring order and padded with zeros.
        other_kv: After `update`, the KV of each of `others`, oldest first.
    """

    def __init__(self, rows: Sequence[Row], states: Mapping[int, State], layout: State) -> None:
        self._states = states
        self._layout = layout
        self.decodes: dict[int, Row] = {}
        self.others: dict[int, Row] = {}
        num_rows = Counter(row.request for row in rows)
        begin = 0
        for row in rows:
            in_place = row.count == 1 and row.position > 0 and num_rows[row.request] == 1
            if in_place:
                self.decodes[begin] = row
            else:
                self.others[begin] = row
            begin += row.count
        # The longest sequence among the decodes, in tokens.
        self._max_len = 1 + max((row.position for row in self.decodes.values()), default=0)
        self.layer: int | None = None  # of the latest `update`
        self.decode_kv = torch.empty(0)
        self.other_kv: list[torch.Tensor] = []

    def update(self, layer: int, kv: torch.Tensor) -> None:
        """Append float ``(tokens, kv_heads, key and value head_dim)``."""
        key = window_key(layer)
        rings = []
        template = self._layout[key][RING]
        self.layer = layer
        self.decode_kv = torch.empty(0)
        self.other_kv = []
        for token, row in self.decodes.items():
            state = self._states[row.request]
            ring = state[key][RING]
            # To be stacked, all rings need `_max_len`. Grow them to twice that, up to the window.
            if len(ring) < min(self._max_len, len(template)):
                num_missing = min(2 * self._max_len, len(template)) - len(ring)
                ring = torch.cat([ring, ring.new_zeros(num_missing, *ring.shape[1:])])
                state[key] = {RING: ring}
            ring[row.position % len(template)] = kv[token]
            rings.append(ring[: self._max_len])
        if rings:
            stacked = rings[0][None] if len(rings) == 1 else torch.stack(rings)
            self.decode_kv = stacked.transpose(1, 2)
        for token, row in self.others.items():
            row_kv = kv[token : token + row.count]
            joined = _slide(self._states[row.request], key, template, row.position, row_kv)
            self.other_kv.append(joined.transpose(0, 1)[None])
