"""Provides memory for copies of a request's state, during which the device waits.

Faulting in new pages takes several times as long as such a copy, and ten times in some VMs.
"""

import mmap
import weakref
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
from numpy.typing import NDArray

MIN_WARM_BYTES = 4 << 20
"""malloc itself reuses smaller buffers."""


class WarmBuffers:
    """Reuses the buffer that was dropped last, as a checkpoint usually replaces another. For one
    that does not, a thread faults in a reserve while the device computes."""

    def __init__(self) -> None:
        self._dropped: deque[NDArray[np.uint8]] = deque(maxlen=1)
        self._reserve: Future[NDArray[np.uint8]] | None = None
        self._thread = ThreadPoolExecutor(1, "warm-buffers")
        self._last_size = 0

    def take(self, size: int) -> memoryview:
        """Return `size` uninitialized bytes, which nothing else refers to. Raises `MemoryError`."""
        if size < MIN_WARM_BYTES:
            return np.empty(size, np.uint8).data
        is_usual_size = size == self._last_size  # A sliding window that still grows has none.
        self._last_size = size
        array = self._dropped.pop() if self._dropped else None
        if array is None and is_usual_size:
            reserve = self._reserve
            self._reserve = self._thread.submit(_fault_in, size)
            array = reserve.result() if reserve else None
        if array is None or len(array) != size:
            array = np.empty(size, np.uint8)
        lent = array.view()  # Every slice of its `data` keeps this object alive.
        weakref.finalize(lent, self._dropped.append, array)
        return lent.data

    def clear(self) -> None:
        """Free the buffers that are not in use."""
        self._dropped.clear()
        self._reserve = None


def _fault_in(size: int) -> NDArray[np.uint8]:
    array = np.empty(size, np.uint8)
    array[:: mmap.PAGESIZE] = 0  # NumPy releases the interpreter lock for this.
    return array
