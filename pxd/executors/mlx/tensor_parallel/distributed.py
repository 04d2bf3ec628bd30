"""Sets up MLX's own distributed backends on a trusted link: JACCL for RDMA, and the ring for TCP.

Their all-reduces are part of the graph, so the host does not wait for each. They start once in a
process, and may spin forever on a dead rank. Neither gets a port on the network.

A *rank* is one process of a tensor-parallel group. `link` is pxd's existing connection between the
ranks, and `spec.peers` are all ranks but this one.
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

from pxd.executors.protocol import ExecutorError
from pxd.executors.tensor_parallel.collective import GroupBroken, Messenger
from pxd.executors.tensor_parallel.pinned_tls import expose_as_file
from pxd.machine.process.worker_socket import enlarge_buffers
from pxd.wire import CollectiveKind, LinkSpec

MAX_MESSAGE_BYTES = 1 << 16
LOOPBACK = "127.0.0.1"
_DIAL_SCRIPT = """
import signal, socket, sys, time
signal.alarm(30)  # The executor may be killed meanwhile.
while True:
    with socket.socket() as client:
        if not client.connect_ex((sys.argv[1], int(sys.argv[2]))):
            break
    time.sleep(0.01)
"""
"""A script that dials MLX's port. A thread could not: MLX holds the GIL while it listens."""


class MlxCollective:
    """A `Collective` that can also all-reduce arrays on the device, without evaluating them."""

    def __init__(self, kind: CollectiveKind, spec: LinkSpec, link: Messenger) -> None:
        """Connect to the other ranks; see `NativeCollectiveRunner.open_collective`."""
        if kind not in ("ring", "jaccl"):
            raise ExecutorError(f"MLX has no collective {kind!r}")
        try:
            self._group = _start_ring(spec, link) if kind == "ring" else _start_jaccl(spec, link)
        except (OSError, RuntimeError, ValueError, psutil.Error) as error:
            raise ExecutorError(f"MLX's {kind} cannot be set up: {error}") from error
        self._kind = kind
        self._last_sum: mx.array | None = None
        # As a test, each rank adds a bit of its own, and the sum must have all of them.
        total = self.all_reduce(np.full(1024, 1 << spec.rank, np.float32))
        num_ranks = len(spec.peers) + 1
        if (total != (1 << num_ranks) - 1).any():
            raise ExecutorError(f"the all-reduce of MLX's {kind} is wrong")

    def all_reduce(self, values: NDArray[np.float32]) -> NDArray[np.float32]:
        with self.evaluate_on_exit():
            total = self.all_sum(mx.array(values))
        return np.array(total)

    def all_sum(self, values: mx.array) -> mx.array:
        """Return the lazy sum of all ranks' floats. Call this within `evaluate_on_exit`."""
        if self._last_sum is not None:
            # Chain the sums, so that all ranks run them in the same order. MLX would order them by
            # what is evaluated, which differs between ranks.
            values = mx.depends(values, self._last_sum)
        self._last_sum = mx.distributed.all_sum(values, group=self._group)
        return self._last_sum

    @contextmanager
    def evaluate_on_exit(self) -> Iterator[None]:
        """Evaluate all sums at the end of the block, even unused ones. Raises `GroupBroken`."""
        try:
            yield
            mx.eval(self._last_sum)
        except RuntimeError as error:
            # MLX's errors have the backend's name in brackets.
            if f"[{self._kind}]" not in str(error):
                raise
            raise GroupBroken(f"MLX's {self._kind} lost its link to a rank") from error
        finally:
            self._last_sum = None


def _init_backend(backend: str, rank: int, env_name: str, content: object, **options: Any) -> Any:
    """Start a backend, which reads `content` from the file that an environment variable names."""
    with expose_as_file(json.dumps(content).encode()) as path:
        os.environ |= {"MLX_RANK": str(rank), env_name: path}
        try:
            return mx.distributed.init(strict=True, backend=backend, **options)
        finally:
            del os.environ["MLX_RANK"], os.environ[env_name]


def _start_jaccl(spec: LinkSpec, link: Messenger) -> Any:
    """Start JACCL and return its group. The RDMA devices exchange addresses over `link`."""
    devices = [peer.here.rdma_device for peer in spec.peers]
    if not mx.distributed.is_available("jaccl") or not all(devices):
        raise RuntimeError("it has no RDMA to every other rank")
    devices.insert(spec.rank, "")  # A rank has no device to itself.

    def all_gather(data: bytes) -> list[bytes]:
        link.send(data)
        received = [bytes(link.receive(peer.rank, MAX_MESSAGE_BYTES)) for peer in spec.peers]
        return [*received[: spec.rank], data, *received[spec.rank :]]

    # JACCL wants a matrix: row i names the devices by which rank i reaches each rank.
    rows = all_gather(" ".join(devices).encode())
    return _init_backend(
        "jaccl",
        spec.rank,
        "MLX_IBV_DEVICES",
        [[name or None for name in row.decode().split(" ")] for row in rows],
        all_gather_factory=lambda *_: lambda data, _: b"".join(all_gather(data)),
    )


def _start_ring(spec: LinkSpec, link: Messenger) -> Any:
    """Start MLX's ring on the sockets of `link`, and return its group.

    MLX takes no sockets: it listens, and whoever connects first is its neighbor. So it gets two
    connections on loopback, whose descriptors are then replaced by the link's sockets.
    """
    # `server` plays the next rank, which MLX dials. `_DIAL_SCRIPT` plays the previous one.
    with socket.create_server((LOOPBACK, 0)) as server:
        with socket.create_server((LOOPBACK, 0)) as unused_port:
            listen_address = unused_port.getsockname()
            next_address = server.getsockname()
        # A rank reads only its own entry and the next.
        addresses = [next_address] * (len(spec.peers) + 1)
        addresses[spec.rank] = listen_address
        hosts = [[f"{host}:{port}"] for host, port in addresses]
        command = [sys.executable, "-I", "-S", "-c", _DIAL_SCRIPT, *map(str, listen_address)]
        with subprocess.Popen(command) as connecting:
            try:
                group = _init_backend("ring", spec.rank, "MLX_HOSTFILE", hosts)
            finally:
                connecting.kill()
        # Find MLX's two sockets among this process's, and put the real neighbors in their place.
        connections = psutil.Process().net_connections("tcp4")
        accepted = [conn.fd for conn in connections if conn.laddr == listen_address]
        dialed = [conn.fd for conn in connections if conn.raddr == next_address]
        if (len(accepted), len(dialed)) != (1, 1):
            raise RuntimeError("its sockets were not found")
        for descriptor, connection in zip(accepted + dialed, link.ring, strict=True):
            connection.setblocking(False)
            if connection.family == socket.AF_UNIX:
                enlarge_buffers(connection)
            os.dup2(connection.fileno(), descriptor, inheritable=False)
    return group
