"""Cuts a stage's tensors for one rank while they are read, one matrix at a time."""

import re
from typing import Any

import torch

from pxd.executors.protocol import ModelRefused
from pxd.executors.torch.mlx_layout import Derived
from pxd.executors.torch.repack import LazyTensor, LazyTensors, QuantizedTensor
from pxd.executors.torch.sharding import Cut, ShardLayout

_EXPERT = re.compile(r"(.*\.experts)\.\d+\.(gate_proj|up_proj|down_proj|w[123])\.weight")


def cut_tensors(tensors: LazyTensors, layout: ShardLayout) -> dict[str, LazyTensor]:
    """Tensors that the layout does not name stay whole; if the model's are narrower, the loader
    refuses them. Raises `ModelRefused`."""
    made = dict(tensors)
    for name, tensor in tensors.items():
        if name in layout.zeroed:
            made[name] = Derived([tensor], tensor.get_shape(), torch.zeros_like)
        elif cut := layout.cuts.get(name) or _cut_of_expert(name, layout):
            made[name] = _cut(name, tensor, cut)
    return made


def _cut_of_expert(name: str, layout: ShardLayout) -> Cut | None:
    """Most files have a tensor for each expert and projection, which transformers joins."""
    if not (match := _EXPERT.fullmatch(name)):
        return None
    for path in (match[1], match[1].replace(".block_sparse_moe.", ".mlp.")):
        if down := layout.cuts.get(f"{path}.down_proj"):
            return down if match[2] in ("down_proj", "w2") else down._replace(axis=-2)
    return None


def _cut(name: str, tensor: LazyTensor, cut: Cut) -> LazyTensor:
    shape = tensor.get_shape()
    if len(shape) < -cut.axis or shape[cut.axis] != cut.parts * cut.size:
        if len(shape) == 3 and shape[-3 - cut.axis] == cut.parts * cut.size:
            # As in Qwen3-VL's files. transformers tells by the shape, which a cut may make square.
            return _CutTensor(tensor, cut, transposed=True)
        raise ModelRefused(f"{name} cannot be sharded: its shape is not that in the model")
    if isinstance(tensor, Derived) and len(shape) == 3:  # experts, of `gate_proj` and `up_proj`
        each = cut._replace(parts=cut.parts // len(tensor.parts) or 1)
        parts = [_cut(name, part, each) for part in tensor.parts]
        return Derived(parts, cut.shape(shape), tensor.compute)
    if isinstance(tensor, QuantizedTensor):
        return tensor.cut(cut.axis, cut.spans)
    return _CutTensor(tensor, cut)


class _CutTensor:
    def __init__(self, whole: LazyTensor, cut: Cut, *, transposed: bool = False) -> None:
        self._whole, self._cut, self._transposed = whole, cut, transposed

    def get_shape(self) -> list[int]:
        shape = self._whole.get_shape()
        return self._cut.shape([shape[0], shape[2], shape[1]] if self._transposed else shape)

    def get_dtype(self) -> str:
        return self._whole.get_dtype()

    def __getitem__(self, index: Any) -> torch.Tensor:
        if len(shape := self.get_shape()) < 3:
            return self._part(self._whole[...])[index]
        experts = self._expert(0).expand(shape).contiguous()
        for number in range(1, len(experts)):
            experts[number] = self._expert(number)
        return experts[index]

    def _expert(self, number: int) -> torch.Tensor:
        whole = self._whole
        one = whole.expert(number)[...] if isinstance(whole, QuantizedTensor) else whole[number]
        return self._part(one.mT if self._transposed else one)

    def _part(self, whole: torch.Tensor) -> torch.Tensor:
        """A copy, since a view would keep the whole in memory."""
        axis = self._cut.axis
        parts = [whole.narrow(axis, span.start, span.stop - span.start) for span in self._cut.spans]
        return torch.cat(parts, axis).contiguous()
