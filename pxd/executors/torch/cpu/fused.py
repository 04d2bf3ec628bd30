"""Computes the layers of common models with fewer operations than transformers' code.

For one position of a small model, starting an operation takes longer than computing it.
"""

from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

from pxd.executors.fast_paths import use_fast_path
from pxd.executors.torch.attention import AttentionParams
from pxd.executors.torch.cpu.linear import KernelLinear, linear

FAMILIES = ("Llama", "Mistral", "Qwen2", "Qwen2_5_VL", "Qwen3", "Qwen3VLText")
"""Their layers compute the same, but for norms of queries and keys, and for sliding windows."""


def _family_of(model: nn.Module) -> str:
    """How the names of the classes of a model's layers begin, if it is of a usual kind."""
    kind = type(model).__name__.removesuffix("ForCausalLM").removesuffix("ForConditionalGeneration")
    return f"{kind}Text" if kind.startswith("Qwen3VL") else kind


def fuse(model: Any) -> None:
    """Replace the parts of all layers, if the model is of a known family."""
    kind = _family_of(model)
    if kind not in FAMILIES or not use_fast_path("fused-layers"):
        return
    parts = {
        "RMSNorm": FusedRMSNorm,
        "RotaryEmbedding": FusedRotaryEmbedding,
        "Attention": FusedAttention,
        "MLP": FusedMLP,
    }
    replacements = {f"{kind}{part}": make for part, make in parts.items()}
    replaced: set[nn.Module] = set()
    for layer in model.get_decoder().layers:
        if type(layer).__name__ == f"{kind}DecoderLayer" and _fits_kernels(layer):
            from pxd.executors.torch.cpu.kernel_layer import KernelLayer  # which starts Numba

            layer.forward = KernelLayer(layer, attention_params(layer.self_attn))
            replaced.update(layer.modules())
    if isinstance(model.lm_head, KernelLinear):
        model.get_decoder().norm.float()  # Logits in bfloat16 would have steps of an eighth.
    # Only their names: the modules themselves would keep memory that `MergedLinear` gives back.
    known = [
        name
        for name, part in model.named_modules()
        if type(part).__name__ in replacements and part not in replaced
    ]
    for name in known:
        own = model.get_submodule(name)
        model.set_submodule(name, replacements[type(own).__name__](own))


def _fits_kernels(layer: Any) -> bool:
    """Whether `KernelLayer` can compute the layer."""
    linears = (part for part in layer.modules() if isinstance(part, nn.Linear))
    return (
        layer.mlp.config.hidden_act == "silu"
        and layer.self_attn.head_dim in range(16, 513, 16)
        and all(isinstance(part, KernelLinear) for part in linears)
    )


def attention_params(attention: Any) -> AttentionParams:
    """How a layer of these families attends."""
    # Mistral's layers ask the configuration.
    has_window = attention.config if type(attention).__name__ == "MistralAttention" else attention
    return AttentionParams(attention.scaling, getattr(has_window, "sliding_window", None) or None)


class FusedRMSNorm(nn.Module):
    """RMSNorm as one `layer_norm`."""

    def __init__(self, own: Any) -> None:
        super().__init__()
        self.weight = own.weight
        self._twice = _frozen(torch.cat([own.weight, own.weight]))
        self._epsilon = own.variance_epsilon

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Normalise ``(..., n)``; the result has the weight's dtype."""
        hidden = hidden.to(self.weight.dtype)
        # PyTorch has one operation only for norms that take the mean away first. With the negated
        # values beside them, the mean is 0.
        size = hidden.shape[-1]
        both = torch.cat([hidden, -hidden], dim=-1)
        return F.layer_norm(both, (2 * size,), self._twice, None, self._epsilon)[..., :size]


