"""Adds up the partial results of a stage's layers with those of the other ranks."""

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from pxd.executors.group.collective import Collective
from pxd.executors.torch.cpu.fused import FusedAttention, FusedMLP
from pxd.executors.torch.nccl import all_reduce_tensor


class AllReduce:
    """Sums float32 ``(tokens, hidden)`` after the same modules, whichever code computes them."""

    def __init__(self, model: nn.Module, summed: Iterable[str]) -> None:
        """`summed` names modules of the model as it was before its layers were fused."""
        self.collective: Collective | None = None
        modules = dict(model.named_modules())
        for name in filter(modules.__contains__, summed):  # without those of other stages
            parent = name.rpartition(".")[0]
            layer, _, part = parent.rpartition(".")
            if follow := getattr(modules[layer].forward, "follow", None):  # a `KernelLayer`
                follow(part, self.of_array)
            else:
                # These use the weight of their last projection, but do not call it.
                fused = isinstance(modules[parent], FusedAttention | FusedMLP)
                modules[parent if fused else name].register_forward_hook(self._after)

    def of_array(self, own: NDArray[np.float32]) -> NDArray[np.float32]:
        """The sum of all ranks' ``(tokens, hidden)``. May reuse `own`."""
        if self.collective is None:
            return own
        return self.collective.all_reduce(np.ascontiguousarray(own))

    def of_tensor(self, own: torch.Tensor) -> torch.Tensor:
        """The sum of all ranks' floats ``(..., hidden)``, in their dtype and on their device."""
        return all_reduce_tensor(self.collective, own)

    def _after(self, _module: nn.Module, _args: Any, output: Any) -> Any:
        if isinstance(output, torch.Tensor):
            return self.of_tensor(output)
        return (self.of_tensor(output[0]), *output[1:])
