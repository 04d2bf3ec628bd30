"""Runs all-reduces on the ranks' GPUs with NCCL; on CPUs, with Gloo, which has the same API.

Neither encrypts or authenticates, so they listen only on loopback or on a trusted link. What the
ranks need to find each other, such as NCCL's secret id, travels only over their own link.
"""

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import msgspec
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
EXCHANGE_EVERY_S = 0.01
MAX_MESSAGE = 1 << 20


class NcclCollective:
    """A `Collective` that also takes tensors where they are. CUDA graphs can capture that."""

    def __init__(
        self, kind: CollectiveKind, spec: LinkSpec, link: Messenger, device: torch.device
    ) -> None:
        """See `NativeCollectiveRunner.open_collective`."""
        if kind != "nccl":
            raise ExecutorError(f"this engine has no collective {kind!r}")
        ends = [peer.here for peer in spec.peers]
        if not all(end.host for end in ends):
            raise ExecutorError("NCCL needs a link that both ends trust")
        # Ranks on this machine can reach those addresses, too.
        ends = [end for end in ends if end.interface] or ends
        self._device, size = device, len(spec.peers) + 1
        try:
            with _shared_store(spec, link) as store:
                self._group = _process_group(store, spec.rank, size, ends, device)
                # NCCL connects at its first use.
                total = self.all_reduce(np.array([spec.rank + 1], np.float32))[0]
        except (OSError, RuntimeError, AttributeError) as error:
            raise ExecutorError(f"NCCL cannot be set up: {error}") from error
        if total != size * (size + 1) / 2:
            raise ExecutorError("NCCL's all-reduce is wrong")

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


def _process_group(
    store: dist.Store, rank: int, size: int, ends: list[LinkEnd], device: torch.device
) -> Any:
    if device.type == "cuda":
        os.environ.update(nccl_environment(ends))
        options: Any = dist.ProcessGroupNCCL.Options()
        options._timeout = TIMEOUT
        return dist.ProcessGroupNCCL(store, rank, size, options)
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._timeout = TIMEOUT
    options._devices = [gloo.create_device(hostname=ends[0].host)]
    return gloo(store, rank, size, options)


@contextmanager
def _shared_store(spec: LinkSpec, link: Messenger) -> Iterator[dist.Store]:
    """A store that gets the keys of all ranks, until all have left the context. PyTorch's own would
    listen on a port, where anybody could read and write them."""
    store, leaving = dist.HashStore(), threading.Event()

    def exchange() -> None:
        known: set[str] = set()
        while True:
            all_leave = leaving.is_set()
            new = {key: store.get(key) for key in store.list_keys() if key not in known}
            link.send(msgspec.msgpack.encode((all_leave, new)))
            for peer in spec.peers:
                message = link.receive(peer.rank, MAX_MESSAGE)
                leaves, theirs = msgspec.msgpack.decode(message, type=tuple[bool, dict[str, bytes]])
                store.multi_set(list(theirs), list(theirs.values()))
                new |= theirs
                all_leave &= leaves
            if all_leave:
                return
            known.update(new)
            time.sleep(EXCHANGE_EVERY_S)

    pool = ThreadPoolExecutor(1)
    exchanging = pool.submit(exchange)
    pool.shutdown(wait=False)
    yield store  # After an error the link is closed, which ends the exchange.
    leaving.set()
    exchanging.result()
