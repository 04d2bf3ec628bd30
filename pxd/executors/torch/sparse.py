"""Runs the indexers of DeepSeek's sparse attention with transformers' code, a row at a time.

An indexer chooses the positions that each token attends to. It has keys of its own, which are
stored in the blocks like those of another layer.

transformers' indexer knows only one sequence, but a batch joins the tokens of many requests. So
`route_indexers` replaces its `forward`, and pxd's attention backend then calls the original for one
request's tokens at a time.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

StoreKeys = Callable[[torch.Tensor], torch.Tensor]
"""Stores float keys ``(1, n, dim)``, and returns all of their sequence, ``(1, seq_len, dim)``."""

Indexer = Callable[[slice, int, StoreKeys], torch.Tensor]
"""For n consecutive tokens of the batch, which end a sequence of the given length, returns the
chosen positions, int32 ``(1, n, k)``. If there are too few, some lie after their token."""


class _IndexerCache(NamedTuple):
    """The one method of transformers' `Cache` that an indexer calls."""

    store: StoreKeys

    def update_indexer(self, keys: torch.Tensor, _layer: int) -> torch.Tensor:
        """See `StoreKeys` for shapes and dtypes."""
        return self.store(keys)


def route_indexers(layer: nn.Module) -> None:
    """Make a decoder layer's indexer run through `AttentionBackend.run_indexer`."""
    attention: Any = getattr(layer, "self_attn", None)
    if getattr(attention, "indexer", None) is not None:
        attention.register_forward_pre_hook(_supply_empty_mask, with_kwargs=True)
        attention.indexer.forward = partial(_forward_per_request, attention.indexer)


def _supply_empty_mask(_module: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
    """Supply an empty mask. The model makes none for pxd's attention, but slices it anyway."""
    if kwargs["attention_mask"] is None:
        kwargs["attention_mask"] = torch.empty(1, 1, 0, 0)
    return args, kwargs


def _forward_per_request(
    module: Any,
    hidden: torch.Tensor,
    queries: torch.Tensor,
    position_embeddings: tuple[torch.Tensor, torch.Tensor],
    mask: torch.Tensor,
    positions: torch.Tensor,
    past_key_values: Any,
) -> torch.Tensor:
    """Replace an indexer's `forward`, and return the chosen positions of all tokens.

    `past_key_values` is pxd's attention backend, or None in a pass without a cache.
    """
    original_forward: Callable[..., torch.Tensor] = partial(type(module).forward, module)
    if past_key_values is None:
        return original_forward(hidden, queries, position_embeddings, mask, positions)

    def indexer(tokens: slice, seq_len: int, store: StoreKeys) -> torch.Tensor:
        causal_mask = torch.arange(seq_len, device=hidden.device) <= positions[:, tokens, None]
        return original_forward(
            hidden[:, tokens],
            queries[:, tokens],
            tuple(part[:, tokens] for part in position_embeddings),
            causal_mask,
            positions[:, tokens],
            past_key_values=_IndexerCache(store),
        )

    topk_indices: torch.Tensor = past_key_values.run_indexer(
        module.layer_idx, indexer, hidden.shape[1]
    )
    return topk_indices
