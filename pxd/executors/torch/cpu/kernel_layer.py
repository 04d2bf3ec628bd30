"""Runs a decoder layer on a CPU in float32, with pxd's compiled kernels."""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch

from pxd.executors.torch.attention import AttentionParams
from pxd.executors.torch.cpu.kernels.dense import DenseMatrix
from pxd.executors.torch.cpu.kernels.layer_parts import attend, rms_norm, rotate, silu_and_mul
from pxd.executors.torch.paged_attention import PagedAttention

MAX_QUERY_LEN, MAX_CONTEXT_LEN = 8, 192
"""PyTorch's attention reads each key once, but is slow to start. It pays for more than
`MAX_QUERY_LEN` new positions of a request that is longer than `MAX_CONTEXT_LEN`."""


class KernelLayer:
    """Replaces the `forward` of a layer of the families in `fused`."""

    def __init__(self, layer: Any, params: AttentionParams) -> None:
        own, mlp = layer.self_attn, layer.mlp
        self._layer, self._head_dim, self._params = own.layer_idx, own.head_dim, params
        self._first_norm = _norm(layer.input_layernorm)
        self._second_norm = _norm(layer.post_attention_layernorm)
        queries, keys = (part.out_features // own.head_dim for part in (own.q_proj, own.k_proj))
        self._queries, self._keys = slice(queries), slice(queries, queries + keys)
        self._head_norms = []
        if hasattr(own, "q_norm"):
            self._head_norms = [(self._queries, _norm(own.q_norm)), (self._keys, _norm(own.k_norm))]
        self._project, self._out = _linear(own.q_proj, own.k_proj, own.v_proj), _linear(own.o_proj)
        self._up, self._down = _linear(mlp.gate_proj, mlp.up_proj), _linear(mlp.down_proj)

    def follow(self, part: str, then: Callable[[np.ndarray], np.ndarray]) -> None:
        """Pass float32 outputs ``(positions, hidden)`` of `self_attn` or `mlp` through `then`."""
        name = {"self_attn": "_out", "mlp": "_down"}[part]
        own = getattr(self, name)
        setattr(self, name, lambda inputs: then(own(inputs)))

    def __call__(
        self,
        hidden_states: torch.Tensor,
        position_embeddings: Any,
        past_key_values: PagedAttention,
        **_: Any,
    ) -> torch.Tensor:
        """Takes ``(1, positions, hidden)``, and returns the same shape in float32."""
        hidden = hidden_states.float().numpy()[0]
        heads = self._project(self._first_norm(hidden)).reshape(len(hidden), -1, self._head_dim)
        for some, norm in self._head_norms:
            heads[:, some] = norm(heads[:, some])
        rotate(heads, self._keys.stop, *_angles(*position_embeddings, self._head_dim))
        hidden = hidden + self._out(self._attend(heads, past_key_values).reshape(len(hidden), -1))
        hidden += self._down(silu_and_mul(self._up(self._second_norm(hidden))))
        return torch.from_numpy(hidden[None])

    def _attend(self, heads: np.ndarray, rows: PagedAttention) -> Any:
        plain = not (rows.kv_cache.quantized or rows.is_window(self._layer))
        if (
            plain
            and rows.kv_cache.dtype.itemsize == 2
            and (rows.max_query_len <= MAX_QUERY_LEN or rows.max_seq_len <= MAX_CONTEXT_LEN)
        ):
            return attend(heads, rows, self._layer, self._params)
        new = torch.from_numpy(heads[None]).to(rows.kv_cache.dtype).transpose(1, 2)
        rows.update(new[:, self._keys], new[:, self._keys.stop :], self._layer)
        found = rows.attend(self._layer, new[:, self._queries], self._params)
        return found.float().contiguous().numpy()


@lru_cache(maxsize=1)
def _angles(cosines: torch.Tensor, sines: torch.Tensor, head_dim: int) -> list[np.ndarray]:
    """Convert the result of `fused.FusedRotaryEmbedding` for `rotate`, once for all layers of a
    pass."""
    # The halves are alike, but for the sign of the first one.
    halves = (part.view(part.shape[1], 2, head_dim // 2)[:, 1] for part in (cosines, sines))
    return [half.float().contiguous().numpy() for half in halves]


def _norm(own: Any) -> Any:
    return partial(rms_norm, weight=own.weight.float().numpy(), epsilon=own.variance_epsilon)


def _linear(*layers: Any) -> Any:
    """Make one function of linear layers with the same input; all have a bias, or none."""
    parts = _matrices(layers)
    if len(parts) == 1 and layers[0].bias is None:
        return parts[0].times
    biases = [layer.bias for layer in layers if layer.bias is not None]
    bias = torch.cat(biases).float().numpy() if biases else 0
    return lambda inputs: np.concatenate([part.times(inputs) for part in parts], axis=1) + bias


def _matrices(layers: Sequence[Any]) -> list[DenseMatrix]:
    """The weights of linear layers for their kernel: as one, if they have the same dtype."""
    weights = [layer.weight for layer in layers]
    if len(weights) > 1 and len({weight.dtype for weight in weights}) == 1:
        weights = [torch.cat(weights)]
        parts = weights[0].split([layer.out_features for layer in layers])
        for layer, part in zip(layers, parts, strict=True):
            layer.weight.data = part
    return [*map(DenseMatrix, weights)]
