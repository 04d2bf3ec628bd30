"""The sampler's array functions in NumPy, for backends without a tensor library."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from pxd.process import memory

Array = NDArray[Any]


class NumpyOps:
    """Implements `pxd.executors.array_ops.ArrayOps`."""

    on_cpu = True
    peak_bytes = staticmethod(memory.peak_bytes)
    exp: Any = np.exp
    log: Any = np.log
    log1p: Any = np.log1p
    where: Any = staticmethod(np.where)

    def asarray(self, values: Array) -> Array:
        return values

    def arange(self, n: int) -> Array:
        return np.arange(n, dtype=np.int32)

    def to_numpy(self, *arrays: Array) -> list[Array]:
        return list(arrays)

    def float32(self, x: Array) -> Array:
        return x.astype(np.float32, copy=False)

    def int32(self, x: Array) -> Array:
        return x.astype(np.int32)

    def max(self, x: Array) -> Array:
        return np.asarray(np.max(x, axis=-1, keepdims=True))

    def sum(self, x: Array) -> Array:
        return np.asarray(np.sum(x, axis=-1, keepdims=True))

    def argmax(self, x: Array) -> Array:
        return np.asarray(np.argmax(x, axis=-1, keepdims=True))

    greedy = argmax

    def topk(self, x: Array, k: int) -> tuple[Array, Array]:
        largest = np.argpartition(x, -k, axis=-1)[:, -k:]
        indices = self.gather(largest, np.argsort(-self.gather(x, largest), axis=-1))
        return self.gather(x, indices), indices.astype(np.int32)

    def gather(self, x: Array, indices: Array) -> Array:
        return np.take_along_axis(x, indices, axis=-1)
