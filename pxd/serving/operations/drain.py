"""Drains and resumes nodes. Each node changes its own state, and remembers it across restarts."""

import logging

import msgspec
import trio

from pxd.cluster.token_bucket import TokenBucket
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.operations.find_node import resolve
from pxd.serving.operations.types import DrainResult
from pxd.serving.pipeline.stage_host import StageHost

log = logging.getLogger("pxd.serving.drain")

ASK_TIMEOUT_S = 5.0
CHANGES_PER_S, CHANGES_AT_ONCE = 0.5, 20.0
"""How often members may make this node write to its disk."""


class DrainError(Exception):
    """A node cannot be drained or resumed. `code` is one word; the message is for people."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class Drain(msgspec.Struct, frozen=True):
    """Whether a node is drained: it takes no part in plans, but stays a member."""

    drained: bool


DRAIN: Method[Drain, Drain] = Method("node.drain", Drain, Drain)
"""Returns the state before the call."""


class Drains:
    """Drains and resumes nodes. A resumed node also retries models that it kept failing to run."""

    def __init__(self, network: Network, cluster: Cluster, stages: StageHost) -> None:
        self._network = network
        self._cluster = cluster
        self._stages = stages
        self._allowance = TokenBucket(CHANGES_PER_S, CHANGES_AT_ONCE)
        network.serve(DRAIN, self._serve)

    async def set(self, wanted: str, *, drained: bool) -> DrainResult:
        """Drain or resume the member that `wanted` names. Raises `DrainError`."""
        members = self._cluster.members
        try:
            node = resolve(
                wanted, {peer: m.record.name for peer, m in members.items()}, known_only=True
            )
        except LookupError as error:
            raise DrainError("unknown_node", str(error)) from error
        request, timeout = Drain(drained), ASK_TIMEOUT_S
        try:
            before = await self._network.call(node.id, DRAIN, request, timeout=timeout)
        except NetworkError as error:
            member = members.get(node.id)
            state = member.state if member else "gone"
            message = f"{node.name or node.id} ({state}) did not do it: {error}"
            disk = isinstance(error, CallFailed) and error.code == "storage"
            raise DrainError("storage" if disk else "unreachable", message) from error
        return DrainResult(node=node, drained=drained, changed=before.drained != drained)

    async def _serve(self, peer: str, request: Drain) -> Drain:
        record = self._cluster.record
        # Resuming also applies to a node that gave up a model by itself.
        before = Drain(record.drained or (not request.drained and record.quarantined != ()))
        if request != before:
            if not self._allowance.take(trio.current_time()):
                raise CallFailed("too-often", "it was drained and resumed too often just now")
            word = "drained" if request.drained else "no longer drained"
            log.warning("this node is %s, on the word of %s", word, peer)
        try:
            await self._cluster.save(drained=request.drained)
        except OSError as error:
            log.error("cannot store whether this node is drained: %s", error)
            raise CallFailed("storage", "it cannot write to its disk") from error
        self._cluster.update(drained=request.drained)
        if not request.drained:
            self._stages.reset_failures()
        return before
