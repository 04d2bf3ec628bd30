"""Cuts a stage's tensors for one rank while they are read, one matrix at a time."""

from typing import Any

import torch
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key

from pxd.executors.protocol import ModelRefused
from pxd.executors.torch.mlx_layout import Derived
from pxd.executors.torch.repack import LazyTensor, LazyTensors, read_experts
from pxd.executors.torch.sharding import Cut, ShardLayout


def cut_tensors(tensors: LazyTensors, layout: ShardLayout, skeleton: Any) -> dict[str, LazyTensor]:
    """Cut tensors under their names in the files, before transformers renames and joins them.
    Raises `ModelRefused`."""
    made, known = dict(tensors), skeleton.state_dict()
    transforms = get_model_conversion_mapping(skeleton)
    renamings = [each for each in transforms if isinstance(each, WeightRenaming)]
    converters = [each for each in transforms if isinstance(each, WeightConverter)]
    by_source = {source: each for each in converters for source in each.source_patterns}
    for name, tensor in tensors.items():
        own, source = rename_source_key(
            name, renamings, converters, skeleton.base_model_prefix, known
        )
        if own not in known:
            own, source = name, None
        if own in layout.zeroed:
            made[name] = Derived([tensor], tensor.get_shape(), torch.zeros_like)
        elif cut := layout.cuts.get(own):
            if source is not None and known[own].ndim < 3:
                raise ModelRefused(f"{name} cannot be sharded: transformers rearranges it")
            # Most files have a tensor for each expert and projection.
            apart = source is not None and len(by_source[source].source_patterns) > 1
            made[name] = _cut(name, tensor, cut._replace(parts=1) if apart else cut)
    return made


def _cut(name: str, tensor: LazyTensor, cut: Cut) -> LazyTensor:
    shape = tensor.get_shape()
    if len(shape) < -cut.axis or shape[cut.axis] != cut.parts * cut.size:
        if len(shape) == 3 and shape[-3 - cut.axis] == cut.parts * cut.size:
            # As in Qwen3-VL's files. transformers tells by the shape, which a cut may make square.
            return _CutTensor(tensor, cut, transposed=True)
        raise ModelRefused(f"{name} cannot be sharded: its shape is not that in the model")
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
        return read_experts(self._expert, shape[0], index)

    def _expert(self, number: int) -> torch.Tensor:
        one = self._whole[number]
        return self._part(one.mT if self._transposed else one)

    def _part(self, whole: torch.Tensor) -> torch.Tensor:
        """A copy, since a view would keep the whole in memory."""
        axis = self._cut.axis
        parts = [whole.narrow(axis, span.start, span.stop - span.start) for span in self._cut.spans]
        return torch.cat(parts, axis).contiguous()
