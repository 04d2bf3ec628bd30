"""Speeds up linear layers on CPUs without native 16-bit matrix multiplication.

There, PyTorch multiplies bfloat16 matrices at a seventh of its speed in float32. With AVX2, pxd's
kernel multiplies instead; elsewhere PyTorch does, by weights that are converted piece by piece. The
results are the same to rounding, since all add up in float32.
"""

from collections.abc import Iterable
from functools import cache, partial
from typing import Any, Final

import torch
import torch.nn.functional as F
from torch import nn

from pxd.executors.device_speed import seconds
from pxd.executors.fast_paths import try_fast_path
from pxd.planning.working_memory import MIN_KERNEL_HIDDEN_SIZE

MIN_POSITIONS = 8
"""For fewer positions, converting the weights takes longer than it saves."""
CHUNK = 1 << 18
"""How many weights to convert at a time, so that they stay in the processor's cache."""
DENSE_KERNEL: Final = "cpu-kernels"
TRIAL_OUTPUTS = 64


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


class KernelLinear(nn.Linear):
    """Like `Linear`, with pxd's kernel for weights of 16 bits."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Project ``(..., in)`` to ``(..., out)`` of the same dtype."""
        found = _with_kernel(inputs.reshape(-1, inputs.shape[-1]), self.weight)
        found = found if self.bias is None else found.add_(self.bias)
        return found.view(*inputs.shape[:-1], len(self.weight)).to(inputs.dtype)


def _with_kernel(rows: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    from pxd.executors.torch.cpu.kernels.dense import DenseMatrix  # which starts Numba

    return torch.from_numpy(DenseMatrix(weight).times(rows.float().contiguous().numpy()))


def use_linear(model: nn.Module) -> None:
    """Make all plain linear layers of a model compute with `linear`."""
    for module in model.modules():
        if type(module) is nn.Linear:
            module.__class__ = Linear


def use_dense_kernel(model: Any) -> None:
    """Make the `Linear` layers of a model on a CPU use pxd's kernel, where that is faster."""
    # Only AVX2 was measured. With AVX-512, AMX or Arm, PyTorch has wider or native products.
    if torch.backends.cpu.get_cpu_capability() != "AVX2":
        return
    if model.config.get_text_config().hidden_size < MIN_KERNEL_HIDDEN_SIZE:
        return
    layers = [part for part in model.modules() if type(part) is Linear and _fits(part.weight)]
    samples = {layer.weight.dtype: layer.weight[:TRIAL_OUTPUTS] for layer in layers}
    if layers and try_fast_path(DENSE_KERNEL, partial(_try_kernel, samples.values())):
        for layer in layers:
            layer.__class__ = KernelLinear


def _fits(weight: torch.Tensor) -> bool:
    return (
        weight.dtype in (torch.bfloat16, torch.float16)
        and weight.shape[1] % 8 == 0
        and weight.is_contiguous()
    )


def _try_kernel(weights: Iterable[torch.Tensor]) -> None:
    for weight in weights:
        # The kernel takes four positions at a time, and then the rest.
        inputs = torch.arange(5.0 * weight.shape[1]).cos().view(5, -1)
        wanted = F.linear(inputs, weight.float())
        if not (_with_kernel(inputs, weight) - wanted).norm() <= 1e-4 * wanted.norm():
            raise ArithmeticError("its products differ from PyTorch's")
