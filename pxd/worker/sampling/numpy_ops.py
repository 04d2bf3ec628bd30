"""The sampler's array functions in NumPy, for backends without a tensor library."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from pxd.machine.process import memory

Array = NDArray[Any]

GROUPS_PER_CANDIDATE = 8
"""With this many groups for each of the top k values, few of those share a group."""
MAX_GROUP_SIZE = 128
_MIN_FINITE = np.finfo(np.float32).min


class NumpyOps:
    """Implements `pxd.worker.sampling.array_ops.ArrayOps`."""

    on_cpu = True
    peak_bytes = staticmethod(memory.measure_peak_bytes)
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
        return np.asarray(np.maximum.reduce(x, axis=-1, keepdims=True))

    def sum(self, x: Array) -> Array:
        return np.asarray(np.sum(x, axis=-1, keepdims=True))

    def argmax(self, x: Array) -> Array:
        return np.asarray(np.argmax(x, axis=-1, keepdims=True))

    greedy = argmax

    def topk(self, x: Array, k: int) -> tuple[Array, Array]:
        indices = np.empty((len(x), k), np.int32)
        for row, values in enumerate(x):
            candidates = top_k_candidates(values, k)
            if len(candidates) < k:
                # Too few values are above -inf, so consider all.
                candidates = np.arange(len(values))
            largest = candidates[values[candidates].argpartition(-k)[-k:]]
            indices[row] = largest[np.argsort(-values[largest])]
        return self.gather(x, indices), indices

    def gather(self, x: Array, indices: Array) -> Array:
        return np.take_along_axis(x, indices, axis=-1)


def mask_scores(scores: Array, allowed: Array) -> Array:
    """Set what is not `allowed` to -inf. `np.where` branches, so it can take 8 times as long."""
    limits = allowed.astype(np.float32)
    limits -= 0.5
    limits *= np.inf
    return np.minimum(scores, limits, out=limits)


def top_k_candidates(values: Array, k: int) -> Array:
    """Return ascending indices into `values` ``(n,)`` that include those of the `k` largest.

    They also include ties, any NaN, and usually a few more, but no -inf. This is several times
    faster than a partition.
    """
    num_groups = max(GROUPS_PER_CANDIDATE * k, len(values) // MAX_GROUP_SIZE)
    if len(values) < num_groups:
        return np.flatnonzero(values != -np.inf)
    # Groups are interleaved, because likely tokens tend to have neighboring ids. With 3 groups
    # and 11 values, group 0 has the indices 0, 3 and 6. `end` is 9, and 9 and 10 are in no group.
    end = len(values) - len(values) % num_groups
    maxima = np.maximum.reduce(values[:end].reshape(-1, num_groups))
    # At least k values reach the k-th largest of the groups' maxima.
    threshold = max(np.partition(maxima, -k)[-k], _MIN_FINITE)
    [groups] = (~(maxima < threshold)).nonzero()  # `>=` would lose NaN.
    # Look only at the groups that reach the threshold, and at the values in no group.
    members = np.arange(0, end, num_groups)[:, None] + groups
    indices = np.concatenate([members.ravel(), np.arange(end, len(values))])
    candidates: Array = indices[~(values[indices] < threshold)]
    return candidates
