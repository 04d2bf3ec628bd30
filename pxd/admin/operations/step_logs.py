"""Collects the latest steps of all members, for `pxd bench --trace`."""

from collections.abc import Mapping

import msgspec
import trio

from pxd.api_types.trace import ClusterReading, LogPosition, NodeReading, StepChunk
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.pipeline.step_log import StepLog
from pxd.token_bucket import TokenBucket

ASK_TIMEOUT_S = 2.0
"""The other nodes' logs fill up while one node is silent, so the wait for it is short."""
# How often members may make this node send its log.
READS_PER_S = 10.0
READS_AT_ONCE = 20.0


class StepQuery(msgspec.Struct, frozen=True):
    after: LogPosition | None


READ_STEPS: Method[StepQuery, StepChunk] = Method("node.steps", StepQuery, StepChunk, limit=256)


class StepLogs:
    """Serves this node's `log` to members, and asks them for theirs."""

    def __init__(self, network: Network, cluster: Cluster, log: StepLog) -> None:
        self._network = network
        self._cluster = cluster
        self.log = log
        self._rate_limit = TokenBucket(READS_PER_S, READS_AT_ONCE)
        network.serve(READ_STEPS, self._serve)

    async def read(self, positions: Mapping[str, LogPosition]) -> ClusterReading:
        """Ask each online member for its steps since its position, which is by peer id."""
        readings = []

        async def ask(node: str, name: str) -> None:
            query = StepQuery(positions.get(node))
            asked_at = trio.current_time()
            try:
                chunk = await self._network.call(node, READ_STEPS, query, timeout=ASK_TIMEOUT_S)
            except (CallFailed, NetworkError):
                chunk = None  # The next reading asks again, and the trace notes what stays missing.
            readings.append(NodeReading(node, name, asked_at, trio.current_time(), chunk))

        async with trio.open_nursery() as nursery:
            for node, member in self._cluster.members.items():
                if member.is_live:
                    nursery.start_soon(ask, node, member.record.name)
        return ClusterReading(self.log.boot, tuple(readings))

    async def _serve(self, _peer: str, query: StepQuery) -> StepChunk:
        now = trio.current_time()
        if not self._rate_limit.take(now):
            raise CallFailed("too-often", "too many requests; try again shortly")
        return self.log.read(query.after, now)
