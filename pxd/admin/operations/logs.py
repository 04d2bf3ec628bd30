"""Reads the log of any member, for `pxd logs NODE`."""

from pathlib import Path

import trio

from pxd.admin.operations.find_node import NodeCallError, find_member
from pxd.machine.process.log_file import LogChunk, LogQuery, read_log
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.token_bucket import TokenBucket

ASK_TIMEOUT_S = 10.0
# How often members may make this node read from its disk.
READS_PER_S = 20.0
READS_AT_ONCE = 200.0

READ_LOG: Method[LogQuery, LogChunk] = Method("node.log", LogQuery, LogChunk, limit=256)


class NodeLogs:
    """Serves the log at `path` to members, and asks them for theirs."""

    def __init__(self, network: Network, cluster: Cluster, path: Path) -> None:
        self._network = network
        self._cluster = cluster
        self._path = path
        self._rate_limit = TokenBucket(READS_PER_S, READS_AT_ONCE)
        self._one_thread = trio.CapacityLimiter(1)
        network.serve(READ_LOG, self._serve)

    async def read(self, name_or_id: str, query: LogQuery) -> LogChunk:
        """Read from a member's log. Raises `NodeCallError`."""
        node = find_member(name_or_id, self._cluster)
        try:
            return await self._network.call(node.id, READ_LOG, query, timeout=ASK_TIMEOUT_S)
        except CallFailed as error:
            message = f"{node.name} did not send its log: {error.message}"
            raise NodeCallError("unreachable", message) from error
        except NetworkError as error:
            message = f"{node.name} cannot be reached; run `pxd logs` on that machine"
            raise NodeCallError("unreachable", message) from error

    async def _serve(self, _peer: str, query: LogQuery) -> LogChunk:
        if not self._rate_limit.take(trio.current_time()):
            raise CallFailed("too-often", "too many requests; try again shortly")
        try:
            return await trio.to_thread.run_sync(
                read_log, self._path, query, limiter=self._one_thread
            )
        except OSError as error:
            raise CallFailed("storage", f"cannot read {self._path}: {error.strerror}") from error
