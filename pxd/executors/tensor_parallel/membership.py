"""Keeps a worker's link to the other ranks, and tells the daemon when the group breaks.

The daemon holds the sockets too. It closes them after it has reported the failure to rank 0.

A worker is one *rank* of a tensor-parallel group, and listens to two things: its own daemon, and
the *link*, which is its sockets to all other ranks. Rank 0 gets steps from its daemon (`step`) and
passes them on. The other ranks get them over the link (`serve`).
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
from pxd.process.worker_socket import FrameSocket
from pxd.wire import MAX_REASON, Buffer, NackCode, Step

log = logging.getLogger("pxd.executors")

HANDSHAKE_S = 20.0
SILENCE_S = MAX_TIMEOUT_S
"""How long a rank may be silent: a first step may compile. The daemons notice dead ranks sooner."""
IDLE_POLL_S = 0.5
"""How often rank 0 polls its link between steps. Spinning on it would take its daemon's core."""
FOLLOWING_EVERY_S = 1.0  # how often another rank tells its daemon that it is running steps


class GroupMembership:
    """Connects a worker's `ShardEngine` to the other ranks. `frames` is the daemon's socket."""

    def __init__(self, engine: ShardEngine, frames: FrameSocket[Command]) -> None:
        self._engine = engine
        self._frames = frames
        self._link: SocketCollective | None = None  # None outside of a group
        self._reported_at = -math.inf

    @property
    def is_linked(self) -> bool:
        return self._link is not None

    def join(self, command: JoinGroup) -> None:
        """Join a group over the sockets that came with `command`. Raises `ExecutorError`."""
        spec = command.link
        sockets = self._frames.take_sockets(len(spec.peers) + len(spec.ring))
        link = None
        self.leave()
        try:
            link = SocketCollective(spec, sockets, HANDSHAKE_S)
            link.handshake()
            link.timeout = SILENCE_S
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
            return self._frames.wait(seconds)
        if link.rank == 0:
            return self._frames.wait(seconds) or link.wait((), 0) is not None
        if self._frames.wait(0):
            return True
        return link.wait((self._frames.fileno(),), seconds) is not None or self._frames.wait(0)

    def serve(self) -> bool:
        """Handle the link's next message, or wait until the daemon has a command.

        Returns:
            Whether this rank has run a step with tokens.
        """
        if (link := self._link) is None:
            return False
        with self._leave_on_error():
            if link.rank != 0:
                return self._follow(link)
            # Between steps nobody writes to rank 0, so anything on the link is a failure.
            while not self._frames.wait(IDLE_POLL_S):
                if (sender := link.wait((), 0)) is not None:
                    link.receive(sender, 0)  # If the sender is gone, this raises with the reason.
                    raise GroupBroken(f"{link.names[sender]} is out of step")
        return False

    def _follow(self, link: SocketCollective) -> bool:
        """Handle rank 0's next message, if any. Return whether it was a step with tokens."""
        # The daemon and rank 0 take turns, so that neither can starve the other.
        timeout = 0 if self._frames.wait(0) else math.inf
        if link.wait((self._frames.fileno(),), timeout) is None:
            return False
        # What has come may be the all-reduce of a rank that got the step earlier.
        # Rank 0's message must then be on its way, so the shorter timeout is enough.
        link.timeout = HANDSHAKE_S
        message, body = receive_message(link)
        link.timeout = SILENCE_S
        has_tokens = isinstance(message, Step) and bool(message.rows)
        if has_tokens and (now := time.monotonic()) >= self._reported_at + FOLLOWING_EVERY_S:
            self._reported_at = now
            self._frames.send(Following())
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
            self._break(str(error), error.code if isinstance(error, RankFailed) else None)
        except Exception as error:
            log.exception("this rank failed")
            self._break(
                f"{type(error).__name__}: {error}".removesuffix(": "), classify_step_error(error)
            )

    def _break(self, reason: str, own_failure: NackCode | None) -> None:
        """Report and leave. `own_failure` is None if another rank or the link is at fault."""
        self._frames.send(GroupBroke(reason[:MAX_REASON], own_failure))
        self.leave()
