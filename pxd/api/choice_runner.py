"""Generates all choices of one request (prompts times `n`) within its caller's quotas."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import msgspec
import trio

from pxd.api.callers import REQUEST_S, Caller
from pxd.api.daemon import Daemon
from pxd.api.dialects.base import ApiRequest, Choice, ResponseFormatter
from pxd.serving.requests.embedding import task_asked
from pxd.serving.requests.generation import (
    ContextExceeded,
    DeadlineExceeded,
    Delta,
    Generation,
    GenerationFailed,
    RequestError,
)
from pxd.serving.requests.model_loader import ModelLease
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.recovery import RequestStream

REQUEST_ID = "x-request-id"
"""The response header with the id of the first choice in the daemon's log."""
LOGPROB_BYTES, ELEMENT_BYTES = 160, 4
"""Bytes that a log probability and an embedding element hold until they are sent."""


class ChoiceRunner:
    """Generates the choices of one request, within its caller's quotas."""

    def __init__(
        self,
        daemon: Daemon,
        caller: Caller,
        parsed: ApiRequest,
        formatter: ResponseFormatter,
        client: str,
    ) -> None:
        self.formatter, self.clients = formatter, daemon.clients
        self.choices = [
            Choice(index, parsed.model or "") for index in range(len(parsed.prompts) * parsed.n)
        ]
        self.request_id = ""
        """The first choice's id in the daemon's log."""
        self.is_named = False
        """Whether the client knows the choices' ids already."""
        self.notice = WaitNotice()
        self._daemon, self._caller, self._parsed, self._client = daemon, caller, parsed, client
        self._slots = caller.sequences()
        self._deadline = trio.current_time() + (parsed.generation.timeout or math.inf)
        self._lease = ModelLease(parsed.model or "")
        self._accepted = trio.Event()
        self._failure: RequestError | None = None

    async def run(self, take: Callable[[Choice, Delta], Awaitable[None]]) -> None:
        """Run all choices to completion. Raises the first `RequestError` of any.

        `take` gets no delta until all choices that may run at once are accepted, so that a bad
        prompt among them is still an HTTP error.
        """
        parsed, loader = self._parsed, self._daemon.loader
        tasks = (task_asked(each, parsed.generation) or "completion" for each in parsed.prompts)
        capability, may_load = next(tasks, ""), self._caller.may_load
        async with AsyncExitStack() as stack:
            stack.enter_context(self._daemon.api_keys.until_revoked(self._caller.key))
            name = await loader.find(
                parsed.model, capability, may_load=may_load, deadline=self._deadline
            )
            # A stream may begin while the model is being loaded, and names it only once.
            for choice in self.choices:
                choice.model = name
            using = loader.use(
                name,
                self.notice,
                capability=capability,
                keep_alive=parsed.keep_alive,
                may_load=may_load,
                deadline=self._deadline,
            )
            async with self._acquired(self._caller.load_waiters(parsed.model)):
                self._lease = await stack.enter_async_context(using)
            await self._run_all(take)

    async def _run_all(self, take: Callable[[Choice, Delta], Awaitable[None]]) -> None:
        try:
            async with trio.open_nursery() as nursery:
                for choice in self.choices:
                    if choice.index and not all(slots.value for slots in self._slots):
                        self._accepted.set()
                    await nursery.start(self._run_one, choice, take, nursery.cancel_scope)
                self._accepted.set()
        finally:
            if self._caller.key is not None:
                tokens = sum(choice.prompt_tokens + choice.tokens for choice in self.choices)
                self._daemon.api_keys.spend(self._caller.key, tokens)
        if self._failure is not None:
            raise self._failure

    async def _run_one(
        self,
        choice: Choice,
        take: Callable[[Choice, Delta], Awaitable[None]],
        everything: trio.CancelScope,
        *,
        task_status: "trio.TaskStatus[None]",
    ) -> None:
        try:
            async with self._acquired(*self._slots), await self._start(choice) as source:
                self._note_start(choice, source)
                task_status.started()
                await self._accepted.wait()
                async for delta in source:
                    self._note_piece(choice, delta, source)
                    await take(choice, delta)
            if not choice.finish:
                raise GenerationFailed("the output ended unexpectedly")
        except RequestError as error:
            if isinstance(error, ContextExceeded) and len(self._parsed.prompts) > 1:
                error = error.at_index(choice.index // self._parsed.n)
            self._failure = self._failure or error
            everything.cancel()
            await trio.lowlevel.checkpoint()

    @asynccontextmanager
    async def _acquired(self, *semaphores: trio.Semaphore) -> AsyncIterator[None]:
        async with AsyncExitStack() as held:
            with trio.move_on_at(self._deadline) as waiting:
                for semaphore in semaphores:
                    await held.enter_async_context(semaphore)
            if waiting.cancelled_caught:
                raise DeadlineExceeded(
                    "the request timed out while queued behind your other requests"
                )
            yield

    async def _start(self, choice: Choice) -> RequestStream:
        await self._caller.compute(REQUEST_S if choice.index else 0)
        parsed = self._parsed
        prompt, sample = divmod(choice.index, parsed.n)
        generation = _seeded(parsed.generation, sample)
        if generation.timeout is not None and (left := self._deadline - trio.current_time()) > 0:
            generation = msgspec.structs.replace(
                generation, timeout=min(generation.timeout, math.ceil(left))
            )
        tenant = self._caller.tenant(generation.cache_salt)
        return await self._daemon.ingress.generate(
            self._lease.model,
            parsed.prompts[prompt],
            generation,
            self._client,
            parsed.session,
            tenant,
            self.notice,
        )

    def _note_start(self, choice: Choice, source: RequestStream) -> None:
        self.request_id = self.request_id or source.id
        if not self.is_named:
            choice.id = source.id
        choice.model, choice.prompt_tokens = source.model, source.prompt_tokens
        choice.may_reason = source.may_reason
        choice.load_s = self._lease.waited
        if self.formatter.echoes:
            choice.prompt = source.prompt
            self._caller.hold(len(choice.prompt))
        if self.formatter.returns_ids:
            choice.prompt_ids = source.prompt_ids
            self._caller.hold(ELEMENT_BYTES * choice.prompt_tokens)
        if self._parsed.generation.score_prompt:
            self._hold_logprobs(choice.prompt_tokens)

    def _note_piece(self, choice: Choice, delta: Delta, source: RequestStream) -> None:
        self._caller.hold(ELEMENT_BYTES * (len(source.embedding) - len(choice.embedding)))
        choice.add(delta, source)
        if self.formatter.returns_ids and not self._parsed.stream:
            self._caller.hold(ELEMENT_BYTES * delta.tokens)
            choice.token_ids += delta.token_ids
        if delta.logprobs and (self.formatter.keeps_logprobs or not self._parsed.stream):
            self._hold_logprobs(len(delta.logprobs))
            choice.logprobs += delta.logprobs

    def _hold_logprobs(self, tokens: int) -> None:
        self._caller.hold(tokens * (1 + (self._parsed.generation.logprobs or 0)) * LOGPROB_BYTES)


def _seeded(generation: Generation, sample: int) -> Generation:
    """Give each choice of a prompt its own seed, so that they differ."""
    if generation.seed is None or sample == 0:
        return generation
    return msgspec.structs.replace(generation, seed=(generation.seed + sample) % (1 << 63))
