"""Counts the memory that plans reserve for llama.cpp's KV cache and recurrent state.

That is more than one request's cache. A stage also keeps a checkpoint, from which the next turn of
a chat resumes, and a buffer for the next copy. The executor measures `LayerSizes` from a GGUF
file; for a model of the catalog they follow from its config.
"""

import operator
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pxd.planning.model import ModelCost

CELL_PADDING = 256
"""llama.cpp rounds the positions of a KV cache up to a multiple of this."""
CPU_BATCH = 512
"""llama.cpp's default for the tokens of one call."""


class LayerSizes(NamedTuple):
    """The bytes of cache that a model needs. Each tuple has one entry per layer."""

    kv_bytes_per_token: tuple[int, ...]
    state_bytes: tuple[int, ...]  # per sequence: recurrent state, or a full sliding window
    window_bytes_per_token: tuple[int, ...]  # only in sliding-window layers
    is_paged: bool  # whether a sequence's KV can be cut into blocks
    can_snapshot: bool  # whether llama.cpp can roll back recurrent state

    @property
    def planned_kv_bytes_per_token(self) -> tuple[int, ...]:
        """The bytes that plans count per position. Unpaged KV is also in a checkpoint."""
        return (
            self.kv_bytes_per_token
            if self.is_paged
            else tuple(2 * size for size in self.kv_bytes_per_token)
        )

    @property
    def planned_state_bytes(self) -> tuple[int, ...]:
        """What plans count for a request: its state, and one checkpoint of that."""
        return tuple(2 * size for size in self.state_bytes)

    @property
    def planned_overhead_bytes(self) -> tuple[int, ...]:
        """What a context of any length takes: padding, a state's buffer, and a step's windows."""
        overheads = []
        for layer, buffer_bytes in enumerate(self.state_bytes):
            padding_bytes = CELL_PADDING * self.kv_bytes_per_token[layer]
            window_bytes = (CPU_BATCH + CELL_PADDING) * self.window_bytes_per_token[layer]
            overheads.append(padding_bytes + buffer_bytes + window_bytes)
        return tuple(overheads)


def is_long_enough(
    kv: Sequence[int], state: Sequence[int], windows: Sequence[int], start: int, end: int
) -> bool:
    """Whether layers [start, end) are enough for a stage.

    A hybrid's stage budgets both blocks and checkpoints, so it gets a layer of each kind; with
    windows, any two. The sequences say, in any unit, which layers have KV, state and a window.
    """
    if not any(state) or not any(kv):
        return True
    if any(windows):
        return end - start >= 2
    return any(kv[start:end]) and any(state[start:end])


def bare_state_bytes(cost: ModelCost) -> tuple[int, ...]:
    """Return each layer's state for one request, without the checkpoint that a GGUF's cost has."""
    copies = 2 if cost.gguf else 1
    return tuple(size // copies for size in cost.state_bytes or (0,) * cost.layers)


def window_bytes_per_token(cost: ModelCost) -> tuple[int, ...]:
    """Return what a token takes in each layer's sliding window; 0 for other layers."""
    layers = zip(bare_state_bytes(cost), cost.windows or (0,) * cost.layers, strict=True)
    return tuple(state // window if window else 0 for state, window in layers)


def bare_layer_sizes(cost: ModelCost) -> LayerSizes:
    """Return the sizes of one request's cache, from the cost that plans use."""
    copies = 1 if cost.is_paged else 2
    return LayerSizes(
        kv_bytes_per_token=tuple(size // copies for size in cost.kv_bytes_per_token),
        state_bytes=bare_state_bytes(cost),
        window_bytes_per_token=window_bytes_per_token(cost),
        is_paged=cost.is_paged,
        can_snapshot=cost.can_snapshot,
    )


def add_cache_reserves(cost: ModelCost) -> ModelCost:
    """Turn a cost with the bare sizes of one request's cache into the cost that plans use."""
    is_paged_hybrid = cost.is_paged and any(cost.state_bytes) and not any(cost.windows)
    sizes = LayerSizes(
        kv_bytes_per_token=cost.kv_bytes_per_token,
        state_bytes=bare_state_bytes(cost),
        window_bytes_per_token=window_bytes_per_token(cost),
        is_paged=cost.is_paged,
        can_snapshot=cost.can_snapshot or is_paged_hybrid,
    )
    return replace(
        cost,
        kv_bytes_per_token=sizes.planned_kv_bytes_per_token,
        state_bytes=sizes.planned_state_bytes,
        layer_bytes=tuple(map(operator.add, cost.layer_bytes, sizes.planned_overhead_bytes)),
        reserve_bytes=sum(sizes.planned_overhead_bytes),
        can_snapshot=sizes.can_snapshot,
    )
