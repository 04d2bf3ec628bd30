"""Chooses where to cut a model's graph, and what a stage computes. This needs no llama.cpp.

Every stage lets llama.cpp build the whole model's graph, and runs only a part of it. llama.cpp
creates tensors layer by layer, and they are numbered in that order. Here is a model of two layers,
whose second also reads the embeddings. W0 and W1 stand for a layer's weights and caches:

    0 positions ─► 1 mask ───┬───────────────────────┐
                             ▼                ┆      ▼
    2 embeddings ─┬──► 3 attention ─► 4 sum ──┆─► 5 attention ─► 6 sum ─► 7 logits
         W0       │         W0          ▲     ┆      W1            ▲
                  └─────────────────────┴─────┆────────────────────┘
                                             cut

A *cut* before a layer is a position in that order. It lies after all tensors that read weights or
caches of earlier layers, and before all that read those of the others. Tensors that are made before
it and used after it *cross* it, and are sent to the next stage: here 2 and 4.

Tensors 0 and 1 are *local*: they depend on no layer. Each stage computes them, so they never cross.

A stage's operations are the whole model's own, whatever its architecture. All of this is
vectorized: a graph has thousands of tensors, and the device waits while it is cut.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Indices = NDArray[np.intp]
Mask = NDArray[np.bool_]


class Cut(NamedTuple):
    position: int  # the first tensor of the later stage
    crossing: list[int]


@dataclass(frozen=True)
class Dataflow:
    """A graph's inputs and operations. Weights and caches are not among its tensors."""

    # For each tensor:
    nbytes: Indices
    roots: Indices  # whose memory it uses: its own, unless it is a view or works in place
    is_view: Mask  # it writes nothing
    # For each edge, `users[i]` has the operand `sources[i]`:
    sources: Indices
    users: Indices
    # For each use of a weight or cache, `readers[i]` reads one of the layer `read_layers[i]`:
    readers: Indices
    read_layers: Indices

    def find_cut(self, layer: int) -> Cut | None:
        """Return the cut before `layer` that the fewest bytes cross.

        There is none if the layers on its two sides take turns, or share weights or caches.
        """
        earlier = self.readers[self.read_layers < layer]
        later = self.readers[self.read_layers >= layer]
        if not (earlier.size and later.size) or earlier.max() >= later.min():
            return None
        positions = np.arange(earlier.max() + 1, later.min() + 1)
        costs = self._crossing_costs[positions]
        cheapest = positions[costs == costs.min()]
        crossing = np.flatnonzero(self._last_uses[: cheapest[-1]] >= cheapest[-1])
        # Cut as soon as those are complete. What follows may be an input of the drafter, which
        # runs on the last stage.
        is_writer = np.isin(self.roots, crossing) & ~self.is_view
        last_writer = np.flatnonzero(is_writer[: cheapest[-1]]).max(initial=0)
        return Cut(int(cheapest[cheapest > last_writer][0]), crossing.tolist())

    def find_computed(self, start: int, end: int) -> Mask:
        """Return what the stage between two positions computes, with the local tensors it needs."""
        is_computed = np.zeros_like(self._is_local)
        is_computed[start:end] = ~self._is_local[start:end]
        while (is_missing := self.find_operands(is_computed) & self._is_local & ~is_computed).any():
            is_computed |= is_missing
        return is_computed

    def find_operands(self, is_user: Mask) -> Mask:
        """Return the direct operands of some tensors."""
        is_operand = np.zeros_like(is_user)
        is_operand[self.sources[is_user[self.users]]] = True
        return is_operand

    def find_lifetime(self, number: int) -> tuple[int, int]:
        """Return the layer in which a tensor is made, and the last that uses it."""
        return self._layers[number], self._layers[self._last_uses[number]]

    @cached_property
    def _layers(self) -> Indices:
        """For each tensor, the highest layer that the graph has reached with it."""
        layers = np.zeros_like(self.roots)
        np.maximum.at(layers, self.readers, self.read_layers)
        return np.maximum.accumulate(layers)

    @cached_property
    def _is_local(self) -> Mask:
        may_be_local = np.ones(len(self.roots), bool)
        may_be_local[self.readers] = False
        # Grow the set from the inputs on. That takes few rounds, as local chains are short.
        is_local = np.zeros_like(may_be_local)
        while True:
            grown = may_be_local.copy()
            grown[self.users[~is_local[self.sources]]] = False
            if np.array_equal(grown, is_local):
                overwritten = self.roots[~is_local]  # by layers that work in place
                if not is_local[overwritten].any():
                    return is_local
                may_be_local[overwritten] = False
            is_local = grown

    @cached_property
    def _last_uses(self) -> Indices:
        """For each tensor, the last one that needs its memory; itself if it is local."""
        numbers = np.arange(len(self.roots))
        last_uses = numbers.copy()
        np.maximum.at(last_uses, self.roots[self.sources], self.users)
        return np.where(self._is_local, numbers, last_uses)

    @cached_property
    def _crossing_costs(self) -> NDArray[np.float64]:
        """For each position, the bytes that would cross, and one more for each tensor."""
        created = self.nbytes + 1
        released = np.bincount(self._last_uses, weights=created, minlength=len(created))
        return np.append(0.0, np.cumsum(created - released))
