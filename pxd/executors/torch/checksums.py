"""Computes checksums of a stage's weights where they lie, in the device's memory."""

import math
import zlib

import torch
from torch import nn

from pxd.executors.self_check import WORDS_PER_SUM
from pxd.executors.torch.packed import packed_in


def weights_of(model: nn.Module) -> dict[str, torch.Tensor]:
    """All weights in memory, by name, in their own shapes and dtypes. Buffers are left out: models
    may change them."""
    found: dict[str, torch.Tensor] = dict(model.named_parameters())
    for name, module in model.named_modules():
        if not any(module.children()) or hasattr(module, "packed_weights"):
            parts = (part for weight in packed_in(module) for part in weight.in_memory())
            found |= {f"{name}.packed.{number}": part for number, part in enumerate(parts)}
    return {name: tensor for name, tensor in found.items() if tensor.numel() and not tensor.is_meta}


def checksum(tensor: torch.Tensor) -> int:
    """A CRC of the bits of a tensor of any shape and dtype."""
    # In the order of memory, so that transposed weights are not copied.
    order = sorted(range(tensor.ndim), key=tensor.stride, reverse=True)
    words = tensor.detach().permute(order).reshape(-1).view(torch.uint8)
    if len(words) % 8 == 0 and words.storage_offset() % 8 == 0:
        words = words.view(torch.int64)
    sums = words.view(-1, math.gcd(len(words), WORDS_PER_SUM)).sum(dim=1, dtype=words.dtype)
    return zlib.crc32(sums.cpu().numpy().data)
