"""Drains and resumes nodes. Each node changes its own state, and remembers it across restarts.

A drained node stays a member, but plans give it no layers. `Drains.set` runs where the command was
given, and calls `_serve` on the target node, which may be the same one.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from pxd.admin.operations.drain_cost import estimate_drain_cost, take_snapshot
from pxd.admin.operations.find_node import NodeCallError, find_member
from pxd.api_types.operations import DrainCost, DrainResult, DrainSeconds
from pxd.bounds import Timestamp
from pxd.cluster.records import DrainMode
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.pipeline.stage_host import StageHost
from pxd.token_bucket import TokenBucket

log = logging.getLogger(__name__)

ASK_TIMEOUT_S = 5.0
# How often members may make this node write to its disk.
CHANGES_PER_S = 0.5
CHANGES_AT_ONCE = 20.0
CHECK_S = 1.0
"""How often to compare the end of a drain with the time of day. A timer would not count the time
that the machine sleeps."""


class Drain(msgspec.Struct, frozen=True):
    """Whether a node is to be drained: it takes no part in plans, but stays a member."""

    drained: bool
    force: bool = False
    """End its stages at once, whether or not other nodes can take over."""
    seconds: DrainSeconds | None = None
    """Resume after this long. It is a duration, because the clocks of nodes differ."""


class DrainDone(msgspec.Struct, frozen=True):
    changed: bool
    until: Timestamp = 0.0
    """The Unix time at which the drain ends by itself; 0 for never."""


DRAIN: Method[Drain, DrainDone] = Method("node.drain", Drain, DrainDone)


class _DrainState(NamedTuple):
    mode: DrainMode | None
    until: float = 0.0
    """As in `DrainDone`."""


_IN_SERVICE = _DrainState(mode=None)


def choose_drain_mode(*, drained: bool, force: bool) -> DrainMode | None:
    """Convert the two flags of a `Drain`, or of the saved state."""
    if not drained:
        return None
    return "forced" if force else "graceful"


class Drains:
    """Drains and resumes nodes. The latest request counts, with its force and its duration. A
    resumed node also retries models that it kept failing to run."""

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        stages: StageHost,
        keep_executor_ready: Callable[[bool], Awaitable[None]],
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._stages = stages
        self._keep_executor_ready = keep_executor_ready
        self._rate_limit = TokenBucket(CHANGES_PER_S, CHANGES_AT_ONCE)
        self._state_lock = trio.Lock()
        """Keeps a request and an expiry from interleaving, so that disk and record agree."""
        network.serve(DRAIN, self._serve)

    async def estimate_cost(self, name_or_id: str | None, *, force: bool) -> DrainCost:
        """Forecast the drain of a member, without changing anything. Raises `NodeCallError`."""
        cluster = self._cluster
        node = find_member(cluster.me if name_or_id is None else name_or_id, cluster)
        if node.id not in (record.id for record in cluster.live_records()):
            raise NodeCallError("unreachable", f"{node.name or node.id} is offline")
        snapshot = take_snapshot(cluster)
        estimate = partial(estimate_drain_cost, snapshot, node, trio.current_time(), force=force)
        return await trio.to_thread.run_sync(estimate)

    async def set(self, name_or_id: str | None, request: Drain) -> DrainResult:
        """Drain or resume a member; None means this node. Raises `NodeCallError`."""
        cluster = self._cluster
        node = find_member(cluster.me if name_or_id is None else name_or_id, cluster)
        try:
            done = await self._network.call(node.id, DRAIN, request, timeout=ASK_TIMEOUT_S)
        except NetworkError as error:
            member = cluster.members.get(node.id)
            is_live = member is not None and member.is_live
            reason = f"refused: {error}" if is_live else "is offline"
            message = f"{node.name or node.id} {reason}"
            is_storage_error = isinstance(error, CallFailed) and error.code == "storage"
            raise NodeCallError(
                "storage" if is_storage_error else "unreachable", message
            ) from error
        if done.changed and not request.drained:
            await self._wait_until_in_service(node.id)
        return DrainResult(
            node=node,
            drained=request.drained,
            changed=done.changed,
            forced=request.force,
            until=done.until or None,
        )

    async def _wait_until_in_service(self, node: str) -> None:
        """Wait for gossip to bring the node's new record, or the next request would be refused."""
        with trio.move_on_after(ASK_TIMEOUT_S):
            while member := self._cluster.members.get(node):
                if not (member.record.is_drained or member.record.quarantined):
                    return
                await self._cluster.changed.event.wait()

    async def run(self) -> None:
        """Apply the drain that this node started with, and end expired drains, until cancelled."""
        await self._keep_executor_ready(not self._cluster.record.is_drained)
        while True:
            async with self._state_lock:
                if 0 < self._cluster.record.drained_until <= self._cluster.now():
                    log.info("this machine is back in service: its drain has expired")
                    await self._apply(_IN_SERVICE)
                    # If this fails, the record says so, and the stored drain is over, too.
                    with suppress(OSError):
                        await self._save(_IN_SERVICE)
            while not self._cluster.record.drained_until:
                await self._cluster.changed.event.wait()
            await trio.sleep(CHECK_S)

    async def _serve(self, peer: str, request: Drain) -> DrainDone:
        """Drain or resume this node. If the change cannot be stored, it is not applied."""
        drained = request.drained
        mode = choose_drain_mode(drained=drained, force=request.force)
        until = self._cluster.now() + request.seconds if drained and request.seconds else 0.0
        new_state = _DrainState(mode, until)
        async with self._state_lock:
            record = self._cluster.record
            old_state = _DrainState(record.drain, record.drained_until)
            # Resuming also applies to a node that gave up a model or a fast path by itself.
            gave_up = record.quarantined != () or self._stages.failures.has_active_fallbacks
            changed = old_state != new_state or (not drained and gave_up)
            if changed:
                if not self._rate_limit.take(trio.current_time()):
                    raise CallFailed(
                        "too-often", "too many drain and resume requests; try again shortly"
                    )
                state = "drained" if drained else "no longer drained"
                if mode == "forced":
                    state += " by force"
                log.warning(
                    "this machine is %s (requested by %s)", state, self._cluster.name_of(peer)
                )
            try:
                await self._save(new_state)
            except OSError as error:
                log.error("cannot store whether this machine is drained: %s", error)
                raise CallFailed("storage", "it cannot write to its disk") from error
            await self._apply(new_state)
        if not drained:
            self._stages.reset_failures()
        return DrainDone(changed, until)

    async def _save(self, state: _DrainState) -> None:
        await self._cluster.save(
            drained=state.mode is not None,
            drain_forced=state.mode == "forced",
            drained_until=state.until,
        )

    async def _apply(self, state: _DrainState) -> None:
        self._cluster.update(drain=state.mode, drained_until=state.until)
        self._stages.reconcile_again()
        await self._keep_executor_ready(state.mode is None)
