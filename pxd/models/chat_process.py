"""Runs a model's tokenizer and chat template in a process with a deadline and a memory limit.

Both are untrusted: a template can compute for ever, or take all memory. A process that exceeds its
limits is killed and restarted, and only the chat it was working on fails.
"""

import logging
import math
import signal
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import trio

from pxd.executors.child_process import ChildProcess, worker_environment
from pxd.models.chat import OptionRefused, PromptTooLong
from pxd.models.chat_worker import (
    LIMITS,
    Encode,
    Encoded,
    Loaded,
    LoadTokenizer,
    Probed,
    ReadProbes,
    Refused,
    Reply,
    TooLong,
    Validate,
    WriteGrammar,
    Written,
    reply_decoder,
)
from pxd.models.conversation import Constraint, Message, Tool
from pxd.models.detokenizer import Vocabulary
from pxd.models.errors import ModelError
from pxd.models.grammars import Calls
from pxd.models.probes import Probes
from pxd.wire import WireError, encode, read_frame

log = logging.getLogger("pxd.models")

SILENT_S = 180.0
"""The longest wait by the clock; the worker limits its processor time, as machines may be busy."""
MEMORY = 2 << 30
LOOK_EVERY_S = 0.1


class ChatStopped(ModelError):
    """A tokenizer or template exceeded its limits, or its process ended by itself."""


class _Job:
    """A chat to encode; its caller may have gone."""

    def __init__(self, frame: bytes) -> None:
        self.frame = frame
        self.done = trio.Event()
        self.outcome: Reply | ModelError | None = None

    def end(self, outcome: Reply | ModelError) -> None:
        self.outcome = outcome
        self.done.set()


