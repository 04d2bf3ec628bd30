"""Runs the all-reduces of a stage's layers with the other ranks, and gathers their
logits."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from pxd.executors.group.collective import Collective, GroupBroken
from pxd.executors.group.socket_collective import SocketCollective
from pxd.executors.torch.cpu.fused import FusedAttention, FusedMLP
from pxd.executors.torch.nccl import all_reduce_tensor
from pxd.executors.torch.stage import TorchStage


class AllReduce:
    """Sums float32 ``(tokens, hidden)`` after the same modules, whichever code computes them."""

    def __init__(self, stage: TorchStage) -> None:
        """The stage's layout names modules as they were before its layers were fused."""
        self.collective: Collective | None = None
        layout, modules = stage.layout, dict(stage.model.named_modules())
        assert layout is not None
        if stage.has_lm_head:
            stage.model.lm_head.register_forward_hook(partial(self._gather, layout.vocab))
        for name in filter(modules.__contains__, layout.summed):  # without those of other stages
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

    def _gather(
        self, vocab: Sequence[slice], _module: nn.Module, _args: Any, logits: torch.Tensor
    ) -> torch.Tensor:
        """On rank 0, replace the zeros in floats ``(1, samples, vocab)`` by the others' logits."""
        link = self.collective
        if not logits.numel():
            return logits
        if not isinstance(link, SocketCollective):
            return self.of_tensor(logits)
        # An all-reduce would send four times as much over the cable.
        if link.rank:
            link.send(logits[..., vocab[link.rank]].float().contiguous().cpu().numpy().data, to=0)
            return logits
        for rank in range(1, link.size):
            part = logits[..., vocab[rank]]
            if len(data := link.receive(rank, 4 * part.numel())) < 4 * part.numel():
                raise GroupBroken(f"rank {rank} sent too few logits")
            part.copy_(torch.frombuffer(data, dtype=torch.float32).view(part.shape))
        return logits
