"""Stores KV as int8 with a scale for each 32 values, like llama.cpp's Q8_0.

A head's integers and scales are packed into one row of the model's dtype, so that the pool copies
and offloads them like any KV. A layer dequantizes its KV for each pass.

For SmolLM2-360M, `scripts/check kv_divergence` finds a mean KL divergence of 0.0014 nats from a
16-bit cache, and the same top token 97.6% of the time.
"""

import torch

from pxd.backends.torch.cache_ids import is_main_cache
from pxd.backends.torch.kv_cache import KVShape, KVShapes
from pxd.worker.loading.model_files import KV_QUANT_GROUP_SIZE, check_kv_dims


def get_quantized_kv_shapes(shapes: KVShapes, dtype: torch.dtype, *, whole_model: bool) -> KVShapes:
    """Return the shapes after `pack`. Raises `ExecutorError` if a head size cannot be quantized."""
    # In elements of `dtype`: one byte for each of a group's values, plus one element for its scale.
    packed_group_size = KV_QUANT_GROUP_SIZE // dtype.itemsize + 1
    packed = dict(shapes)
    head_dims: list[int] = []
    for cache_id, shape in shapes.items():
        if not is_main_cache(cache_id):
            continue  # The keys of a sparse-attention indexer are not quantized.
        head_dims += [shape.key_dim, shape.value_dim]
        packed[cache_id] = KVShape(
            shape.num_heads,
            key_dim=shape.key_dim // KV_QUANT_GROUP_SIZE * packed_group_size,
            value_dim=shape.value_dim // KV_QUANT_GROUP_SIZE * packed_group_size,
        )
    check_kv_dims(head_dims, whole_model=whole_model)
    return packed


def pack(floats: torch.Tensor) -> torch.Tensor:
    """Quantize ``(..., head_dim)`` to the bits of ``(..., n)``, which has the same dtype."""
    groups = floats.float().unflatten(-1, (-1, KV_QUANT_GROUP_SIZE))
    scales = (groups.abs().amax(-1) / 127).to(floats.dtype)
    # A group of zeros has the scale 0, and so gives NaN here.
    integers = (groups / scales[..., None]).nan_to_num_().round_().clamp_(-127, 127)
    as_bytes = [integers.to(torch.int8).flatten(-2), scales.contiguous().view(torch.int8)]
    return torch.cat(as_bytes, dim=-1).view(floats.dtype)


def unpack(packed: torch.Tensor) -> torch.Tensor:
    """Undo `pack`: floats ``(..., head_dim)`` of the same dtype."""
    # A row has the integers of all groups, and then one scale for each group.
    num_groups = packed.shape[-1] // (KV_QUANT_GROUP_SIZE // packed.dtype.itemsize + 1)
    integers = packed[..., :-num_groups].view(torch.int8)
    scales = packed[..., -num_groups:]
    floats = integers.to(packed.dtype).unflatten(-1, (num_groups, KV_QUANT_GROUP_SIZE))
    return floats.mul_(scales[..., None]).flatten(-2)
