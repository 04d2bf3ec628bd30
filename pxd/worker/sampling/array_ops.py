"""Defines the array functions that the sampler and the engine need from a tensor library."""

from collections.abc import Callable
from typing import Any, Protocol

from numpy.typing import NDArray

type Array = Any
"""An array on the device. It must have NumPy's `shape`, `reshape`, indexing by arrays (also for
assignment), and arithmetic, bitwise and comparison operators. int32 arithmetic must wrap around."""


class ArrayOps(Protocol):
    """Functions on one backend's arrays. They behave like NumPy's, and may be evaluated lazily.

    Reductions work on the last axis of `x` ``(rows, n)``, and return ``(rows, 1)``.
    """

    on_cpu: bool

    def peak_bytes(self, run: Callable[[], None]) -> int:
        """The max memory that `run` takes on the device beyond what it keeps; 0 if not known."""

    def asarray(self, values: NDArray[Any]) -> Array:
        """Copy bool, int32 or float32 values of any shape to the device."""

    def arange(self, n: int) -> Array:
        """Return 0 to `n` - 1, as int32 ``(n,)``."""

    def to_numpy(self, *arrays: Array) -> list[NDArray[Any]]:
        """Wait for bool, integer or float32 arrays of any shape, and copy them to the host,
        all with one wait."""

    def float32(self, x: Array) -> Array:
        """Convert `x`, of any shape and type. The result may be `x` itself."""

    def int32(self, x: Array) -> Array:
        """Copy integers of any shape to int32."""

    def exp(self, x: Array) -> Array:
        """Elementwise, float32."""

    def log(self, x: Array) -> Array:
        """Elementwise, float32."""

    def log1p(self, x: Array) -> Array:
        """Elementwise, float32."""

    def where(self, condition: Array, x: Array | float, y: Array | float) -> Array:
        """Elementwise with broadcasting; `condition` is bool, and the others are float32."""

    def max(self, x: Array) -> Array:
        """Return each row's maximum, in `x`'s dtype; NaN for a row that has a NaN."""

    def sum(self, x: Array) -> Array:
        """Return each row's sum, in float32."""

    def argmax(self, x: Array) -> Array:
        """Return the index of each row's maximum; the first if there is a tie."""

    def greedy(self, x: Array) -> Array:
        """Token ids ``(rows, 1)`` for logits ``(rows, vocab)`` in the model's dtype: the argmax,
        rounded as the library's own greedy decoding does."""

    def topk(self, x: Array, k: int) -> tuple[Array, Array]:
        """The `k` largest values ``(rows, k)`` in descending order, and their int32 indices."""

    def gather(self, x: Array, indices: Array) -> Array:
        """``x[row, indices[row, i]]`` for integer `indices` ``(rows, m)``, as ``(rows, m)``."""
