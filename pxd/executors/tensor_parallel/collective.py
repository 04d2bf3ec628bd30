"""Defines the all-reduce and the other collectives of a tensor-parallel (TP) group.

Each rank holds some attention heads and some columns of the MLP of every layer, so a layer needs
two all-reduces (Megatron-LM, arXiv:1909.08053, section 3).

A *rank* is one worker process of the group. Rank 0 leads: it gets the stage's steps, and returns
their results.
"""

import socket
from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from pxd.executors.runner import ModelRunner
from pxd.wire import Buffer, CollectiveKind, LinkSpec


class GroupBroken(Exception):
    """A rank is gone, silent or out of step. The collective cannot be used again."""


class Collective(Protocol):
    """Joins the ranks of one group. All must make the same calls in the same order."""

    def all_reduce(self, values: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the sum of all ranks' arrays, which must be contiguous and of one shape.

        They are added in rank order, so all ranks get the same bits. The result may reuse the
        memory of `values`. Raises `GroupBroken`.
        """


@runtime_checkable
class ShardedRunner(ModelRunner, Protocol):
    """A runner that was loaded with `LoadSpec.shard`.

    It has the same inputs and hidden states as the whole stage. Only rank 0 returns logits, and
    may gather parts of them from the other ranks, whose `config.last` is false. Nobody reads the
    output of those ranks, so `forward` must have started all its all-reduces when it returns.
    Their number and order depend only on the batch, never on the device or on validation.
    """

    def set_collective(self, collective: Collective | None) -> None:
        """Set the collective for later all-reduces.

        With None, as after loading, the rank computes alone. Its results then mean nothing, but
        serve for validation and health checks.
        """


class Messenger(Protocol):
    """Carries messages between ranks. Both methods raise `GroupBroken`."""

    ring: Sequence[socket.socket]
    """The sockets of `LinkSpec.ring`, without TLS."""

    def send(self, *parts: Buffer, to: int | None = None) -> None:
        """Send `parts` as one message to rank `to`, or to all others."""

    def receive(self, rank: int, limit: int) -> bytearray:
        """Return the next message from `rank`, which may have at most `limit` bytes."""


@runtime_checkable
class NativeCollectiveRunner(ShardedRunner, Protocol):
    """A runner whose backend brings a collective of its own, such as NCCL."""

    def open_collective(self, kind: CollectiveKind, spec: LinkSpec, link: Messenger) -> Collective:
        """Connect with the other ranks, which are in the same call. `spec` has their addresses, and
        `link` can carry whatever else they need. The result is passed to `set_collective`.

        It is called at most once in a process. This call and the all-reduces may hang forever:
        when the group breaks, the daemon kills the process. Raises `ExecutorError`.
        """
