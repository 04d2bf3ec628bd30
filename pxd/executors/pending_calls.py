"""The commands that a `WorkerExecutor` has sent and that still await their reply.

`resolve` delivers the worker's reply, and `fail` reports that the worker has died instead.
"""

from collections.abc import Callable

import trio

from pxd.executors.messages import Checked, Failed, WorkerReply
from pxd.executors.protocol import ExecutorDied, ExecutorError, Progress, StepResult
from pxd.executors.watchdog import image_timeout_s
from pxd.wire import Buffer, Nack, Sampled, Step

CHECK_TOKENS = 16
"""A health check may take as long as a step of this many tokens."""


class CommandCall:
    """A command that waits for its reply. The reply still arrives if its caller has gone.

    It may take as long as a step of `num_tokens` tokens; None sets no such limit.
    """

    __slots__ = ("done", "num_tokens", "progress", "reply")

    def __init__(self, progress: Progress | None, num_tokens: int | None = None) -> None:
        self.done = trio.Event()
        self.num_tokens = num_tokens
        self.progress = progress
        self.reply: WorkerReply | None = None

    def resolve(self, reply: WorkerReply, _body: Buffer) -> None:
        self.reply = reply
        self.done.set()

    def fail(self, _exit_reason: str) -> None:
        self.done.set()  # `reply` stays None, which tells the caller that the worker has died.


class HealthCheckCall(CommandCall):
    """A health check. Nobody awaits `done`; `callback` gets the result, unless the worker dies."""

    __slots__ = ("_callback",)

    def __init__(self, callback: Callable[[Checked], None]) -> None:
        super().__init__(None, CHECK_TOKENS)
        self._callback = callback

    def resolve(self, reply: WorkerReply, _body: Buffer) -> None:
        self._callback(
            reply if isinstance(reply, Checked) else Checked(fault="an unexpected reply")
        )


class ImageCall(CommandCall):
    """An image of `tokens` tokens that is being encoded."""

    __slots__ = ("timeout_s", "waited_s")

    def __init__(self, tokens: int) -> None:
        super().__init__(None)
        self.timeout_s = image_timeout_s(tokens)
        self.waited_s = 0.0  # advanced by `WorkerExecutor._watch_for_hang`


class StepCall:
    """A step of `num_tokens` tokens that waits for its result."""

    __slots__ = ("_callback", "num_tokens")

    progress = None

    def __init__(self, num_tokens: int, callback: Callable[[StepResult], None]) -> None:
        self.num_tokens = num_tokens
        self._callback = callback

    def resolve(self, reply: WorkerReply, body: Buffer) -> None:
        match reply:
            case Step():
                self._callback((reply, body))
            case Sampled() | Nack():
                self._callback(reply)
            case Failed():
                self._callback(ExecutorError(reply.reason))
            case _:
                self._callback(ExecutorDied("the worker sent an unexpected reply"))

    def fail(self, exit_reason: str) -> None:
        self._callback(ExecutorDied(exit_reason))
