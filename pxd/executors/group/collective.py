"""Defines how the ranks of a group add up their partial results.

Each rank holds some attention heads and some columns of the MLP of every layer, so a layer needs
two all-reduces (Megatron-LM, arXiv:1909.08053, section 3).
"""

from typing import Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from pxd.executors.runner import ModelRunner


class GroupBroken(Exception):
    """A rank is gone, silent or out of step. The collective cannot be used again."""


class Collective(Protocol):
    """Joins the ranks of one group. All must make the same calls in the same order."""

    def all_reduce(self, own: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the sum of all ranks' arrays, which are contiguous and of one shape. It is added
        in rank order, so all get the same bits. May reuse `own`. Raises `GroupBroken`."""


@runtime_checkable
class ShardedRunner(ModelRunner, Protocol):
    """A runner that was loaded with `LoadSpec.shard`.

    It has the same inputs and hidden states as the whole stage. Only rank 0 returns logits. The
    number and order of its all-reduces depend only on the batch, never on the device or on trials.
    """

    def set_collective(self, collective: Collective | None) -> None:
        """Without one, as after loading, each rank computes alone: its results mean nothing, but
        serve for trials and self-checks."""