class ChatProcess:
    """Runs the process of the model `name`, whose files are in `path`; `run` keeps it alive."""

    vocabulary: Vocabulary

    def __init__(self, name: str, path: Path, *, run_code: bool = False) -> None:
        """`run_code` lets the tokenizer run code of its makers."""
        self._name, self._path, self._run_code = name, path, run_code
        # No buffer: a caller that leaves while waiting for its turn leaves no job behind.
        self._hand_in, self._jobs = trio.open_memory_channel[_Job](0)
        self._scope = trio.CancelScope()

    async def encode(
        self,
        prompt: tuple[Message, ...] | str,
        options: Mapping[str, Any],
        most: int,
        tools: tuple[Tool, ...] = (),
        *,
        whole: bool = False,
    ) -> list[int]:
        """See `ChatTokenizer.encode_chat`, also for its errors, and `encode_text` for a text; may
        raise `ChatStopped` too. Prompts take turns."""
        try:
            frame = encode(Encode(prompt, dict(options), most, tools, whole), 0, LIMITS)
        except (OverflowError, RecursionError, WireError) as error:
            raise OptionRefused(f"an option or a tool is too large or too deep: {error}") from error
        match await self._take_turn(frame):
            case Encoded(tokens):
                return tokens
            case TooLong(tokens):
                raise PromptTooLong(tokens)
            case reply:
                raise AssertionError(f"no reply to a chat: {reply}")

    async def write_grammar(
        self,
        constraint: Constraint | None,
        calls: Calls | None,
        prompt: Sequence[int],
        *,
        is_chat: bool,
    ) -> bytes:
        """See `pxd.models.grammars.write_grammar`, also for its errors; may raise `ChatStopped`,
        too."""
        if self._run_code:
            raise ModelError(
                "answers of a given form are not possible with this model, because the last stage "
                "would have to run the code of its tokenizer"
            )
        command = WriteGrammar(
            constraint, calls, is_chat and self.vocabulary.thinks(prompt), is_chat
        )
        reply = await self._take_turn(encode(command, 0, LIMITS))
        assert isinstance(reply, Written)
        return reply.grammar

    async def validate(self, schema: str, text: str) -> None:
        """Raises `ModelError` if the JSON `text` violates the schema, or cannot be checked."""
        await self._take_turn(encode(Validate(schema, text), 0, LIMITS))

    async def probes(self) -> Probes:
        """See `ChatTokenizer.probes`."""
        reply = await self._take_turn(encode(ReadProbes(), 0, LIMITS))
        assert isinstance(reply, Probed)
        return reply.probes

    async def _take_turn(self, frame: bytes) -> Reply:
        """Send a command and wait for its reply. Raises `ModelError` for a refusal."""
        job = _Job(frame)
        try:
            await self._hand_in.send(job)
        except trio.BrokenResourceError:
            raise self._stopped() from None
        await job.done.wait()
        match job.outcome:
            case Refused(reason, options=True):
                raise OptionRefused(reason)
            case Refused(reason):
                raise ModelError(reason)
            case ModelError() as refusal:
                raise refusal
            case reply:
                assert reply is not None
                return reply

    def stop(self) -> None:
        self._scope.cancel()

    def _stopped(self) -> ChatStopped:
        return ChatStopped(f"{self._name} is no longer served, or its files have changed")

    async def run(
        self, *, task_status: "trio.TaskStatus[ChatProcess]" = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run until `stop`. Raises `ModelError` if the tokenizer cannot be loaded at first."""
        job = None
        with self._scope, self._jobs:
            try:
                job = await self._serve(None, task_status)
                while True:
                    try:
                        job = await self._serve(job)
                    except ModelError as error:
                        # Do not try again before the next chat.
                        (job or await self._jobs.receive()).end(error)
                        job = None
            finally:
                if job is not None and not job.done.is_set():
                    job.end(self._stopped())

    async def _serve(
        self,
        job: _Job | None,
        task_status: "trio.TaskStatus[ChatProcess]" = trio.TASK_STATUS_IGNORED,
    ) -> _Job | None:
        """Run one process from start to end, with `job` first. If a job arrives after the process
        has ended while idle, return it for the next process.

        Raises `ModelError` if the process cannot take chats.
        """
        async with self._process() as child:
            load = encode(LoadTokenizer(str(self._path), self._run_code), 0, LIMITS)
            loaded = await self._ask(child, load)
            if isinstance(loaded, Refused):
                raise ModelError(loaded.reason)
            if not isinstance(loaded, Loaded):
                raise ModelError(f"the tokenizer of {self._name} sent an unexpected reply")
            self.vocabulary = loaded.vocabulary
            task_status.started(self)
            while True:
                if job is None:
                    job = await self._jobs.receive()
                    if child.ended:
                        return job
                try:
                    job.end(await self._ask(child, job.frame))
                except ChatStopped as error:
                    log.error("%s", error)
                    job.end(error)
                    return None
                finally:
                    if not job.done.is_set():
                        job.end(self._stopped())
                job = None

    @asynccontextmanager
    async def _process(self) -> AsyncIterator[ChildProcess]:
        # -P keeps the daemon's working directory out of the module search path.
        command = [sys.executable, "-P", "-m", "pxd.models.chat_worker"]
        try:
            child = await ChildProcess.start(command, "tokenizer", worker_environment())
        except OSError as error:
            raise ChatStopped(f"cannot start the tokenizer of {self._name}: {error}") from error
        try:
            yield child
        finally:
            with trio.CancelScope(shield=True):
                await child.reap()

    async def _ask(self, child: ChildProcess, frame: bytes) -> Reply:
        """Return the reply to a frame. Raises `ChatStopped`, after which the process is gone."""
        over, reply = "", None

        async def watch() -> None:
            nonlocal over
            # Count checks instead of using the clock: a laptop's sleep is not the model's time.
            for _ in range(math.ceil(SILENT_S / LOOK_EVERY_S)):
                await trio.sleep(LOOK_EVERY_S)
                if child.resident > MEMORY:
                    over = f"{MEMORY / (1 << 30):.2g} GiB of memory"
                    break
            else:
                over = f"{SILENT_S:.0f} s"
            child.kill()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            nursery.start_soon(child.read_output)
            with suppress(EOFError, OSError, trio.BrokenResourceError, WireError):
                await child.stream.send_all(frame)
                reply, _ = await read_frame(child.read_exactly, reply_decoder, LIMITS)
            nursery.cancel_scope.cancel()
        if reply is not None:
            return reply
        await child.reap()
        if child.signal == signal.SIGXCPU:
            over = "its share of processor time"
        whose = f"the tokenizer and chat template of {self._name}"
        if over:
            raise ChatStopped(f"{whose} took more than {over} and were stopped")
        raise ChatStopped(f"the process of {whose} ended: {child.explain()}")
