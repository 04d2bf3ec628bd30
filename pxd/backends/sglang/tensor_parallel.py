"""Makes SGLang load one rank's shard of a stage, and all-reduce with NCCL; on CPUs, with Gloo.

SGLang's layers cut their weights by the rank and size of its tensor-parallel group. That group gets
both from pxd, and no process group: a rank loads alone, and joins the others later.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from pxd.executors.protocol import ExecutorError

TIMEOUT = timedelta(hours=4)
"""Only a backstop, since a rank may compile for long. The daemon kills ranks that hang."""
# SGLang has separate tensor-parallel (TP) settings for dense layers, attention and experts.
_TP_PREFIXES = ("tp", "attn_tp", "moe_tp")


class SglangAllReduce:
    """Takes the place of `GroupCoordinator.all_reduce`."""

    def __init__(self) -> None:
        self._group: Any = None

    def connect(self, store_path: str, rank: int, size: int, device: torch.device) -> None:
        """Meet the other ranks at a file, and test one all-reduce. Raises `ExecutorError`."""
        # PyTorch's usual store would listen on a port, where anybody could write its keys.
        store = dist.FileStore(store_path, size)
        if device.type == "cuda":
            options: Any = dist.ProcessGroupNCCL.Options()
            options._timeout = TIMEOUT
            self._group = dist.ProcessGroupNCCL(store, rank, size, options)
        else:
            self._group = dist.ProcessGroupGloo(store, rank, size, TIMEOUT)
        total = self(torch.tensor([rank + 1.0], device=device))
        if total.item() != size * (size + 1) / 2:
            raise ExecutorError("NCCL's all-reduce is wrong")

    def __call__(self, input_: torch.Tensor) -> torch.Tensor:
        """Sum a float tensor over all ranks, possibly in place. A GPU only queues the work."""
        if self._group is None:
            return input_  # SGLang warms up while it loads.
        total = input_.contiguous()
        self._group.allreduce([total]).wait()
        return total


class _NoProcessGroup:
    """Makes any other collective operation fail. With a group of one, it would do nothing."""


@contextmanager
def override_tp_rank(rank: int, size: int, all_reduce: SglangAllReduce) -> Iterator[None]:
    """Within the context, make SGLang's single-rank runtime act as one of `size` ranks."""
    from sglang.srt.runtime_context import get_parallel

    parallel = get_parallel()
    group = copy.copy(parallel.tp_group)
    group.world_size = size
    group.ranks = list(range(size))
    group.rank = group.rank_in_group = rank
    group.device_group = _NoProcessGroup()
    group.all_reduce = all_reduce
    values = {"size": size, "rank": rank, "group": group}
    # This gives `tp_size`, `tp_rank`, `tp_group`, `attn_tp_size` and so on.
    fields = {f"{kind}_{name}": value for kind in _TP_PREFIXES for name, value in values.items()}
    with parallel.override(**fields):
        yield
