"""Implements the sampler's array functions with MLX."""

from collections.abc import Callable
from typing import Any

import mlx.core as mx
import numpy as np
from numpy.typing import NDArray


class MlxOps:
    """Implements `pxd.worker.sampling.array_ops.ArrayOps`."""

    exp: Any = staticmethod(mx.exp)
    log: Any = staticmethod(mx.log)
    log1p: Any = staticmethod(mx.log1p)
    where: Any = staticmethod(mx.where)

    def __init__(self) -> None:
        self.on_cpu = mx.default_device().type == mx.DeviceType.cpu

    def peak_bytes(self, run: Callable[[], None]) -> int:
        """Call `run`, and return the peak of the temporary memory that it took."""
        mx.reset_peak_memory()
        run()
        mx.synchronize()
        return max(0, mx.get_peak_memory() - mx.get_active_memory())

    def asarray(self, values: NDArray[Any]) -> mx.array:
        """Copy bool, int32 or float32 values of any shape to the device."""
        return mx.array(values)

    def arange(self, n: int) -> mx.array:
        """Return 0 to n - 1 as int32 ``(n,)``."""
        return mx.arange(n, dtype=mx.int32)

    def to_numpy(self, *arrays: mx.array) -> list[NDArray[Any]]:
        """Copy bool, integer or float32 arrays of any shape to the host."""
        mx.eval(arrays)
        return [np.array(array) for array in arrays]

    def float32(self, x: mx.array) -> mx.array:
        """Convert an array of any shape and dtype to float32."""
        return x.astype(mx.float32)

    def int32(self, x: mx.array) -> mx.array:
        """Copy integers of any shape."""
        return mx.array(x, mx.int32)

    def max(self, x: mx.array) -> mx.array:
        """Return the max of each row of ``(rows, n)``, as ``(rows, 1)`` of the same dtype."""
        return x.max(axis=-1, keepdims=True)

    def sum(self, x: mx.array) -> mx.array:
        """Return the sum of each row of float32 ``(rows, n)``, as ``(rows, 1)``."""
        return x.sum(axis=-1, keepdims=True)

    def argmax(self, x: mx.array) -> mx.array:
        """Return the index of the max in each row of float ``(rows, n)``, as ``(rows, 1)``."""
        return x.argmax(axis=-1, keepdims=True)

    def greedy(self, x: mx.array) -> mx.array:
        """Return the likeliest tokens of logits ``(rows, vocab)``, as uint32 ``(rows, 1)``."""
        # Break ties exactly as `mlx_lm.generate_step` does. It normalizes in the model's dtype
        # first, which can round two logits to one value. And it reduces its single row over all
        # axes; other kernels round differently.
        axis = None if x.shape[0] == 1 else -1
        return self.argmax(x - mx.logsumexp(x, axis=axis, keepdims=True))

    def topk(self, x: mx.array, k: int) -> tuple[mx.array, mx.array]:
        """Return the top `k` of float32 ``(rows, n)``, sorted, and their int32 indices."""
        indices = mx.argpartition(-x, k - 1, axis=-1)[:, :k]
        indices = self.gather(indices, mx.argsort(-self.gather(x, indices), axis=-1))
        return self.gather(x, indices), indices.astype(mx.int32)

    def gather(self, x: mx.array, indices: mx.array) -> mx.array:
        """Pick from each row of ``(rows, n)`` the values at integer `indices` ``(rows, m)``."""
        return mx.take_along_axis(x, indices, axis=-1)
