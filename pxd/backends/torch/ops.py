"""Implements the sampler's array functions with PyTorch."""

from collections.abc import Callable
from typing import Any

import torch
from numpy.typing import NDArray

from pxd.machine.process import memory


class TorchOps:
    """Implements `pxd.worker.sampling.array_ops.ArrayOps`."""

    exp = staticmethod(torch.exp)
    log = staticmethod(torch.log)
    log1p = staticmethod(torch.log1p)
    where: Any = staticmethod(torch.where)

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.on_cpu = device.type == "cpu"

    def peak_bytes(self, run: Callable[[], None]) -> int:
        """Call `run`, and return the peak of the temporary memory that it took."""
        if self.on_cpu:
            return memory.measure_peak_bytes(run)
        torch.cuda.reset_peak_memory_stats()
        run()
        return torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()

    def asarray(self, values: NDArray[Any]) -> torch.Tensor:
        """Copy bool, int32 or float32 values of any shape to the device."""
        return torch.from_numpy(values).to(self._device, non_blocking=True)

    def arange(self, n: int) -> torch.Tensor:
        """Return 0 to n - 1 as int32 ``(n,)``."""
        return torch.arange(n, dtype=torch.int32, device=self._device)

    def to_numpy(self, *arrays: torch.Tensor) -> list[NDArray[Any]]:
        """Copy bool, integer or float32 arrays of any shape to the host."""
        if self.on_cpu or len(arrays) == 1:
            return [array.cpu().numpy() for array in arrays]
        # Each copy waits for the GPU, so all travel as one.
        parts = [array.flatten().contiguous().view(torch.uint8) for array in arrays]
        received = torch.cat(parts).cpu().split([len(part) for part in parts])
        return [
            part.clone().view(array.dtype).view(array.shape).numpy()
            for part, array in zip(received, arrays, strict=True)
        ]

    def float32(self, x: torch.Tensor) -> torch.Tensor:
        """Convert an array of any shape and dtype to float32."""
        return x.float()

    def int32(self, x: torch.Tensor) -> torch.Tensor:
        """Copy integers of any shape."""
        return x.to(torch.int32, copy=True)

    def max(self, x: torch.Tensor) -> torch.Tensor:
        """Return the maximum of each row: ``(rows, n)`` to ``(rows, 1)``."""
        return x.amax(dim=-1, keepdim=True)

    def sum(self, x: torch.Tensor) -> torch.Tensor:
        """Sum each row: float32 ``(rows, n)`` to ``(rows, 1)``."""
        return x.sum(dim=-1, keepdim=True)

    def argmax(self, x: torch.Tensor) -> torch.Tensor:
        """Return the index of each row's maximum: ``(rows, n)`` to ``(rows, 1)``."""
        if x.is_cpu:
            # NumPy's argmax uses SIMD, and PyTorch's does not.
            return torch.from_numpy(x.float().numpy().argmax(-1, keepdims=True))
        return x.argmax(dim=-1, keepdim=True)

    greedy = argmax

    def topk(self, x: torch.Tensor, k: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return each row's `k` largest values, sorted, and their int32 indices: ``(rows, k)``."""
        values, indices = x.topk(k)
        return values, indices.int()

    def gather(self, x: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
        """Pick from each row of ``(rows, n)`` the columns in `indices` ``(rows, m)``."""
        return x.gather(-1, indices.long())
