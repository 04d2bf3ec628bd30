"""An arithmetic executor that offloads KV blocks."""

import trio

from pxd.executors.protocol import LoadSpec, StageInfo
from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.scheduler.configs import with_capabilities
from tests.serving.harness import ArithmeticExecutor, ServingCluster, ServingNode
from tests.serving.prompts import NAMES
from tests.support.arithmetic import Disk

BLOCKS = 7
SLOTS = 32


class OffloadExecutor(ArithmeticExecutor):
    """Has a prefix cache, and copies blocks when its engine is told to `finish_copies`."""

    def __init__(self, node: ServingNode) -> None:
        super().__init__(node)
        self.disk = Disk()

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        info = await super().load(spec, progress)
        return with_capabilities(
            info, prefix_cache=True, offload_slots=SLOTS, kv_tokens=BLOCKS * BLOCK_TOKENS
        )


def executors(cluster: ServingCluster, size: int) -> list[OffloadExecutor]:
    return [cluster.nodes[name].executors[-1] for name in NAMES[:size]]  # type: ignore[misc]


async def copy_all_the_time(cluster: ServingCluster, size: int) -> None:
    while True:
        for executor in executors(cluster, size):
            if executor.engine:
                executor.engine.finish_copies()
        await trio.sleep(0.01)
