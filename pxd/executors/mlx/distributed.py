"""Sets up MLX's own distributed backends on a trusted link: JACCL for RDMA, and the ring for TCP.

Their all-reduces are part of the graph, so the host does not wait for each. They start once in a
process, and may spin for ever on a dead rank. Neither gets a port on the network.
"""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import mlx.core as mx
import numpy as np
import psutil
from numpy.typing import NDArray

from pxd.executors.group.collective import GroupBroken, Messenger
from pxd.executors.group.pinned_tls import as_file
from pxd.executors.protocol import ExecutorError
from pxd.process.worker_socket import enlarge_buffers
from pxd.wire import CollectiveKind, LinkSpec

MAX_MESSAGE = 1 << 16
LOOPBACK = "127.0.0.1"
_CONNECT = """
import signal, socket, sys, time
signal.alarm(30)  # The executor may be killed meanwhile.
while True:
    with socket.socket() as each:
        if not each.connect_ex((sys.argv[1], int(sys.argv[2]))):
            break
    time.sleep(0.01)
"""
"""It needs a process of its own, since MLX holds the GIL while it waits for a connection."""


class MlxCollective:
    """A `Collective` that can also all-reduce arrays on the device, without evaluating them."""

    def __init__(self, kind: CollectiveKind, spec: LinkSpec, link: Messenger) -> None:
        """See `NativeCollectiveRunner.open_collective`."""
        if kind not in ("ring", "jaccl"):
            raise ExecutorError(f"MLX has no collective {kind!r}")
        try:
            self._group = _ring(spec, link) if kind == "ring" else _jaccl(spec, link)
        except (OSError, RuntimeError, ValueError, psutil.Error) as error:
            raise ExecutorError(f"MLX's {kind} cannot be set up: {error}") from error
        self._kind = kind
        self._latest: mx.array | None = None
        total = self.all_reduce(np.full(1024, 1 << spec.rank, np.float32))
        if (total != (2 << len(spec.peers)) - 1).any():
            raise ExecutorError(f"the all-reduce of MLX's {kind} is wrong")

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


def _init(backend: str, rank: int, variable: str, content: object, **options: Any) -> Any:
    """Start a backend, which reads `content` from the file that an environment variable names."""
    with as_file(json.dumps(content).encode()) as path:
        os.environ |= {"MLX_RANK": str(rank), variable: path}
        try:
            return mx.distributed.init(strict=True, backend=backend, **options)
        finally:
            del os.environ["MLX_RANK"], os.environ[variable]


def _jaccl(spec: LinkSpec, link: Messenger) -> Any:
    """RDMA devices exchange their addresses over the link."""
    own = [peer.here.rdma_device for peer in spec.peers]
    if not mx.distributed.is_available("jaccl") or not all(own):
        raise RuntimeError("it has no RDMA to every other rank")
    own.insert(spec.rank, "")

    def all_gather(data: bytes) -> list[bytes]:
        link.send(data)
        found = [bytes(link.receive(peer.rank, MAX_MESSAGE)) for peer in spec.peers]
        return [*found[: spec.rank], data, *found[spec.rank :]]

    rows = all_gather(" ".join(own).encode())
    return _init(
        "jaccl",
        spec.rank,
        "MLX_IBV_DEVICES",
        [[name or None for name in row.decode().split(" ")] for row in rows],
        all_gather_factory=lambda *_: lambda data, _: b"".join(all_gather(data)),
    )


def _ring(spec: LinkSpec, link: Messenger) -> Any:
    """MLX takes no sockets: it listens, and whoever connects first is its neighbour. So it gets two
    connections on loopback, whose descriptors are then replaced by the link's own sockets."""
    with socket.create_server((LOOPBACK, 0)) as server:
        with socket.create_server((LOOPBACK, 0)) as free:
            own, following = free.getsockname(), server.getsockname()
        # A rank reads only its own entry and the next.
        ranks = range(len(spec.peers) + 1)
        hosts = [["{}:{}".format(*own if rank == spec.rank else following)] for rank in ranks]
        command = [sys.executable, "-I", "-S", "-c", _CONNECT, *map(str, own)]
        with subprocess.Popen(command) as connecting:
            try:
                group = _init("ring", spec.rank, "MLX_HOSTFILE", hosts)
            finally:
                connecting.kill()
        connections = psutil.Process().net_connections("tcp4")
        accepted = [each.fd for each in connections if each.laddr == own]
        dialled = [each.fd for each in connections if each.raddr == following]
        if (len(accepted), len(dialled)) != (1, 1):
            raise RuntimeError("its sockets were not found")
        for descriptor, connection in zip(accepted + dialled, link.ring, strict=True):
            connection.setblocking(False)
            if connection.family == socket.AF_UNIX:
                enlarge_buffers(connection)
            os.dup2(connection.fileno(), descriptor, inheritable=False)
    return group