class FusedRotaryEmbedding(nn.Module):
    """Makes cosines and sines for `FusedAttention`, once for all layers."""

    def __init__(self, own: nn.Module) -> None:
        super().__init__()
        self._own = own

    def forward(self, *args: Any, **kwargs: Any) -> tuple[torch.Tensor, torch.Tensor]:
        """Return cosines and sines ``(1, positions, 1, head_dim)``, in the model's dtype."""
        cosines, sines = self._own(*args, **kwargs)
        left, right = sines.chunk(2, dim=-1)
        return cosines[:, :, None], torch.cat([-left, right], dim=-1)[:, :, None]


class MergedLinear(nn.Module):
    """Linear layers with the same input, as one where their weights allow that."""

    def __init__(self, *layers: nn.Linear) -> None:
        super().__init__()
        weights, biases = (
            [getattr(layer, kind) for layer in layers] for kind in ("weight", "bias")
        )
        if len({weight.dtype for weight in weights}) == len({bias is None for bias in biases}) == 1:
            layers = layers[:1]
            layers[0].weight = _frozen(torch.cat(weights))
            layers[0].bias = None if biases[0] is None else _frozen(torch.cat(biases))
        self.parts = nn.ModuleList(layers)
        self._weights = [(layer.weight, layer.bias) for layer in layers]

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Project ``(..., in)`` to ``(..., sum of outputs)`` of the same dtype."""
        parts = [linear(inputs, weight, bias) for weight, bias in self._weights]
        return parts[0] if len(parts) == 1 else torch.cat(parts, dim=-1)


def _frozen(hidden: torch.Tensor) -> nn.Parameter:
    return nn.Parameter(hidden, requires_grad=False)


class FusedAttention(nn.Module):
    """Attention with RoPE and merged QKV projections."""

    def __init__(self, own: Any) -> None:
        super().__init__()
        self._layer, self._head_dim = own.layer_idx, own.head_dim
        self._queries = own.q_proj.weight.shape[0] // own.head_dim
        self._keys = own.k_proj.weight.shape[0] // own.head_dim
        self._project = MergedLinear(own.q_proj, own.k_proj, own.v_proj)
        self.o_proj = own.o_proj
        self.q_norm: nn.Module | None = getattr(own, "q_norm", None)
        self.k_norm: nn.Module | None = getattr(own, "k_norm", None)
        self._params = attention_params(own)

    def forward(
        self, hidden_states: torch.Tensor, position_embeddings: Any, past_key_values: Any, **_: Any
    ) -> tuple[torch.Tensor, None]:
        """Takes and returns ``(1, positions, hidden)`` in the model's dtype."""
        heads = self._project(hidden_states).view(1, hidden_states.shape[1], -1, self._head_dim)
        end = self._queries + self._keys
        rotated = self._rotate(heads[:, :, :end], position_embeddings)
        rotated, values = rotated.transpose(1, 2), heads[:, :, end:].transpose(1, 2)
        past_key_values.update(rotated[:, self._queries :], values, self._layer)
        found = past_key_values.attend(self._layer, rotated[:, : self._queries], self._params)
        return linear(found.reshape(1, len(found), -1), self.o_proj.weight, self.o_proj.bias), None

    def _rotate(self, heads: torch.Tensor, position_embeddings: Any) -> torch.Tensor:
        """Normalise and rotate queries and keys, ``(1, positions, heads, head_dim)``."""
        cosines, sines = position_embeddings
        if self.q_norm is not None and self.k_norm is not None:
            queries, keys = heads.split((self._queries, self._keys), dim=2)
            heads = torch.cat([self.q_norm(queries), self.k_norm(keys)], dim=2)
        return torch.addcmul(heads * cosines, heads.roll(self._head_dim // 2, -1), sines)


class FusedMLP(nn.Module):
    """A gated MLP whose gate and up projections are merged."""

    def __init__(self, own: Any) -> None:
        super().__init__()
        self._project = MergedLinear(own.gate_proj, own.up_proj)
        self.act_fn, self.down_proj = own.act_fn, own.down_proj

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Takes and returns ``(..., hidden)`` in the model's dtype."""
        both = self._project(hidden)
        gate, inner = both.view(*both.shape[:-1], 2, -1).unbind(-2)
        return linear(self.act_fn(gate) * inner, self.down_proj.weight, self.down_proj.bias)
