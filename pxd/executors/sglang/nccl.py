"""Runs all-reduces on the ranks' GPUs with NCCL; on CPUs, with Gloo, which has the same API.

Neither encrypts or authenticates, so they listen only on loopback or on a trusted link. What the
ranks need to find each other, such as NCCL's secret id, travels only over their own link.

`link` is pxd's existing connection between the ranks. A `LinkEnd` is this machine's side of the
network path to one peer; it has a `host` address only if that path is trusted.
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

from pxd.executors.client.watchdog import MAX_TIMEOUT_S
from pxd.executors.protocol import ExecutorError
from pxd.executors.tensor_parallel.collective import Collective, GroupBroken, Messenger
from pxd.executors.tensor_parallel.rank_messages import store_round_decoder
from pxd.wire import CollectiveKind, LinkEnd, LinkSpec

TIMEOUT = timedelta(seconds=MAX_TIMEOUT_S)
"""Only a backstop: the daemon kills a rank much sooner if it waits for a dead one."""
EXCHANGE_INTERVAL_S = 0.01
MAX_MESSAGE_BYTES = 1 << 20


class NcclCollective:
    """A `Collective` that also sums tensors on their device, which CUDA graphs can capture."""

    def __init__(
        self, kind: CollectiveKind, spec: LinkSpec, link: Messenger, device: torch.device
    ) -> None:
        """Connect to the other ranks, and test one all-reduce. Raises `ExecutorError`."""
        if kind != "nccl":
            raise ExecutorError(f"this engine has no collective {kind!r}")
        local_ends = [peer.here for peer in spec.peers]
        if not all(end.host for end in local_ends):
            raise ExecutorError("NCCL needs a link that both ends trust")
        # Prefer network interfaces to loopback: ranks on this machine can reach those, too.
        local_ends = [end for end in local_ends if end.interface] or local_ends
        self._device = device
        world_size = len(spec.peers) + 1
        try:
            with _open_shared_store(spec, link) as store:
                self._group = _create_process_group(
                    store, spec.rank, world_size, local_ends, device
                )
                # NCCL connects at its first use. As a test, the ranks sum 1 + 2 + ... + size.
                total = self.all_reduce(np.array([spec.rank + 1], np.float32))[0]
        except (OSError, RuntimeError, AttributeError) as error:
            raise ExecutorError(f"NCCL cannot be set up: {error}") from error
        if total != world_size * (world_size + 1) / 2:
            raise ExecutorError("NCCL's all-reduce is wrong")

    def all_reduce(self, partial_sum: NDArray[np.float32]) -> NDArray[np.float32]:
        return self.all_reduce_tensor(torch.from_numpy(partial_sum).to(self._device)).cpu().numpy()

    def all_reduce_tensor(self, partial_sum: torch.Tensor) -> torch.Tensor:
        """Sum a float tensor over all ranks, possibly in place.

        On a GPU this only queues the work. Raises `GroupBroken`.
        """
        total = partial_sum.contiguous()
        try:
            self._group.allreduce([total]).wait()
        except RuntimeError as error:
            raise GroupBroken(f"an all-reduce failed: {error}") from error
        return total


def all_reduce_tensor(collective: Collective | None, partial_sum: torch.Tensor) -> torch.Tensor:
    """Sum a float tensor over all ranks, keeping its shape, dtype and device.

    Without a collective, the tensor is returned unchanged.
    """
    if collective is None:
        return partial_sum
    if isinstance(collective, NcclCollective):
        return collective.all_reduce_tensor(partial_sum)
    # pxd's other collectives sum float32 arrays on the host.
    values = partial_sum.reshape(-1, partial_sum.shape[-1]).cpu().float().contiguous()
    total = torch.from_numpy(collective.all_reduce(values.numpy()))
    return total.to(partial_sum.dtype).to(partial_sum.device).view(partial_sum.shape)


def nccl_environment(local_ends: list[LinkEnd]) -> dict[str, str]:
    """Return the variables that restrict NCCL to these link ends. By default it uses any
    network."""
    interfaces = sorted({end.interface or "lo" for end in local_ends})
    # A leading "=" makes NCCL match whole names instead of prefixes.
    environment = {"NCCL_SOCKET_IFNAME": "=" + ",".join(interfaces), "NCCL_IB_DISABLE": "1"}
    if all(end.rdma_device for end in local_ends):
        devices = sorted({end.rdma_device for end in local_ends})
        environment |= {"NCCL_IB_DISABLE": "0", "NCCL_IB_HCA": "=" + ",".join(devices)}
    return environment


def _create_process_group(
    store: dist.Store, rank: int, world_size: int, local_ends: list[LinkEnd], device: torch.device
) -> Any:
    if device.type == "cuda":
        os.environ.update(nccl_environment(local_ends))
        options: Any = dist.ProcessGroupNCCL.Options()
        options._timeout = TIMEOUT
        return dist.ProcessGroupNCCL(store, rank, world_size, options)
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._timeout = TIMEOUT
    options._devices = [gloo.create_device(hostname=local_ends[0].host)]
    return gloo(store, rank, world_size, options)


@contextmanager
def _open_shared_store(spec: LinkSpec, link: Messenger) -> Iterator[dist.Store]:
    """Yield a store that the ranks synchronize over `link`, until all have left the context.

    PyTorch's own store would listen on a port, where anybody could read and write its keys.
    """
    store = dist.HashStore()
    is_done = threading.Event()

    def exchange() -> None:
        """Swap new entries with all peers in rounds, until all ranks are leaving."""
        synced_keys: set[str] = set()
        while True:
            all_done = is_done.is_set()
            new_entries = {
                key: store.get(key) for key in store.list_keys() if key not in synced_keys
            }
            link.send(msgspec.msgpack.encode((all_done, new_entries)))
            for peer in spec.peers:
                message = link.receive(peer.rank, MAX_MESSAGE_BYTES)
                peer_is_done, peer_entries = store_round_decoder.decode(message)
                store.multi_set(list(peer_entries), list(peer_entries.values()))
                new_entries |= peer_entries
                all_done &= peer_is_done
            if all_done:
                return
            synced_keys.update(new_entries)
            time.sleep(EXCHANGE_INTERVAL_S)

    pool = ThreadPoolExecutor(1)
    exchanging = pool.submit(exchange)
    # The thread runs on until `exchange` returns, but an error in the body does not wait for it.
    pool.shutdown(wait=False)
    yield store  # After an error the link is closed, which ends the exchange.
    is_done.set()
    exchanging.result()
