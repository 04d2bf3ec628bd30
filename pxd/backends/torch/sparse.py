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
chosen positions, int32 ``(1, n, k)``. If there are too few, the rest are -1."""


class _IndexerCache(NamedTuple):
    """The one method of transformers' `Cache` that an indexer calls."""

    store: StoreKeys

    def update_compressed_states(self, keys: torch.Tensor, *_args: Any) -> torch.Tensor:
        """See `StoreKeys` for shapes and dtypes."""
        return self.store(keys)


def route_indexers(layer: nn.Module) -> None:
    """Make a decoder layer's indexer run through `AttentionBackend.run_indexer`."""
    attention: Any = getattr(layer, "self_attn", None)
    if getattr(attention, "indexer", None) is not None:
        attention.indexer.forward = partial(_forward_per_request, attention.indexer)


def _forward_per_request(
    module: Any,
    *,
    hidden_states: torch.Tensor,
    q_resid: torch.Tensor,
    position_embeddings: tuple[torch.Tensor, torch.Tensor],
    attention_mask: torch.Tensor,
    cache: Any,
    **_kwargs: Any,
) -> torch.Tensor:
    """Replace an indexer's `forward`, and return the chosen positions of all tokens.

    `cache` is pxd's attention backend, or None in a pass without a cache.
    """
    original_forward: Callable[..., torch.Tensor] = partial(type(module).forward, module)
    if cache is None:
        return original_forward(hidden_states, q_resid, position_embeddings, attention_mask)

    def indexer(tokens: slice, seq_len: int, store: StoreKeys) -> torch.Tensor:
        # An indexer's mask counts the tokens that are no padding, before and after each position.
        counts = torch.arange(seq_len + 1, device=hidden_states.device)[None]
        return original_forward(
            hidden_states[:, tokens],
            q_resid[:, tokens],
            tuple(part[:, tokens] for part in position_embeddings),
            counts,
            cache=_IndexerCache(store),
        )

    num_tokens = hidden_states.shape[1]
    topk_indices: torch.Tensor = cache.run_indexer(module.layer_idx, indexer, num_tokens)
    return topk_indices
