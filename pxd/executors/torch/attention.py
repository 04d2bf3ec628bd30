"""Computes attention for transformers' models over KV that pxd stores itself.

A model passes its new keys and values to its cache, then calls the attention function that its
configuration names. Both lead to the same `AttentionBackend`, which knows whose positions they are.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol

import torch
import torch.nn.functional as F
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from pxd.executors.torch.cpu.linear import is_slow

NAME = "pxd"
MAX_SCORES = 1 << 28
"""The most that heads times positions times context may be: attention scores then take 1 GiB."""


Expand = Callable[[torch.Tensor, torch.Tensor], tuple[torch.Tensor, torch.Tensor]]


class AttentionParams(NamedTuple):
    """How a layer attends. `window` is the number of positions it sees, including its own; None is
    all. `expand` makes keys and values from a smaller form that is stored (MLA)."""

    scale: float | None = None
    window: int | None = None
    softcap: float | None = None
    sinks: torch.Tensor | None = None
    expand: Expand | None = None

    def expanded(
        self, keys: torch.Tensor, values: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        return (keys, values) if self.expand is None else self.expand(keys, values)


class AttentionBackend(Protocol):
    """Keeps keys and values during one forward pass. Also works as transformers' `Cache`."""

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Keep ``(1, heads, positions, numbers)`` of each, and return what attention gets."""

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        """For queries ``(1, heads, positions, numbers)`` return ``(positions, heads, numbers)``."""


class TransformersCacheShim:
    """Answers what models ask a cache besides `update`. Every pass seems to start at position 0,
    because the model gets its positions separately and the keeper makes the masks."""

    is_compileable = False
    is_sliding = (False,)

    def get_seq_length(self, *_args: Any, **_kwargs: Any) -> int:
        return 0

    def get_query_offset(self, *_args: Any, **_kwargs: Any) -> int:
        return 0

    def get_mask_sizes(self, positions: int, *_args: Any, **_kwargs: Any) -> tuple[int, int]:
        return positions, 0

    def get_max_cache_shape(self, *_args: Any, **_kwargs: Any) -> int:
        return -1


_backend: ContextVar[AttentionBackend | None] = ContextVar("keeper")


@contextmanager
def attention_backend(backend: AttentionBackend | None) -> Iterator[None]:
    """Make models compute attention with `backend` meanwhile; None means their own attention."""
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
    **_kwargs: Any,
) -> tuple[torch.Tensor, None]:
    backend = _backend.get()
    if backend is None:
        raise RuntimeError("no keeper is set for the keys and values of this pass")
    expand = getattr(module, "expand_kv", None)
    params = AttentionParams(scaling, sliding_window or None, softcap, s_aux, expand)
    return backend.attend(module.layer_idx, query, params)[None], None


ALL_ATTENTION_FUNCTIONS.register(NAME, _attend)


def attention(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    last: torch.Tensor,
) -> torch.Tensor:
    """Compute attention of ``(rows, heads, n, numbers)`` to ``(rows, kv heads, m, numbers)``.

    Query i of a row is at position ``last[row, i]`` and sees the keys up to there. Returns ``(rows,
    heads, n, numbers)``. Memory is bounded, however long the rows are.
    """
    rows, heads, count = queries.shape[:3]
    most = max(1, MAX_SCORES // (rows * heads * keys.shape[2]))
    place = torch.arange(keys.shape[2], device=keys.device)
    parts = []
    for begin in range(0, count, most):
        some = last[:, begin : begin + most, None]
        sees = place <= some
        if params.window is not None:
            sees &= place > some - params.window
        parts.append(_masked(queries[:, :, begin : begin + most], keys, values, params, sees))
    return parts[0] if len(parts) == 1 else torch.cat(parts, dim=2)


def causal(
    queries: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, params: AttentionParams
) -> torch.Tensor:
    """Compute attention for as many queries as keys, from position 0 on."""
    count = queries.shape[2]
    plain = params.softcap is None and params.sinks is None
    if plain and (params.window is None or params.window >= count):
        return _plain(queries, keys, values, params)
    last = torch.arange(count, device=keys.device).expand(queries.shape[0], count)
    return attention(queries, keys, values, params, last)


def _plain(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    sees: torch.Tensor | None = None,
) -> torch.Tensor:
    """Compute attention without softcap and sinks. Without `sees`, it is causal."""
    kind = queries.dtype
    if is_slow(keys, queries.shape[2]):
        queries, keys, values = queries.float(), keys.float(), values.float()
    return F.scaled_dot_product_attention(
        queries,
        keys,
        values,
        sees,
        is_causal=sees is None,
        scale=params.scale,
        enable_gqa=queries.shape[1] != keys.shape[1],
    ).to(kind)


def _masked(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    params: AttentionParams,
    sees: torch.Tensor,
) -> torch.Tensor:
    """Compute attention; `sees` ``(rows, n, m)`` says which keys each query may attend to."""
    if params.softcap is None and params.sinks is None:
        return _plain(queries, keys, values, params, sees[:, None])
    heads, grouped = queries.shape[1], queries.shape[1] // keys.shape[1]
    keys = keys.repeat_interleave(grouped, dim=1)
    values = values.repeat_interleave(grouped, dim=1)
    scale = queries.shape[-1] ** -0.5 if params.scale is None else params.scale
    scores = (queries @ keys.transpose(-1, -2) * scale).float()
    if params.softcap is not None:
        scores = params.softcap * torch.tanh(scores / params.softcap)
    scores = scores.masked_fill(~sees[:, None], -torch.inf)
    if params.sinks is not None:
        sinks = params.sinks.float().reshape(1, heads, 1, 1)
        scores = torch.cat([scores, sinks.expand(*scores.shape[:-1], 1)], dim=-1)
    shares = scores.softmax(dim=-1)[..., : keys.shape[2]]
    return shares.to(values.dtype) @ values


class UncachedAttention(TransformersCacheShim):
    """Computes one sequence in one pass, and remembers only the shape of a position's KV.

    `shapes` has (heads, key numbers, value numbers) for each layer.
    """

    def __init__(self) -> None:
        self.shapes: dict[int, tuple[int, int, int]] = {}
        self._given: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *_args: Any, **_kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        self.shapes[layer] = keys.shape[1], keys.shape[3], values.shape[3]
        self._given[layer] = keys, values
        return keys, values

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        keys, values = params.expanded(*self._given[layer])
        return causal(queries, keys, values, params)[0].transpose(0, 1)
