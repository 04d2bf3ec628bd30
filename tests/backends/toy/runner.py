"""Runs batches in float32, over a paged KV cache."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import DType
from pxd.worker.kv_cache.paged import PagedKVCache
from pxd.worker.loading.model_files import check_skip
from pxd.worker.runner import ForwardBatch, ForwardOutput, RunnerConfig
from pxd.worker.sampling.numpy_ops import Array, NumpyOps
from tests.backends.toy.tensors import from_wire, to_wire


class ToyKVCache(PagedKVCache):
    def __init__(self, num_blocks: int, layers: int, kv_heads: int, head_dim: int) -> None:
        super().__init__(num_blocks)
        self.kv = np.zeros((num_blocks + 1, BLOCK_TOKENS, layers, 2, kv_heads, head_dim), "f4")

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        sources, targets = np.array(pairs).T
        self.kv[targets] = self.kv[sources]


class ToyRunner:
    """Implements `pxd.worker.runner.ModelRunner`."""

    ops = NumpyOps()
    to_wire = staticmethod(to_wire)

    def __init__(self, hf: Any, weights: dict[str, Array], layers: range, num_blocks: int) -> None:
        self._hf, self._weights, self._loaded, self._layers = hf, weights, layers, layers
        first, last = layers.start == 0, layers.stop == hf.num_hidden_layers
        self.config = RunnerConfig(first, last, hf.vocab_size, hidden_bytes=4 * hf.hidden_size)
        self.kv_cache = ToyKVCache(num_blocks, len(layers), hf.num_key_value_heads, hf.head_dim)

    def input_width(self, dtype: DType) -> int:
        return self._hf.hidden_size

    @np.errstate(all="ignore")  # The engine reports values that are not finite.
    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        weights, x = self._weights, self._inputs(batch)
        for layer in self._layers:
            name = f"model.layers.{layer}."
            x = x + self._attention(self._norm(x, name + "input_layernorm"), layer, batch)
            normed = self._norm(x, name + "post_attention_layernorm")
            gate, up = (self._linear(normed, f"{name}mlp.{part}_proj") for part in ("gate", "up"))
            x = x + self._linear(gate / (1 + np.exp(-gate)) * up, name + "mlp.down_proj")
        if not self.config.last:
            return ForwardOutput(x)
        x = self._norm(x, "model.norm")
        lm_head = "lm_head" if "lm_head.weight" in weights else "model.embed_tokens"
        by_row = dict(enumerate(np.split(x, batch.query_start_loc[1:-1])))
        return ForwardOutput(self._linear(x[batch.logits_indices], lm_head), by_row)

    def _inputs(self, batch: ForwardBatch) -> Array:
        x = from_wire(batch.inputs, batch.body)
        return self._weights["model.embed_tokens.weight"][x] if self.config.first else x

    def _attention(self, x: Array, layer: int, batch: ForwardBatch) -> Array:
        name, head_dim = f"model.layers.{layer}.self_attn.", self._hf.head_dim
        q, k, v = (self._linear(x, f"{name}{n}_proj").reshape(len(x), -1, head_dim) for n in "qkv")
        if self._hf.model_type == "qwen3":
            q, k = self._norm(q, name + "q_norm"), self._norm(k, name + "k_norm")
        q, k = self._rope(q, batch.positions), self._rope(k, batch.positions)
        cache = self.kv_cache.kv[:, :, layer - self._loaded.start]
        cache[np.divmod(batch.slot_mapping, BLOCK_TOKENS)] = np.stack([k, v], axis=1)
        output = np.empty_like(q)
        for row, seq_len in enumerate(batch.seq_lens):
            tokens, positions = slice(*batch.query_start_loc[row : row + 2]), np.arange(seq_len)
            kv = cache[batch.block_tables[row, positions // BLOCK_TOKENS], positions % BLOCK_TOKENS]
            keys, values = kv.repeat(q.shape[1] // k.shape[1], axis=2).swapaxes(0, 1)
            scores = np.einsum("qhd,khd->hqk", q[tokens], keys) * head_dim**-0.5
            scores = np.where(positions <= batch.positions[tokens, None], scores, -np.inf)
            scores = np.exp(scores - scores.max(-1, keepdims=True))
            probabilities = scores / scores.sum(-1, keepdims=True)
            output[tokens] = np.einsum("hqk,khd->qhd", probabilities, values)
        return self._linear(output.reshape(len(x), -1), name + "o_proj")

    def _rope(self, x: Array, positions: Array) -> Array:
        half = x.shape[-1] // 2
        angles = positions[:, None, None] * self._hf.rope_theta ** (-np.arange(half) / half)
        cos, sin = np.cos(angles).astype("f4"), np.sin(angles).astype("f4")
        a, b = x[..., :half], x[..., half:]
        return np.concatenate([a * cos - b * sin, b * cos + a * sin], axis=-1)

    def _norm(self, x: Array, name: str) -> Array:
        rms = np.sqrt((x * x).mean(-1, keepdims=True) + self._hf.rms_norm_eps)
        return x / rms * self._weights[name + ".weight"]

    def _linear(self, x: Array, name: str) -> Array:
        return x @ self._weights[name + ".weight"].T

    def skip_to(self, layer: int) -> None:
        check_skip(tuple(self._loaded), self._loaded.start, self._loaded.stop, layer)
        self._layers = range(layer, self._loaded.stop)

    def deterministic(self) -> AbstractContextManager[None]:
        return nullcontext()
