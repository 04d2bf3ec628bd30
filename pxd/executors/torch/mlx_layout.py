"""Undoes what mlx-lm does to tensors when it converts a model, so that transformers can load them.

| mlx-lm's files | transformers' model |
| --- | --- |
| experts: `gate_proj`, `up_proj` | `gate_up_proj`; gpt-oss's is interleaved and transposed |
| latent attention: `embed_q`, `unembed_out` | `kv_b_proj` |
| `conv1d.weight` as ``(channels, kernel, 1)`` | ``(channels, 1, kernel)`` |
| Qwen3.5 and Qwen3-Next: norms with 1 added | without |

`language_model_names` has removed the prefix of multimodal models before. Tensors that fit no rule,
or have unexpected shapes, stay as they are, and the loader refuses them.
"""

import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import nn

from pxd.executors.torch.repack import Expert, LazyTensor, LazyTensors, read_experts

_INNER = "language_model.model."
_STACKED = re.compile(r"(.*\.)(?:switch_mlp|experts)\.(gate_proj|up_proj|down_proj)\.weight")
_MIXTRAL_NAMES = {"gate_proj": "w1", "down_proj": "w2", "up_proj": "w3"}
_EXPERT_PARTS = {
    "gate_up_proj": ("gate_proj", "up_proj"),
    "up_proj": ("fc1",),
    "down_proj": ("down_proj",),
}
_SHIFTED_NORMS = (
    ".input_layernorm.weight",
    ".post_attention_layernorm.weight",
    "model.norm.weight",
    ".q_norm.weight",
    ".k_norm.weight",
)
_SHIFTED_IF = {"qwen3_5": _INNER, "qwen3_5_moe": _INNER, "qwen3_next": ".switch_mlp."}
"""The families whose norms are shifted, and a part of a name that only mlx-lm's files have."""


def from_mlx(tensors: LazyTensors, model: Any, names: Collection[str]) -> dict[str, LazyTensor]:
    """Lay out a stage's `tensors` for `model`, a skeleton. `names` are those of all stages."""
    made = dict(tensors)
    for path, module in model.named_modules():
        if hasattr(module, "has_gate"):
            _join_experts(made, path, module)
        elif hasattr(module, "kv_b_proj"):
            _join_latent(made, path, [*module.kv_b_proj.weight.shape])
    sign = _SHIFTED_IF.get(model.config.model_type.removesuffix("_text"))
    shifted = sign is not None and any(sign in name for name in names)
    for name, tensor in made.items():
        shape = tensor.get_shape()
        # Where names and convolutions disagree on whether norms are shifted, shapes will not fit.
        swapped = len(shape) == 3 and (shifted if sign else shape[2] == 1)
        if shifted and name.endswith(_SHIFTED_NORMS):
            made[name] = Derived([tensor], shape, lambda weight: weight - 1)
        elif swapped and name.endswith("conv1d.weight"):
            made[name] = Derived([tensor], [shape[0], shape[2], shape[1]], lambda w: w.mT)
    return split_experts(made)


class Derived:
    """A tensor that is computed from others when it is read."""

    def __init__(
        self, parts: Sequence[LazyTensor], shape: list[int], compute: Callable[..., torch.Tensor]
    ) -> None:
        self._parts, self._shape, self._compute = parts, shape, compute

    def get_shape(self) -> list[int]:
        return self._shape

    def get_dtype(self) -> str:
        return self._parts[0].get_dtype()

    def __getitem__(self, index: Any) -> torch.Tensor:
        return self._compute(*(part[...] for part in self._parts)).contiguous()[index]


class _JoinedExperts(Derived):
    """Computed for one expert at a time, which limits memory."""

    def __getitem__(self, index: Any) -> torch.Tensor:
        def join(number: int) -> torch.Tensor:
            return self._compute(*(part[number][None] for part in self._parts))[0]

        return read_experts(join, self._shape[0], index)


def _join_experts(tensors: dict[str, LazyTensor], path: str, module: nn.Module) -> None:
    """Make the tensors of transformers' `module` for experts, which is at `path`."""
    parent = path.rpartition(".")[0]
    holders = path, f"{path}.switch_glu", f"{parent}.switch_mlp"

    def join(*parts: torch.Tensor) -> torch.Tensor:
        whole = (
            torch.cat(parts, 1) if module.is_concatenated else torch.stack(parts, 2).flatten(1, 2)
        )
        return whole.mT if module.is_transposed and whole.ndim == 3 else whole

    for name, own in module.named_parameters(recurse=False):
        kind = name.removesuffix("_bias")
        parts = ("fc2",) if kind == "down_proj" and not module.has_gate else _EXPERT_PARTS.get(kind)
        if parts is None:
            continue
        each = [*(own.mT if module.is_transposed and own.ndim == 3 else own).shape]
        each[1] //= len(parts)
        for holder in holders:
            stored = [f"{holder}.{part}.{'weight' if kind == name else 'bias'}" for part in parts]
            if all(one in tensors and tensors[one].get_shape() == each for one in stored):
                found = [*map(tensors.pop, stored)]
                tensors[f"{path}.{name}"] = _JoinedExperts(found, [*own.shape], join)


def _join_latent(tensors: dict[str, LazyTensor], path: str, shape: list[int]) -> None:
    """Make `kv_b_proj` ``(heads * (key + value), rank)`` from `embed_q` ``(heads, rank, key)`` and
    `unembed_out` ``(heads, value, rank)``."""
    stored = f"{path}.embed_q.weight", f"{path}.unembed_out.weight"
    match [tensors[name].get_shape() for name in stored if name in tensors]:
        case [[heads, rank, key], [same_heads, value, same_rank]] if (heads, rank) == (
            same_heads,
            same_rank,
        ) and [heads * (key + value), rank] == shape:
            tensors[f"{path}.kv_b_proj.weight"] = Derived(
                [*map(tensors.pop, stored)],
                shape,
                lambda keys, values: torch.cat([keys.mT, values], dim=1).flatten(0, 1),
            )


def split_experts(tensors: LazyTensors) -> dict[str, LazyTensor]:
    """Split mlx-lm's ``(experts, out, in)`` into tensors ``(out, in)`` with their original
    names, for transformers to convert."""
    made = dict(tensors)
    for name, tensor in tensors.items():
        if (match := _STACKED.fullmatch(name)) and len(tensor.get_shape()) == 3:
            del made[name]
            prefix, kind = match.groups()
            kind = _MIXTRAL_NAMES[kind] if prefix.endswith(".block_sparse_moe.") else kind
            for n in range(tensor.get_shape()[0]):
                made[f"{prefix}experts.{n}.{kind}.weight"] = Expert(tensor, n)
    return made
