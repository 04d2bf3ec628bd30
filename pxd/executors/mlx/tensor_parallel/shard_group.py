"""Stands in for MLX's distributed group in a model that mlx-lm has sharded.

mlx-lm's `shard()` cuts equal parts: it divides by `group.size()`, and multiplies by `group.rank()`.
Its arithmetic holds for fractions, too. A rank with 3 of 8 units, after 5 of others, is rank 5/3 in
a group of size 8/3.

For 16 heads, that rank computes 16 // (8/3) = 6 heads, beginning at head 5/3 * 6 = 10. This is how
ranks get unequal shares. A *unit* is the smallest part into which a model can be divided.
"""

from collections.abc import Callable
from fractions import Fraction
from typing import Any

import mlx.core as mx

from pxd.executors.mlx import patches
from pxd.wire import Shard

AllSum = Callable[[mx.array], mx.array]


class _Ratio(float):
    """A fraction that MLX takes for a float. Products and quotients with counts are exact."""

    def __init__(self, exact: Fraction) -> None:
        self.exact = exact
        self.dividends: list[int] = []
        """The counts that have been divided by it."""

    def __mul__(self, count: Any) -> int:
        return _exact_int(count * self.exact)

    __rmul__ = __mul__

    def __add__(self, count: Any) -> "_Ratio":
        return _Ratio(self.exact + count)

    def __rfloordiv__(self, count: Any) -> int:
        self.dividends.append(count)
        return _exact_int(count / self.exact)

    def __rmod__(self, count: Any) -> int:
        _exact_int(count / self.exact)  # Raises if there would be a remainder.
        return 0

    # Compare by identity, because one model would skip its sharding if the size equaled 1.
    __eq__ = object.__eq__
    __hash__ = object.__hash__


def _exact_int(number: Fraction) -> int:
    if number.denominator != 1:
        raise ValueError(f"it would hold {number} heads or groups of columns")
    return number.numerator


class ShardGroup:
    """All that mlx-lm asks of a group. Without a `shard`, one rank holds everything."""

    def __init__(self, shard: Shard | None = None) -> None:
        rank = shard.rank if shard else 0
        shares = shard.shares if shard else (1,)
        self.tp_rank = rank  # the real index, unlike `rank()`
        self.tp_size = len(shares)  # the real number, unlike `size()`
        self._rank = _Ratio(Fraction(sum(shares[:rank]), shares[rank]))
        self._size = _Ratio(Fraction(sum(shares), shares[rank]))
        self.all_sum: AllSum | None = None
        """The all-reduce of the sharded layers. With None, the rank computes alone."""
        patches.route_all_sum(ShardGroup)

    def rank(self) -> _Ratio:
        return self._rank

    def size(self) -> _Ratio:
        return self._size

    def slice_shard(self, array: mx.array, axis: int) -> mx.array:
        """Return the rank's slice along `axis` of any array. Raises `ValueError`."""
        count = array.shape[axis] // self._size
        start = self._rank * count
        leading_axes = [slice(None)] * (axis % array.ndim)
        return array[(*leading_axes, slice(start, start + count))]
