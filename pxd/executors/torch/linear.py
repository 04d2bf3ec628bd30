"""Speeds up linear layers on CPUs without native 16-bit matrix multiplication.

There, PyTorch multiplies bfloat16 matrices at a seventh of its speed in float32. So the weights
are converted to float32 piece by piece. The results are the same up to rounding, since both ways
accumulate in float32.
"""

from functools import cache, partial

import torch
import torch.nn.functional as F
from torch import nn

from pxd.executors.device_speed import seconds

MIN_POSITIONS = 8
"""For fewer positions, converting the weights takes longer than it saves."""
CHUNK = 1 << 18
"""How many weights to convert at a time, so that they stay in the processor's cache."""


def linear(
    inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
) -> torch.Tensor:
    """Like `F.linear`: ``(..., in)`` by ``(out, in)`` gives ``(..., out)`` of the same dtype."""
    if is_slow(weight, inputs.numel() // inputs.shape[-1]):
        return _in_float32(inputs, weight, bias)
    return F.linear(inputs, weight, bias)


def _in_float32(
    inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
) -> torch.Tensor:
    wide = inputs.float()
    outputs = inputs.new_empty(*inputs.shape[:-1], len(weight))
    rows = max(1, CHUNK // weight.shape[1])
    for begin in range(0, len(weight), rows):
        part = slice(begin, begin + rows)
        added = None if bias is None else bias[part].float()
        outputs[..., part] = F.linear(wide, weight[part].float(), added)
    return outputs


def is_slow(tensor: torch.Tensor, positions: int) -> bool:
    """Whether to convert a `tensor` of any shape to float32, to multiply `positions` by it."""
    if positions < MIN_POSITIONS or tensor.dtype == torch.float32 or tensor.device.type != "cpu":
        return False
    return _float32_is_faster(tensor.dtype)


@cache
def _float32_is_faster(dtype: torch.dtype) -> bool:
    """Measure both with a small matrix."""
    inputs, weight = (torch.ones(rows, 1024, dtype=dtype) for rows in (4 * MIN_POSITIONS, 1024))
    wide, own = (partial(times, inputs, weight) for times in (_in_float32, F.linear))
    return min(map(seconds, [wide] * 3)) < min(map(seconds, [own] * 3))


class Linear(nn.Linear):
    """Replaces the class of a model's own linear layers."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Project ``(..., in)`` to ``(..., out)`` of the same dtype."""
        return linear(inputs, self.weight, self.bias)


def use_linear(model: nn.Module) -> None:
    """Make all plain linear layers of a model compute with `linear`."""
    for module in model.modules():
        if type(module) is nn.Linear:
            module.__class__ = Linear
