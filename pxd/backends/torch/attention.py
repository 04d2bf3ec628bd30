"""Redirects the attention of transformers' models to pxd, which stores the KV itself.

A model passes its new keys and values to its cache, then calls the attention function that its
configuration names. Both lead to the same `AttentionBackend`, which knows the request of each
token. `paged_attention.py` has the backend for real batches, and `dry_run.py` one for tracing.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol

import torch
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from pxd.backends.torch.recurrent import Mixer
from pxd.backends.torch.sparse import Indexer

ATTN_IMPLEMENTATION = "pxd"
"""The `attn_implementation` under which transformers finds `_attend`."""


ExpandLatents = Callable[[torch.Tensor, torch.Tensor], tuple[torch.Tensor, torch.Tensor]]


class AttentionParams(NamedTuple):
    """How a layer attends.

    Attributes:
        window: How many positions a token sees, including its own. None means all.
        sinks: One extra score per head, which only adds to the softmax's denominator.
        expand: For latent attention (MLA), makes keys and values from the stored latents.
        topk_indices: The positions that sparse attention selected, int32 ``(1, tokens, k)``.
        lookahead: How many later positions of its image a token sees, int64 ``(tokens,)``.
    """

    scale: float | None = None
    window: int | None = None
    softcap: float | None = None
    sinks: torch.Tensor | None = None
    expand: ExpandLatents | None = None
    topk_indices: torch.Tensor | None = None
    lookahead: torch.Tensor | None = None

    def can_use_causal_kernel(self, seq_len: int) -> bool:
        """Whether PyTorch's causal kernel, which stores no scores, suffices for `seq_len`."""
        is_plain = all(
            part is None for part in (self.softcap, self.sinks, self.topk_indices, self.lookahead)
        )
        return is_plain and (self.window is None or self.window >= seq_len)

    def expand_kv(
        self, keys: torch.Tensor, values: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Turn cached keys and values into float ``(rows, kv_heads, m, head_dim)``."""
        return (keys, values) if self.expand is None else self.expand(keys, values)


class AttentionBackend(Protocol):
    """Stores KV and computes attention during one forward pass. Also works as transformers'
    `Cache`."""

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Store float keys and values ``(1, kv_heads, tokens, head_dim)``, and return them."""

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        """For float queries ``(1, heads, tokens, head_dim)``, return ``(tokens, heads, head_dim)``
        of the same dtype."""

    def run_mixer(self, layer: int, mixer: Mixer, hidden: torch.Tensor) -> torch.Tensor:
        """Run a recurrent module, such as Mamba, on float ``(1, tokens, hidden)``."""

    def run_indexer(self, layer: int, indexer: Indexer, num_tokens: int, /) -> torch.Tensor:
        """Select the positions for sparse attention, int32 ``(1, num_tokens, k)``."""


class TransformersCacheShim:
    """The methods of transformers' `Cache` besides `update`. Every pass seems to start at position
    0, because the model gets its positions separately and the backend makes the masks."""

    is_compileable = False
    is_sliding = (False,)
    layers = ()

    def get_seq_length(self, *_args: Any, **_kwargs: Any) -> int:
        return 0

    def get_query_offset(self, *_args: Any, **_kwargs: Any) -> int:
        return 0

    def get_mask_sizes(self, positions: int, *_args: Any, **_kwargs: Any) -> tuple[int, int]:
        return positions, 0

    def get_max_cache_shape(self, *_args: Any, **_kwargs: Any) -> int:
        return -1  # unlimited


_backend: ContextVar[AttentionBackend | None] = ContextVar("attention_backend")


@contextmanager
def attention_backend(backend: AttentionBackend | None) -> Iterator[None]:
    """Route attention to `backend` within the context. None means the model's own code."""
    token = _backend.set(backend)
    try:
        yield
    finally:
        _backend.reset(token)


def _attend(
    module: Any,
    query: torch.Tensor,
    _key: torch.Tensor,
    _value: torch.Tensor,
    _mask: torch.Tensor | None = None,
    scaling: float | None = None,
    sliding_window: int | None = None,
    softcap: float | None = None,
    s_aux: torch.Tensor | None = None,
    indices: torch.Tensor | None = None,
    **_kwargs: Any,
) -> tuple[torch.Tensor, None]:
    """Pass a call from transformers to the current backend, which already has the KV."""
    backend = _backend.get()
    if backend is None:
        raise RuntimeError("no attention backend is set for this pass")
    expand = getattr(module, "expand_kv", None)
    # transformers calls the sinks `s_aux`, and the indexer's choice `indices`.
    params = AttentionParams(
        scale=scaling,
        window=sliding_window or None,
        softcap=softcap,
        sinks=s_aux,
        expand=expand,
        topk_indices=indices,
    )
    # transformers expects a batch axis, and optional attention weights.
    return backend.attend(_find_kv_source_layer(module), query, params)[None], None


def _find_kv_source_layer(module: Any) -> int:
    """Return the layer whose KV an attention module reads.

    The last layers of the small Gemma 4 store no KV. Each reads the KV of the last storing layer of
    the same type.
    """
    if not getattr(module, "is_kv_shared_layer", False):
        return int(module.layer_idx)
    config = module.config
    storing = config.layer_types[: config.num_hidden_layers - config.num_kv_shared_layers]
    return max(layer for layer, kind in enumerate(storing) if kind == module.layer_type)


ALL_ATTENTION_FUNCTIONS.register(ATTN_IMPLEMENTATION, _attend)
