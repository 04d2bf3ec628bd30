"""Gives the tensors of DeepSeek V4, GLM-5.3 and Qwen3.8-Flash-Next the names that they have in
transformers' models, from their makers' files or from mlx-vlm's copies.

transformers would rename the makers' by itself, but only after pxd has looked for the quantised
weights that can stay packed.
"""

import re
from typing import Any

from transformers.conversion_mapping import get_checkpoint_conversion_mapping
from transformers.core_model_loading import WeightRenaming

from pxd.executors.torch.mlx_layout import Derived
from pxd.executors.torch.repack import LazyTensor, LazyTensors, QuantizedTensor

_FAMILIES = ("deepseek_v4", "glm5_next", "qwen4_exp_text")
_PREFIX = re.compile(r"^(model\.|language_model\.)+")
_RENAMED = {
    "hc_head.fn": "hc_head.hc_fn",
    "hc_head.base": "hc_head.hc_base",
    "hc_head.scale": "hc_head.hc_scale",
    ".qkv_conv.conv.": ".conv1d.",
    ".ngram_embedding.shards.": ".ngram_embedding.shard_",
}
_FUSED = {
    "qkv_proj": ("q_proj", "k_proj", "v_proj"),
    "fbg_a_proj": ("forget_gate.f_a_proj", "b_proj", "g_a_proj"),
    "qkv_a_proj": ("q_a_proj", "kv_a_proj_with_mqa"),
    "gate_up_proj": ("gate_proj", "up_proj"),
}
"""The projections whose rows mlx-vlm concatenates."""


def from_vlm(tensors: LazyTensors, model: Any) -> dict[str, LazyTensor]:
    """Name `tensors` for `model`, a skeleton. Those of other families stay as they are."""
    if model.config.model_type not in _FAMILIES:
        return dict(tensors)
    shapes = {name: [*tensor.shape] for name, tensor in model.state_dict().items()}
    body = next(name for name in shapes if ".layers." in name).partition("layers.")[0]
    transforms = get_checkpoint_conversion_mapping(model.config.model_type)
    renamings = [each for each in transforms if type(each) is WeightRenaming]
    made: dict[str, LazyTensor] = {}
    for stored, tensor in tensors.items():
        name = _PREFIX.sub("", stored)
        for renaming in renamings:
            name, _ = renaming.rename_source_key(name)
        for old, new in _RENAMED.items():
            name = name.replace(old, new)
        name = name if name.startswith("lm_head.") else body + name
        if name.endswith(".o_a_proj.weight"):
            # mlx-vlm has an axis for its groups. It cannot stay packed: the model slices it.
            *groups, rows, columns = tensor.get_shape()
            shape = [groups[0] * rows if groups else rows, columns]
            tensor = Derived([tensor], shape, lambda weight: weight.flatten(0, -2))
        made |= _unfused(name, tensor, shapes) or {name: tensor}
    return made


def _unfused(name: str, tensor: LazyTensor, shapes: dict[str, list[int]]) -> dict[str, LazyTensor]:
    """The parts of a fused weight; none if it is not one, or if they do not add up to it."""
    parent, _, fused = name.removesuffix(".weight").rpartition(".")
    names = [f"{parent}.{part}.weight" for part in _FUSED.get(fused, ())]
    if not names or not shapes.keys() >= {*names}:
        return {}
    parts: dict[str, LazyTensor] = {}
    start = 0
    for part in names:
        rows = slice(start, start := start + shapes[part][0])
        if isinstance(tensor, QuantizedTensor) and tensor.by_rows:
            parts[part] = tensor.rows(rows)
        else:
            parts[part] = Derived([tensor], shapes[part], lambda weight, rows=rows: weight[rows])
    return parts if tensor.get_shape() == [start, *shapes[names[0]][1:]] else {}
