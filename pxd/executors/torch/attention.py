"""Computes attention for transformers' models over KV that pxd stores itself.

A model passes its new keys and values to its cache, then calls the attention function that its
configuration names. Both lead to the same `AttentionBackend`, which knows the request of each
token.

The backend for real batches is in `paged_attention.py`. This module has the protocol, the attention
kernels, and a backend for dry runs without weights.

In shapes, n counts queries, m keys, and rows are sequences that attend independently. A *mixer* is
what a recurrent layer has in place of attention. An *indexer* chooses the k positions that a token
sees in sparse attention.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol

import torch
import torch.nn.functional as F
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from pxd.executors.torch.linear import is_slow
from pxd.executors.torch.recurrent import LayerState, Mixer, MixerCache
from pxd.executors.torch.sparse import Indexer, extra_key

NAME = "pxd"
"""The `attn_implementation` under which transformers finds `_attend`."""
MASKED = -1e30
"""Added to the scores of keys that a query must not see. Unlike -inf, it gives no NaN if those are
all keys of a piece of the context."""


Expand = Callable[[torch.Tensor, torch.Tensor], tuple[torch.Tensor, torch.Tensor]]


class AttentionParams(NamedTuple):
    """How a layer attends.

    Attributes:
        window: How many positions a token sees, including its own. None means all.
        sinks: One extra score per head, which only adds to the softmax's denominator.
        expand: For latent attention (MLA), makes keys and values from the stored latents.
        chosen: For sparse attention, the positions that each token sees, int32 ``(1, tokens, k)``.
        ahead: Within an image, how many later positions each token sees, int64 ``(tokens,)``.
    """

    scale: float | None = None
    window: int | None = None
    softcap: float | None = None
    sinks: torch.Tensor | None = None
    expand: Expand | None = None
    chosen: torch.Tensor | None = None
    ahead: torch.Tensor | None = None

    def is_causal(self, seq_len: int) -> bool:
        """Whether PyTorch's causal kernel, which stores no scores, suffices for `seq_len`."""
        plain = all(part is None for part in (self.softcap, self.sinks, self.chosen, self.ahead))
        return plain and (self.window is None or self.window >= seq_len)

    def expanded(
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

    def mix(self, layer: int, mixer: Mixer, hidden: torch.Tensor) -> torch.Tensor:
        """Run a recurrent layer's mixer on float ``(1, tokens, hidden)``; returns the same."""

    def index(self, layer: int, indexer: Indexer, count: int, /) -> torch.Tensor:
        """Run a sparse layer's indexer on all `count` tokens; returns int32 ``(1, tokens, k)``."""


class TransformersCacheShim:
    """The methods of transformers' `Cache` besides `update`. Every pass seems to start at position
    0, because the model gets its positions separately and the backend makes the masks."""

    is_compileable = False
    is_sliding = (False,)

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
        chosen=indices,
    )
    # transformers expects a batch axis, and optional attention weights.
    return backend.attend(_kv_layer(module), query, params)[None], None


def _kv_layer(module: Any) -> int:
    """Return the layer whose KV an attention module reads.

    The last layers of the small Gemma 4 store no KV. Each reads the KV of the last storing layer of
    the same type.
    """
    if not getattr(module, "is_kv_shared_layer", False):
        return int(module.layer_idx)
    config = module.config
    storing = config.layer_types[: config.num_hidden_layers - config.num_kv_shared_layers]
    return max(layer for layer, kind in enumerate(storing) if kind == module.layer_type)


ALL_ATTENTION_FUNCTIONS.register(NAME, _attend)


def attention(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    positions: torch.Tensor,
) -> torch.Tensor:
    """Attend with float queries ``(rows, heads, n, head_dim)`` to keys and values ``(rows,
    kv_heads, m, head_dim)``.

    Each query sees the keys up to its entry in `positions`, int64 ``(rows, n)``. Returns ``(rows,
    heads, n, head_dim)`` of the queries' dtype.
    """
    return _masked_attention(
        queries, keys, values, params, visible(positions, 0, keys.shape[2], params)
    )


