"""Keeps the quantised experts of an MoE model packed.

transformers holds a layer's experts in two tensors, and its plain code for them picks one expert
after the other. `PackedExperts` replaces such a tensor, so that this code still runs.
"""

from collections.abc import Iterator, Sequence
from types import MethodType
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

from pxd.executors.torch.packed import PackedWeight, can_pack, pack
from pxd.executors.torch.repack import LazyTensors, QuantizedTensor

_PARTS = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}
_MIXTRAL_PARTS = {"gate_up_proj": ("w1", "w3"), "down_proj": ("w2",)}


class _Expert:
    """Weights whose outputs are concatenated."""

    def __init__(self, parts: Sequence[PackedWeight]) -> None:
        self.parts = parts

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, args: Any, kwargs: Any = None) -> Any:
        # Models use `@` where they hold their weights transposed.
        if function not in (F.linear, torch.Tensor.matmul) or len(args) != 2 or kwargs:
            return NotImplemented
        return torch.cat([part.linear(args[0]) for part in args[1].parts], dim=-1)


class PackedExperts:
    """One projection of all experts of a layer, made from the checkpoint's tensors in `names`."""

    _is_hf_initialized = True  # else transformers would fill it with random values

    def __init__(self, experts: Sequence[Sequence[PackedWeight]], names: Sequence[str]) -> None:
        self._experts, self.names = [_Expert(parts) for parts in experts], names

    def __getitem__(self, index: Any) -> _Expert:
        return self._experts[int(index)]

    def put_into(self, module: Any, name: str) -> None:
        """Replace a tensor of transformers' module for experts."""
        delattr(module, name)
        setattr(module, name, self)
        module.forward = MethodType(type(module).forward.__wrapped__, module)
        weights = [part for expert in self._experts for part in expert.parts]
        for weight in weights:
            weight.multiplies = True
        module.packed_weights = [*getattr(module, "packed_weights", ()), *weights]


def packable_experts(
    model: nn.Module, tensors: LazyTensors, dtype: torch.dtype, device: torch.device
) -> dict[str, PackedExperts]:
    """The experts that can stay packed, by the names of their tensors in `model`."""
    found = {}
    for path, module in model.named_modules():
        for kind in _PARTS if getattr(module, "has_gate", False) else ():
            for experts, names in _stored(module, path, kind, tensors):
                if all(can_pack(part, dtype, device) for parts in experts for part in parts):
                    packed = [[pack(part, dtype, device) for part in parts] for parts in experts]
                    found[f"{path}.{kind}"] = PackedExperts(packed, names)
    return found


def _stored(
    module: Any, path: str, kind: str, tensors: LazyTensors
) -> Iterator[tuple[list[list[Any]], list[str]]]:
    """Yield each expert's weights and their names, if the checkpoint has all in a known layout."""
    count, rows, columns = shape = [*getattr(module, kind).shape]
    whole = tensors.get(f"{path}.{kind}")
    if module.is_transposed:
        if isinstance(whole, QuantizedTensor) and whole.transposed and whole.get_shape() == shape:
            yield [[whole.expert(n)] for n in range(count)], [f"{path}.{kind}"]
        return
    mixtral = path.replace(".mlp.", ".block_sparse_moe.")
    for prefix, parts in ((path, _PARTS[kind]), (mixtral, _MIXTRAL_PARTS[kind])):
        names = [[f"{prefix}.{n}.{part}.weight" for part in parts] for n in range(count)]
        flat, each = [name for own in names for name in own], [rows // len(parts), columns]
        fit = all(name in tensors and tensors[name].get_shape() == each for name in flat)
        if fit and module.is_concatenated:
            yield [[tensors[name] for name in own] for own in names], flat
