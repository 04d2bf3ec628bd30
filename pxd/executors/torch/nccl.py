"""Adds up the ranks' tensors on their GPUs with NCCL; on CPUs, with Gloo, which has the same API.

Neither encrypts or authenticates, so they listen only on loopback or on a trusted link. The ranks
meet in a store of rank 0, and learn where that is over their own link.
"""

import os
import socket
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray

from pxd.executors.group.collective import Collective, GroupBroken, Messenger
from pxd.executors.protocol import ExecutorError
from pxd.executors.watchdog import MAX_S
from pxd.wire import CollectiveKind, LinkEnd, LinkSpec

TIMEOUT = timedelta(seconds=MAX_S)
"""Long before that, the daemon has killed a rank that waits for one that is gone."""


class NcclCollective:
    """A `Collective` that also takes tensors where they are. CUDA graphs can capture that."""

    def __init__(
        self, kind: CollectiveKind, spec: LinkSpec, link: Messenger, device: torch.device
    ) -> None:
        """See `NativeCollectiveRunner.open_collective`."""
        if kind != "nccl":
            raise ExecutorError(f"this executor has no collective {kind!r}")
        ends = [peer.here for peer in spec.peers]
        if not all(end.host for end in ends):
            raise ExecutorError("NCCL needs a link that both ends trust")
        # Ranks on this machine can reach those addresses, too.
        ends = [end for end in ends if end.interface] or ends
        self._device, size = device, len(spec.peers) + 1
        try:
            store = _open_store(spec, link, ends[0].host)
            if device.type == "cuda":
                os.environ.update(nccl_environment(ends))
                options: Any = dist.ProcessGroupNCCL.Options()
                options._timeout = TIMEOUT
                self._group: Any = dist.ProcessGroupNCCL(store, spec.rank, size, options)
            else:
                gloo: Any = dist.ProcessGroupGloo
                options = gloo._Options()
                options._timeout = TIMEOUT
                options._devices = [gloo.create_device(hostname=ends[0].host)]
                self._group = gloo(store, spec.rank, size, options)
        except (OSError, RuntimeError, AttributeError) as error:
            raise ExecutorError(f"NCCL cannot be set up: {error}") from error
        # NCCL connects at its first use.
        if self.all_reduce(np.array([spec.rank + 1], np.float32))[0] != size * (size + 1) / 2:
            raise ExecutorError("NCCL adds up wrongly")

    def all_reduce(self, own: NDArray[np.float32]) -> NDArray[np.float32]:
        return self.all_reduce_tensor(torch.from_numpy(own).to(self._device)).cpu().numpy()

    def all_reduce_tensor(self, own: torch.Tensor) -> torch.Tensor:
        """The sum of all ranks' floats of one shape, in their dtype. May reuse `own`. On a GPU it
        only queues the work. Raises `GroupBroken`."""
        total = own.contiguous()
        try:
            self._group.allreduce([total]).wait()
        except RuntimeError as error:
            raise GroupBroken(f"an all-reduce failed: {error}") from error
        return total


def all_reduce_tensor(collective: Collective | None, own: torch.Tensor) -> torch.Tensor:
    """The sum of all ranks' floats of one shape, in their dtype and on their device. Without a
    collective, `own`."""
    if collective is None:
        return own
    if isinstance(collective, NcclCollective):
        return collective.all_reduce_tensor(own)
    values = own.reshape(-1, own.shape[-1]).cpu().float().contiguous()
    total = torch.from_numpy(collective.all_reduce(values.numpy()))
    return total.to(own.dtype).to(own.device).view(own.shape)


def nccl_environment(ends: list[LinkEnd]) -> dict[str, str]:
    """Keep NCCL to these ends. By itself it would take any network that it finds."""
    interfaces = sorted({end.interface or "lo" for end in ends})
    found = {"NCCL_SOCKET_IFNAME": "=" + ",".join(interfaces), "NCCL_IB_DISABLE": "1"}
    if all(end.rdma_device for end in ends):
        devices = sorted({end.rdma_device for end in ends})
        found |= {"NCCL_IB_DISABLE": "0", "NCCL_IB_HCA": "=" + ",".join(devices)}
    return found


def _open_store(spec: LinkSpec, link: Messenger, own_host: str) -> dist.Store:
    """Rank 0 listens at one address, which all others must reach."""
    if spec.rank:
        host, _, port = link.receive(0, 64).decode().rpartition(" ")
        return dist.TCPStore(host, int(port), timeout=TIMEOUT)
    family = socket.AF_INET6 if ":" in own_host else socket.AF_INET
    # By itself, the store would listen on all interfaces.
    listener = socket.create_server((own_host, 0), family=family)
    own_port = listener.getsockname()[1]
    store = dist.TCPStore(
        own_host,
        own_port,
        is_master=True,
        timeout=TIMEOUT,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
    )
    link.send(f"{own_host} {own_port}".encode())
    return store
