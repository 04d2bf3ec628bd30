"""Runs the indexers of DeepSeek's sparse attention with transformers' code, a row at a time.

An indexer chooses the positions that each token attends to. It has keys of its own, which are
stored in the blocks like those of another layer.

transformers' indexer knows only one sequence, but a batch joins the tokens of many requests. So
`route_indexers` replaces its `forward` with `_forward`, which lets pxd's attention backend call the
original for one request's tokens (a *row*) at a time.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

Store = Callable[[torch.Tensor], torch.Tensor]
"""Stores float keys ``(1, n, dim)``, and returns all of their sequence, ``(1, seq_len, dim)``."""

Indexer = Callable[[slice, int, Store], torch.Tensor]
"""For n consecutive tokens of the batch, which end a sequence of the given length, returns the
chosen positions, int32 ``(1, n, k)``. If there are too few, some lie after their token."""


_PARTS_APART = 1 << 20
"""More than any model has layers, so that the `extra_key`s of different parts never collide."""


def extra_key(layer: int, part: int = 0) -> int:
    """Return the dictionary key for a layer's extra data.

    `part` is 0 for its indexer's cache, and 1 for its sliding window. The result is negative (`~x`
    is -x - 1), so it can share a dictionary with plain layer numbers.
    """
    return ~(layer + part * _PARTS_APART)


def layer_of(key: int) -> int:
    """Return the layer of a key, which is a layer number or an `extra_key`."""
    return key if key >= 0 else ~key % _PARTS_APART


class _IndexerCache(NamedTuple):
    """The one method of transformers' `Cache` that an indexer calls."""

    store: Store

    def update_indexer(self, keys: torch.Tensor, _layer: int) -> torch.Tensor:
        """See `Store` for shapes and dtypes."""
        return self.store(keys)


def route_indexers(layer: nn.Module) -> None:
    """Make a decoder layer's indexer run through the `index` of the pass's `AttentionBackend`."""
    attention: Any = getattr(layer, "self_attn", None)
    if getattr(attention, "indexer", None) is not None:
        attention.register_forward_pre_hook(_with_mask, with_kwargs=True)
        attention.indexer.forward = partial(_forward, attention.indexer)


def _with_mask(_module: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
    """Supply an empty mask. The model makes none for pxd's attention, but slices it anyway."""
    if kwargs["attention_mask"] is None:
        kwargs["attention_mask"] = torch.empty(1, 1, 0, 0)
    return args, kwargs


def _forward(
    module: Any,
    hidden: torch.Tensor,
    queries: torch.Tensor,
    rotation: tuple[torch.Tensor, torch.Tensor],
    mask: torch.Tensor,
    positions: torch.Tensor,
    past_key_values: Any,
) -> torch.Tensor:
    """Replace an indexer's `forward`, and return the chosen positions of all tokens.

    `past_key_values` is pxd's attention backend, or None in a pass without a cache.
    """
    original_forward: Callable[..., torch.Tensor] = partial(type(module).forward, module)
    if past_key_values is None:
        return original_forward(hidden, queries, rotation, mask, positions)

    def indexer(tokens: slice, seq_len: int, store: Store) -> torch.Tensor:
        causal = torch.arange(seq_len, device=hidden.device) <= positions[:, tokens, None]
        return original_forward(
            hidden[:, tokens],
            queries[:, tokens],
            tuple(part[:, tokens] for part in rotation),
            causal,
            positions[:, tokens],
            past_key_values=_IndexerCache(store),
        )

    chosen: torch.Tensor = past_key_values.index(module.layer_idx, indexer, hidden.shape[1])
    return chosen
