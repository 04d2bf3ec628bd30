"""Makes SGLang load one rank's shard of a stage, and all-reduce through the TP group's collective.

SGLang's layers cut their weights by the rank and size of its tensor-parallel group. That group gets
both from the shard, and no process group: a rank loads alone, and joins the others later.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from pxd.executors.sglang.nccl import all_reduce_tensor
from pxd.executors.tensor_parallel.collective import Collective
from pxd.wire import Shard

# SGLang has separate tensor-parallel (TP) settings for dense layers, attention and experts.
_TP_PREFIXES = ("tp", "attn_tp", "moe_tp")


class SglangAllReduce:
    """Takes the place of `GroupCoordinator.all_reduce`."""

    def __init__(self) -> None:
        self.collective: Collective | None = None  # With None, inputs are returned unchanged.

    def __call__(self, input_: torch.Tensor) -> torch.Tensor:
        return all_reduce_tensor(self.collective, input_)


class _NoProcessGroup:
    """Makes any other collective operation fail. With a group of one, it would do nothing."""


@contextmanager
def override_tp_rank(shard: Shard) -> Iterator[None]:
    """Within the context, make SGLang's single-rank runtime act as the rank of `shard`."""
    from sglang.srt.runtime_context import get_parallel

    parallel = get_parallel()
    size = len(shard.shares)
    group = copy.copy(parallel.tp_group)
    group.world_size = size
    group.ranks = list(range(size))
    group.rank = group.rank_in_group = shard.rank
    group.device_group = _NoProcessGroup()
    group.all_reduce = SglangAllReduce()
    values = {"size": size, "rank": shard.rank, "group": group}
    # This gives `tp_size`, `tp_rank`, `tp_group`, `attn_tp_size` and so on.
    fields = {f"{kind}_{name}": value for kind in _TP_PREFIXES for name, value in values.items()}
    with parallel.override(**fields):
        yield


def get_group_all_reduce() -> SglangAllReduce:
    """Return the all-reduce that `override_tp_rank` installed in SGLang's TP group."""
    from sglang.srt.runtime_context import get_parallel

    all_reduce: SglangAllReduce = get_parallel().tp_group.all_reduce
    return all_reduce
