"""Runs one rank of a tensor-parallel group on SGLang.

Each rank has a slice of every layer. A *collective* is the connection over which the ranks sum
their partial results. A rank loads without one, and gets it once the whole group is up.
"""

from typing import Any

import torch

from pxd.executors.sglang.nccl import NcclCollective
from pxd.executors.sglang.runner import SglangRunner
from pxd.executors.sglang.runtime import SglangStageSpec
from pxd.executors.sglang.tensor_parallel import get_group_all_reduce
from pxd.executors.sglang.validation import validate_group
from pxd.executors.tensor_parallel.collective import Collective, Messenger
from pxd.wire import CollectiveKind, LinkSpec


class SglangShardedRunner(SglangRunner):
    """Implements `pxd.executors.tensor_parallel.collective.NativeCollectiveRunner`."""

    def __init__(self, sglang: Any, spec: SglangStageSpec) -> None:
        super().__init__(sglang, spec)
        self._spec = spec
        self._all_reduce = get_group_all_reduce()
        self._validated_collective: Collective | None = None
        self._graph_runner = None  # SGLang's CUDA graph runner for the validated collective, if any

    def open_collective(self, kind: CollectiveKind, spec: LinkSpec, link: Messenger) -> Collective:
        return NcclCollective(kind, spec, link, torch.device(self.sglang.device))

    def set_collective(self, collective: Collective | None) -> None:
        """Use `collective` for all-reduces, or run alone if it is None.

        All ranks validate a new collective together. Raises `ModelRefused`.
        """
        self._all_reduce.collective = collective
        if collective is not None and collective is not self._validated_collective:
            self._graph_runner = validate_group(self, self._spec, collective)
            self._validated_collective = collective
        # A graph has its all-reduces in it, so alone it would wait for the other ranks.
        self.sglang.decode_cuda_graph_runner = None if collective is None else self._graph_runner