def visible(positions: torch.Tensor, begin: int, end: int, params: AttentionParams) -> torch.Tensor:
    """Return which keys in [begin, end) the queries at int64 `positions` ``(rows, n)`` attend to,
    as bool ``(rows, n, end - begin)``."""
    key_positions = torch.arange(begin, end, device=positions.device)
    last = positions if params.ahead is None else positions + params.ahead
    mask = key_positions <= last[..., None]
    if params.window is not None:
        mask &= key_positions > positions[..., None] - params.window
    if params.chosen is not None:
        # Scatter the chosen positions into a mask with a spare column on either side. Those two
        # catch the positions outside [begin, end), and are then dropped.
        columns = (params.chosen.long() - (begin - 1)).clamp_(0, end - begin + 1)
        chosen = mask.new_zeros(*mask.shape[:2], end - begin + 2).scatter_(-1, columns, True)
        mask &= chosen[..., 1:-1]
    return mask


def causal(
    queries: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, params: AttentionParams
) -> torch.Tensor:
    """Like `attention`, with the same shapes and dtypes, for n = m queries from position 0 on."""
    num_queries = queries.shape[2]
    if params.is_causal(num_queries):
        return _plain_attention(queries, keys, values, params)
    positions = torch.arange(num_queries, device=keys.device).expand(queries.shape[0], num_queries)
    return attention(queries, keys, values, params, positions)


def _plain_attention(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    mask: torch.Tensor | None = None,
) -> torch.Tensor:
    """Compute attention without softcap and sinks. Without `mask`, it is causal."""
    dtype = queries.dtype
    if is_slow(keys, queries.shape[2]):
        queries = queries.float()
        keys = keys.float()
        values = values.float()
    if keys.is_cuda and len(keys) == 1 and queries.shape[1] != keys.shape[1]:
        # With `enable_gqa` and a mask, a GPU has only the unfused kernel. Avoid that by moving the
        # KV heads to the batch axis, each with its group of query heads.
        grouped = queries[0].unflatten(0, (keys.shape[1], -1))
        group_size = grouped.shape[1]
        keys = keys[0, :, None].expand(-1, group_size, -1, -1)
        values = values[0, :, None].expand(-1, group_size, -1, -1)
        return _plain_attention(grouped, keys, values, params, mask).flatten(0, 1)[None]
    return F.scaled_dot_product_attention(
        queries,
        keys,
        values,
        mask,
        is_causal=mask is None,
        scale=params.scale,
        enable_gqa=queries.shape[1] != keys.shape[1],
    ).to(dtype)


def _masked_attention(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    mask: torch.Tensor,
) -> torch.Tensor:
    """Compute attention; `mask` ``(rows, n, m)`` says which keys each query may attend to."""
    if params.softcap is None and params.sinks is None:
        return _plain_attention(queries, keys, values, params, mask[:, None])
    only_sinks = params.sinks if params.softcap is None else None
    if only_sinks is not None and keys.device.type == "cpu" and keys.shape == values.shape:
        return _with_sinks_on_cpu(queries, keys, values, mask, only_sinks, params.scale)
    # No fused kernel fits, so compute the scores. A sink joins the softmax as one more column.
    rows, heads, num_queries = queries.shape[:3]
    grouped_shape = rows, keys.shape[1], heads // keys.shape[1] * num_queries, -1
    scores = scores_of(queries, keys, params).masked_fill_(~mask[:, None], -torch.inf)
    if params.sinks is not None:
        sinks = params.sinks.float().reshape(1, heads, 1, 1)
        scores = torch.cat([scores, sinks.expand(*scores.shape[:-1], 1)], dim=-1)
    probabilities = scores.softmax(dim=-1)[..., : keys.shape[2]]
    return (probabilities.to(values.dtype).reshape(grouped_shape) @ values).view(
        rows, heads, num_queries, -1
    )


