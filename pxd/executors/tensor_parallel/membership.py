"""Keeps a worker connected to its tensor-parallel group, and reports when the group breaks.

A worker listens to its own daemon, and to the link: its sockets to all other ranks. Rank 0 gets
steps from its daemon (`step`) and broadcasts them. The other ranks get them over the link
(`serve`).

The daemon holds the link's sockets too, and closes them after it has reported a failure to rank 0.
"""

import logging
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

from pxd.executors.client.watchdog import MAX_TIMEOUT_S
from pxd.executors.protocol import ExecutorError, StepOutput, StepRejected
from pxd.executors.tensor_parallel.collective import GroupBroken
from pxd.executors.tensor_parallel.rank_messages import receive_message
from pxd.executors.tensor_parallel.shard_engine import RankFailed, ShardEngine
from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from pxd.executors.worker.messages import Command, Following, GroupBroke, JoinGroup
from pxd.executors.worker.step_errors import classify_step_error
from pxd.machine.process.worker_socket import FrameSocket
from pxd.wire import MAX_REASON, Buffer, NackCode, Step

log = logging.getLogger(__name__)

HANDSHAKE_TIMEOUT_S = 20.0
STEP_TIMEOUT_S = MAX_TIMEOUT_S
"""How long a rank may be silent: a first step may compile. The daemons notice dead ranks sooner."""
IDLE_POLL_S = 0.5
"""How often rank 0 polls its link between steps. Spinning on it would take its daemon's core."""
ACTIVITY_REPORT_INTERVAL_S = 1.0
"""How often a rank other than 0 tells its daemon that it is running steps."""


class GroupMembership:
    """Connects a worker's `ShardEngine` to the other ranks. `frames` is the daemon's socket."""

    def __init__(self, engine: ShardEngine, frames: FrameSocket[Command]) -> None:
        self._engine = engine
        self._daemon_socket = frames
        self._link: SocketCollective | None = None  # None outside of a group
        self._last_activity_report = -math.inf

    @property
    def is_linked(self) -> bool:
        return self._link is not None

    def join(self, command: JoinGroup) -> None:
        """Join a group over the sockets that came with `command`. Raises `ExecutorError`."""
        spec = command.link
        sockets = self._daemon_socket.take_sockets(len(spec.peers) + len(spec.ring))
        link = None
        self.leave()
        try:
            link = SocketCollective(spec, sockets, HANDSHAKE_TIMEOUT_S)
            link.handshake()
            link.timeout = STEP_TIMEOUT_S
            self._engine.join(link, spec, command.collective)
        except Exception as error:
            if link is not None:
                link.release()
            raise ExecutorError(str(error) or type(error).__name__) from error
        self._link = link

    def leave(self) -> None:
        if (link := self._link) is not None:
            self._link = None
            link.release()
            self._engine.leave()

    def step(self, step: Step, body: Buffer) -> StepOutput:
        """Run a step from the daemon. Raises `StepRejected`."""
        if (link := self._link) is not None:
            with self._leave_on_error():
                if link.rank != 0:
                    raise GroupBroken("its session has ended")
                return self._engine.lead(link, step, body)
        # Also reached when `_leave_on_error` has swallowed an error above.
        raise StepRejected("session-closed", "its group is not linked")

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds`; return whether the daemon or another rank has sent something."""
        if (link := self._link) is None:
            return self._daemon_socket.wait(seconds)
        if link.rank == 0:  # Its steps come from the daemon; the link can only bring a failure.
            return self._daemon_socket.wait(seconds) or link.wait(seconds=0) is not None
        if self._daemon_socket.wait(0):
            return True
        sender = link.wait((self._daemon_socket.fileno(),), seconds)  # The daemon also wakes it.
        return sender is not None or self._daemon_socket.wait(0)

    def serve(self) -> bool:
        """Handle the link's next message, or wait until the daemon has a command.

        Returns:
            Whether this rank has run a step with tokens.
        """
        if (link := self._link) is None:
            return False
        with self._leave_on_error():
            if link.rank != 0:
                return self._handle_leader_message(link)
            # Between steps nobody writes to rank 0, so anything on the link is a failure.
            while not self._daemon_socket.wait(IDLE_POLL_S):
                if (sender := link.wait(seconds=0)) is not None:
                    link.receive(sender, limit=0)  # Raises with the reason if the sender is gone.
                    raise GroupBroken(f"{link.names[sender]} is out of step")
        return False

    def _handle_leader_message(self, link: SocketCollective) -> bool:
        """Handle rank 0's next message, if any. Return whether it was a step with tokens."""
        # The daemon and rank 0 take turns, so that neither can starve the other.
        timeout = 0 if self._daemon_socket.wait(0) else math.inf
        if link.wait((self._daemon_socket.fileno(),), timeout) is None:
            return False
        # What has come may be the all-reduce of a rank that got the step earlier.
        # Rank 0's message must then be on its way, so the shorter timeout is enough.
        link.timeout = HANDSHAKE_TIMEOUT_S
        message, body = receive_message(link)
        link.timeout = STEP_TIMEOUT_S
        has_tokens = isinstance(message, Step) and bool(message.rows)
        if (
            has_tokens
            and (now := time.monotonic()) >= self._last_activity_report + ACTIVITY_REPORT_INTERVAL_S
        ):
            self._last_activity_report = now
            self._daemon_socket.send(Following())
        self._engine.follow(message, body)
        return has_tokens

    @contextmanager
    def _leave_on_error(self) -> Iterator[None]:
        """Swallow an error, report it to the daemon, and leave the group.

        Only `StepRejected` passes through: the other ranks know of it, and the group goes on.
        """
        try:
            yield
        except StepRejected:
            raise
        except GroupBroken as error:
            self._report_and_leave(
                str(error), error.code if isinstance(error, RankFailed) else None
            )
        except Exception as error:
            log.exception("this rank failed")
            self._report_and_leave(
                f"{type(error).__name__}: {error}".removesuffix(": "), classify_step_error(error)
            )

    def _report_and_leave(self, reason: str, local_error_code: NackCode | None) -> None:
        """Report and leave. `local_error_code` is None if another rank or the link is at fault."""
        self._daemon_socket.send(GroupBroke(reason[:MAX_REASON], local_error_code))
        self.leave()
