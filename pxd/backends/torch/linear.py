"""Speeds up linear layers on CPUs without native 16-bit matrix multiplication.

There, PyTorch multiplies bfloat16 matrices at a seventh of its speed in float32. So the weights
are converted to float32 piece by piece. The results are the same up to rounding, since both ways
accumulate in float32.
"""

from functools import cache, partial

import torch
import torch.nn.functional as F
from torch import nn

from pxd.worker.loading.device_speed import time_call

MIN_POSITIONS = 8
"""For fewer positions, converting the weights takes longer than it saves."""
CHUNK_ELEMENTS = 1 << 18
"""How many weights to convert at a time, so that they stay in the processor's cache."""


def linear(
    inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
) -> torch.Tensor:
    """Like `F.linear`: ``(..., in)`` by ``(out, in)`` gives ``(..., out)`` of the same dtype."""
    if should_upcast(weight, inputs.numel() // inputs.shape[-1]):
        return _linear_in_float32(inputs, weight, bias)
    return F.linear(inputs, weight, bias)


def _linear_in_float32(
    inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
) -> torch.Tensor:
    float_inputs = inputs.float()
    outputs = inputs.new_empty(*inputs.shape[:-1], len(weight))
    rows_per_chunk = max(1, CHUNK_ELEMENTS // weight.shape[1])
    for start in range(0, len(weight), rows_per_chunk):
        part = slice(start, start + rows_per_chunk)
        part_bias = None if bias is None else bias[part].float()
        outputs[..., part] = F.linear(float_inputs, weight[part].float(), part_bias)
    return outputs


def should_upcast(tensor: torch.Tensor, num_tokens: int) -> bool:
    """Whether multiplying `num_tokens` rows by `tensor` is faster in float32 than in its dtype."""
    if num_tokens < MIN_POSITIONS or tensor.dtype == torch.float32 or tensor.device.type != "cpu":
        return False
    return _float32_is_faster(tensor.dtype)


@cache
def _float32_is_faster(dtype: torch.dtype) -> bool:
    """Time a small product in `dtype` and in float32, and return whether float32 wins."""
    inputs = torch.ones(4 * MIN_POSITIONS, 1024, dtype=dtype)
    weight = torch.ones(1024, 1024, dtype=dtype)
    # On a busy machine, threads wait for each other. So take one thread's best of three runs.
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    float32_s = min(time_call(partial(_linear_in_float32, inputs, weight)) for _ in range(3))
    native_s = min(time_call(partial(F.linear, inputs, weight)) for _ in range(3))
    torch.set_num_threads(num_threads)
    return float32_s < native_s


class Linear(nn.Linear):
    """Replaces the class of a model's own linear layers."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Project ``(..., in)`` to ``(..., out)`` of the same dtype."""
        return linear(inputs, self.weight, self.bias)


def patch_linear_layers(model: nn.Module) -> None:
    """Make all plain linear layers of a model compute with `linear`."""
    for module in model.modules():
        if type(module) is nn.Linear:
            module.__class__ = Linear