def scores_of(queries: torch.Tensor, keys: torch.Tensor, params: AttentionParams) -> torch.Tensor:
    """Return the float32 scores ``(rows, heads, n, m)`` of float queries ``(rows, heads, n,
    head_dim)`` and keys ``(rows, kv_heads, m, head_dim)``."""
    # The query heads of one KV head pose as a sequence, so that no key is copied for them.
    grouped = queries.reshape(*keys.shape[:2], -1, queries.shape[3])
    scale = queries.shape[-1] ** -0.5 if params.scale is None else params.scale
    scores = (grouped @ keys.mT * scale).float().view(*queries.shape[:3], -1)
    return scores if params.softcap is None else params.softcap * (scores / params.softcap).tanh_()


def _with_sinks_on_cpu(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    mask: torch.Tensor,
    sinks: torch.Tensor,
    scale: float | None,
) -> torch.Tensor:
    """Compute masked attention with float `sinks` ``(heads,)``, using the flash kernel.

    A sink only adds to the softmax's denominator, so it scales plain attention. The kernel returns
    the logarithm of that denominator.
    """
    # Leave out the keys at both ends that no query sees.
    seen = mask.flatten(0, 1).any(dim=0).nonzero()
    span = slice(int(seen[0]), int(seen[-1]) + 1)
    keys = keys[:, :, span]
    values = values[:, :, span]
    mask = mask[:, None, :, span]
    output, log_sum = flash_on_cpu(queries, keys, values, mask, scale)
    return (output * torch.sigmoid(log_sum - sinks.float()[:, None])[..., None]).to(queries.dtype)


def flash_on_cpu(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    mask: torch.Tensor | None,
    scale: float | None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Plain attention with the shapes of `attention`, and a bool `mask` ``(rows, 1, n, m)``. Also
    returns the logarithm of the softmax's denominator, float32 ``(rows, heads, n)``."""
    shape = queries.shape
    additive_mask = None
    num_queries = shape[2]
    if num_queries == 1:
        # Treat the query heads of one KV head as a sequence, so that each key is read once.
        queries = queries.reshape(shape[0], keys.shape[1], -1, shape[3])
    if is_slow(keys, num_queries):
        queries = queries.float()
        keys = keys.float()
        values = values.float()
    if mask is not None:
        lowest = max(MASKED, torch.finfo(queries.dtype).min)
        additive_mask = torch.zeros(mask.shape, dtype=queries.dtype).masked_fill_(~mask, lowest)
    output, log_sum = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
        queries, keys, values, attn_mask=additive_mask, scale=scale
    )
    return output.reshape(shape), log_sum.reshape(shape[:3])


class UncachedAttention(TransformersCacheShim):
    """The `AttentionBackend` of a dry run. It computes one sequence, and records what layers store.

    Attributes:
        shapes: (kv_heads, key head_dim, value head_dim) of each attention layer.
        params: The parameters of each attention layer.
        states: The state of each recurrent layer.
    """

    def __init__(self) -> None:
        self.shapes: dict[int, tuple[int, int, int]] = {}
        self.params: dict[int, AttentionParams] = {}
        self.states: dict[int, LayerState] = {}
        self._kv: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *_args: Any, **_kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """See `AttentionBackend.update` for shapes and dtypes."""
        self.shapes[layer] = keys.shape[1], keys.shape[3], values.shape[3]
        self._kv[layer] = keys, values
        return keys, values

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        """See `AttentionBackend.attend` for shapes and dtypes."""
        self.params[layer] = params
        keys, values = params.expanded(*self._kv[layer])
        return causal(queries, keys, values, params)[0].transpose(0, 1)

    def mix(self, layer: int, mixer: Mixer, hidden: torch.Tensor) -> torch.Tensor:
        """See `AttentionBackend.mix` for shapes and dtypes."""
        if layer in self.states:
            raise ValueError(f"layer {layer} has several recurrent parts")
        return mixer(hidden, MixerCache(self.states.setdefault(layer, {})))

    def index(self, layer: int, indexer: Indexer, count: int) -> torch.Tensor:
        """See `AttentionBackend.index` for shapes and dtypes."""

        def store(keys: torch.Tensor) -> torch.Tensor:
            self.shapes[extra_key(layer)] = 1, keys.shape[2], 0  # one head, and no values
            return keys

        return indexer(slice(0, count), count, store)
