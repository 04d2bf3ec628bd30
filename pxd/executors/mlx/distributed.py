"""Sets up MLX's own distributed backends on a trusted link: JACCL for RDMA, and the ring for TCP.

Their all-reduces are part of the graph, so the host does not wait for each. They authenticate
nobody, start once in a process, and may spin for ever on a dead rank. The ranks decide over their
TLS link whether a backend is usable. If not, the group tries again, and is then planned with TLS.
"""

import json
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import mlx.core as mx
import numpy as np
import psutil
from numpy.typing import NDArray

from pxd.executors.group.collective import GroupBroken, Messenger
from pxd.executors.group.pinned_tls import as_file
from pxd.executors.protocol import ExecutorError
from pxd.wire import CollectiveKind, LinkSpec

CONNECT_S = 3.0
MAX_MESSAGE = 1 << 16
_DATA, _VERDICT = b"d", b"v"


class MlxCollective:
    """A `Collective` that can also add up arrays on the device, without evaluating them."""

    def __init__(self, kind: CollectiveKind, spec: LinkSpec, link: Messenger) -> None:
        """Connect with the other ranks. Raises `GroupBroken`, or on all ranks `ExecutorError`."""
        if kind not in ("ring", "jaccl"):
            raise ExecutorError(f"MLX has no collective {kind!r}")
        ranks = _Ranks(kind, spec, link)
        self._kind, self._group = kind, _ring(ranks) if kind == "ring" else _jaccl(ranks)
        self._latest: mx.array | None = None
        with ranks.together():
            total = self.all_reduce(np.full(1024, 1 << ranks.rank, np.float32))
            if (total != (1 << ranks.size) - 1).any():
                raise RuntimeError("a trial gave a wrong sum")

    def all_reduce(self, own: NDArray[np.float32]) -> NDArray[np.float32]:
        with self.evaluated():
            total = self.all_sum(mx.array(own))
        return np.array(total)

    def all_sum(self, own: mx.array) -> mx.array:
        """The sum of all ranks' floats, of the same shape and dtype. Call it within `evaluated`."""
        if self._latest is not None:
            # MLX orders operations by what is evaluated, which differs between ranks.
            own = mx.depends(own, self._latest)
        self._latest = mx.distributed.all_sum(own, group=self._group)
        return self._latest

    @contextmanager
    def evaluated(self) -> Iterator[None]:
        """At its end all sums are done, also those that this rank has no use for. Raises
        `GroupBroken`."""
        try:
            yield
            mx.eval(self._latest)
        except RuntimeError as error:
            if f"[{self._kind}]" not in str(error):
                raise
            raise GroupBroken(f"MLX's {self._kind} lost its link to a rank") from error
        finally:
            self._latest = None


class _Ranks:
    """Takes all ranks through the same stages of a set-up."""

    def __init__(self, kind: CollectiveKind, spec: LinkSpec, link: Messenger) -> None:
        self._kind = kind
        self.rank, self.size, self._link = spec.rank, len(spec.peers) + 1, link
        self.peers = {peer.rank: peer for peer in spec.peers}
        self._verdicts: dict[int, bytes] = {}

    def all_gather(self, own: bytes) -> list[bytes]:
        """Each rank's data. Raises `RuntimeError` if one has given up on this stage."""
        self._link.send(_DATA, own)
        found = [own if rank == self.rank else self._receive(rank) for rank in range(self.size)]
        if self._verdicts:
            raise RuntimeError("another rank has failed")
        return found

    @contextmanager
    def together(self) -> Iterator[None]:
        """Wait until all ranks have run the body. Raises `ExecutorError` if it failed on any."""
        failure = ""
        try:
            yield
        except (OSError, RuntimeError, ValueError, psutil.Error) as error:
            failure = (str(error) or type(error).__name__)[:500]
        self._link.send(_VERDICT, failure.encode(errors="replace"))
        for rank in self.peers:
            while rank not in self._verdicts:
                self._receive(rank)
        verdicts, self._verdicts = self._verdicts, {}
        reasons = [failure] if failure else []
        reasons += (f"rank {rank}: {why[:500]!r}" for rank, why in verdicts.items() if why)
        if reasons:
            raise ExecutorError(f"MLX's {self._kind} cannot be used: {reasons[0]}")

    def _receive(self, rank: int) -> bytes:
        message = bytes(self._link.receive(rank, MAX_MESSAGE))
        if message[:1] == _VERDICT:
            self._verdicts[rank] = message[1:]
        return message[1:]


def _init(backend: str, rank: int, variable: str, content: object, **options: Any) -> Any:
    """Start a backend, which reads `content` from the file that an environment variable names."""
    with as_file(json.dumps(content).encode()) as path:
        os.environ |= {"MLX_RANK": str(rank), variable: path}
        try:
            return mx.distributed.init(strict=True, backend=backend, **options)
        finally:
            del os.environ["MLX_RANK"], os.environ[variable]


def _jaccl(ranks: _Ranks) -> Any:
    """RDMA devices exchange their addresses over the link, so no port is opened."""
    own = [ranks.peers[n].here.rdma_device if n != ranks.rank else "" for n in range(ranks.size)]
    with ranks.together():
        if not mx.distributed.is_available("jaccl") or own.count("") > 1:
            raise RuntimeError("it has no RDMA to every other rank")
    with ranks.together():
        rows = ranks.all_gather(" ".join(own).encode())
        devices = [[name or None for name in row.decode().split(" ")] for row in rows]
        return _init(
            "jaccl",
            ranks.rank,
            "MLX_IBV_DEVICES",
            devices,
            all_gather_factory=lambda *_: lambda data, _: b"".join(ranks.all_gather(data)),
        )


def _ring(ranks: _Ranks) -> Any:
    """Each rank connects to the next, which takes the first who connects. So it then checks that
    its connection comes from the address and port that its neighbour names over the link."""
    left, right = (ranks.peers[(ranks.rank + step) % ranks.size] for step in (-1, 1))
    own, following = (left.here.host, left.here.port), (right.there.host, right.there.port)
    # MLX would wait for minutes, or for ever, on a port that is taken or behind a firewall.
    with ExitStack() as sockets:
        with ranks.together():
            if not own[0] or not following[0]:
                raise ValueError("the link is not trusted")
            sockets.enter_context(socket.create_server(own))  # IPv4, like MLX
        with ranks.together():
            socket.create_connection(following, CONNECT_S).close()
    with ranks.together():
        pass  # No rank listens any longer.
    # A rank reads only its own entry and the next.
    hosts = [["{}:{}".format(*own if n == ranks.rank else following)] for n in range(ranks.size)]
    with ranks.together():
        group = _init("ring", ranks.rank, "MLX_HOSTFILE", hosts)
        connections = psutil.Process().net_connections("tcp4")
        accepted = [each.raddr for each in connections if each.laddr == own]
        dialled = [each.laddr for each in connections if each.raddr == following]
        named = ranks.all_gather(json.dumps(dialled).encode())[left.rank]
        if not accepted or json.dumps(accepted).encode() != named:
            raise RuntimeError("a stranger has connected in place of a rank")
    return group
