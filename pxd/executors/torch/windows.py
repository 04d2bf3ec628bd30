"""Keeps sliding windows as a request's state, so that they take no memory for earlier positions.

A window is a ring: position p lies at index p % size. Only a request's single decode writes into
it. Other rows replace it, so a shallow copy of the state is a snapshot for draft tokens.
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
    """The key in a `State` of a layer's ring, ``(window, kv_heads, key and value head_dim)``."""
    return extra_key(layer, 1)


def _slide(
    state: State, key: int, like: torch.Tensor, start: int, values: torch.Tensor
) -> torch.Tensor:
    """Append `values` ``(n, ...)`` at position `start` to a ring that is like `like` when full.
    Returns them after the positions that it held, ``(min(start, size) + n, ...)``."""
    size, end = len(like), start + len(values)
    ring = state[key][RING] if start else values[:0]
    oldest = start % size if start > size else 0
    joined = torch.cat([ring[oldest : min(start, size)], ring[:oldest], values]).to(like.dtype)
    newest, turn = joined[-size:], min(size, end) - end % size
    state[key] = {RING: torch.cat([newest[turn:], newest[:turn]])}
    return joined


class WindowBatch:
    """Advances the windows of a batch's requests, one layer at a time.

    `decodes` and `others` are the rows by their first token in the batch. After `update`, these
    have the layer's KV, float ``(rows, kv_heads, positions, key and value head_dim)``: `of_decodes`
    in the order of the rings, padded with zeros, and `of_others` for each row, oldest first.
    """

    def __init__(self, rows: Sequence[Row], states: Mapping[int, State], layout: State) -> None:
        self._states, self._layout = states, layout
        self.decodes: dict[int, Row] = {}
        self.others: dict[int, Row] = {}
        num_rows, begin = Counter(row.request for row in rows), 0
        for row in rows:
            in_place = row.count == 1 and row.position > 0 and num_rows[row.request] == 1
            (self.decodes if in_place else self.others)[begin] = row
            begin += row.count
        self._max_len = 1 + max((row.position for row in self.decodes.values()), default=0)
        self.layer: int | None = None
        self.of_decodes = torch.empty(0)
        self.of_others: list[torch.Tensor] = []

    def update(self, layer: int, both: torch.Tensor) -> None:
        """Append float ``(tokens, kv_heads, key and value head_dim)``."""
        key, rings = window_key(layer), []
        like = self._layout[key][RING]
        self.layer, self.of_decodes, self.of_others = layer, torch.empty(0), []
        for token, row in self.decodes.items():
            state = self._states[row.request]
            if len(ring := state[key][RING]) < min(self._max_len, len(like)):
                missing = min(2 * self._max_len, len(like)) - len(ring)
                ring = torch.cat([ring, ring.new_zeros(missing, *ring.shape[1:])])
                state[key] = {RING: ring}
            ring[row.position % len(like)] = both[token]
            rings.append(ring[: self._max_len])
        if rings:
            stacked = rings[0][None] if len(rings) == 1 else torch.stack(rings)
            self.of_decodes = stacked.transpose(1, 2)
        for token, row in self.others.items():
            own = both[token : token + row.count]
            joined = _slide(self._states[row.request], key, like, row.position, own)
            self.of_others.append(joined.transpose(0, 1)[None])
