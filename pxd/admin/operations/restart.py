"""Restarts any member, for `pxd restart`. A node that could not start again keeps running."""

import logging
import os
import subprocess
from collections.abc import Awaitable, Callable

import msgspec
import trio

from pxd.admin.operations.find_node import NodeCallError, find_member
from pxd.api_types.operations import NodeRef, Restarting
from pxd.machine.process import self_restart
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster

log = logging.getLogger(__name__)

CHECK_TIMEOUT_S = 300.0
"""This is long, because a new single-file build has to unpack itself first."""


class Restart(msgspec.Struct, frozen=True):
    now: bool = False
    """Whether to restart without waiting for other nodes to take over."""


RESTART: Method[Restart, Restarting] = Method("node.restart", Restart, Restarting, limit=256)


class Restarter:
    """Asks members to restart, and restarts this node when asked.

    `leave(now)` makes this node leave and then start again. It returns the max seconds that the
    node waits for others, or None if the node is stopping for good.
    """

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        leave: Callable[[bool], float | None],
        dry_run: Callable[[], Awaitable[list[str]]],
    ) -> None:
        self._dry_run = dry_run
        self._network = network
        self._cluster = cluster
        self._leave = leave
        self._dry_run_lock = trio.Lock()
        """Allows one dry run at a time."""
        network.serve(RESTART, self._serve)

    async def restart(self, name_or_id: str | None, *, now: bool) -> Restarting:
        """Begin to restart a member; None means this node. Raises `NodeCallError`."""
        node = find_member(name_or_id or self._cluster.me, self._cluster)
        try:
            return await self._network.call(
                node.id, RESTART, Restart(now), timeout=CHECK_TIMEOUT_S + 10
            )
        except CallFailed as error:
            message = f"{node.name} did not restart: {error.message}"
            raise NodeCallError("not_restarted", message) from error
        except NetworkError as error:
            message = f"{node.name} cannot be reached; run `pxd restart` on that machine"
            raise NodeCallError("unreachable", message) from error

    async def _serve(self, peer: str, request: Restart) -> Restarting:
        async with self._dry_run_lock:
            overridden = await self._dry_run()
        max_wait_s = self._leave(request.now)
        if max_wait_s is None:
            raise CallFailed("stopping", "it is stopping; `pxd start` starts it afterwards")
        log.info("restarting (requested by %s)", peer)
        record = self._cluster.record
        node = NodeRef(id=record.id, name=record.name)
        return Restarting(
            node=node, started=record.started_at, within=max_wait_s, overridden=overridden
        )


async def dry_run_start() -> list[str]:
    """Dry-run the command that the restart will run, and return `Restarting.overridden`.

    Raises:
        CallFailed: The command fails, so the node would not start again.
    """
    environment = {**os.environ, self_restart.RESTART_MODE_VAR: self_restart.DRY_RUN}
    reason = f"pxd did not respond within {CHECK_TIMEOUT_S:g} s"
    with trio.move_on_after(CHECK_TIMEOUT_S):
        try:
            process = await trio.run_process(
                self_restart.build_command(),
                env=environment,
                capture_stdout=True,
                capture_stderr=True,
            )
        except subprocess.CalledProcessError as error:
            last_line = _get_last_line(error.stderr.decode(errors="replace").strip())
            reason = last_line.removeprefix("pxd: ")[:500] or f"exit code {error.returncode}"
        except OSError as error:
            reason = str(error)
        else:
            # The last line lists the saved options that the command line overrides.
            return _get_last_line(process.stdout.decode(errors="replace")).split()
    raise CallFailed(
        "cannot-start", f"it is still running, because it would fail to start again: {reason}"
    )


def _get_last_line(text: str) -> str:
    return text.rstrip("\n").split("\n")[-1]
