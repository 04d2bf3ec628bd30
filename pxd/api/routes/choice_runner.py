"""Generates all choices of one request (prompts times `n`) within its caller's quotas.

A choice is one completion. The runner first takes a lease on the model, which waits until it is
loaded. Then it starts one task per choice, in order, each once the caller has a free slot for a
sequence. The first failure cancels all the others.

While it runs, the request is listed for `pxd requests`, and metered for `pxd key usage`.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import msgspec
import trio

from pxd.admin.operations.running_requests import RequestState
from pxd.api.access.callers import CPU_S_PER_REQUEST, Caller
from pxd.api.daemon import Daemon
from pxd.api.dialects.base import ApiRequest, Choice, ResponseFormatter
from pxd.api.routes.request_usage import RequestUsage
from pxd.api_types.usage import RequestView
from pxd.serving.request_label import RequestLabel, make_request_id
from pxd.serving.requests.generation import (
    ContextExceeded,
    DeadlineExceeded,
    Delta,
    GenerationFailed,
    RequestError,
)
from pxd.serving.requests.model_hold import Backlog, ModelLease
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.recovery import RequestStream
from pxd.views.messages import first_line

# The memory that a log probability, and an embedding element or token id, hold until they are sent.
LOGPROB_BYTES = 160
ELEMENT_BYTES = 4
WRITE_GRACE_S = 1.0
"""How long a cancelled request may finish a write. A client that reads needs far less."""


class ChoiceRunner:
    """Generates the choices of one request, within its caller's quotas."""

    def __init__(
        self,
        daemon: Daemon,
        caller: Caller,
        request: ApiRequest,
        formatter: ResponseFormatter,
        client_id: str,
        client_request_id: str,
    ) -> None:
        self.formatter = formatter
        self.clients = daemon.clients
        self._name_for_client = request.generation.name_for_client
        model = self._name_for_client(request.model or "")
        self.choices = [Choice(index, model) for index in range(len(request.prompts) * request.n)]
        self.request_id = self.choices[0].id if self.choices else make_request_id()
        """Names the request in its response, in `pxd requests` and in the log."""
        self._arrived_at = trio.current_time()
        self.notice = WaitNotice(self._arrived_at)
        self._client_request_id = client_request_id
        self._is_behind_limit = False
        """Whether it waits for other requests of its caller."""
        self._backlog = Backlog(len(self.choices), is_background=caller.is_background)
        self._daemon = daemon
        self._caller = caller
        self._request = request
        self._client_id = client_id
        self._sequence_limiters = caller.get_sequence_limiters()
        self._deadline = trio.current_time() + (request.generation.timeout or math.inf)
        self._may_send_deltas = trio.Event()
        """Holds back all output, and with it the HTTP status, until the prompts are accepted."""
        self._failure: RequestError | None = None
        self._usage = RequestUsage(request, counts_output=not formatter.is_echo_only)
        self._book_usage: Callable[[], None] = lambda: None

    async def run(
        self,
        on_delta: Callable[[Choice, Delta], Awaitable[None]],
        write_lock: trio.Lock | None = None,
    ) -> None:
        """Run all choices to completion. Raises the first `RequestError` of any.

        `on_delta` is not called until all choices that may run at once are accepted, so that a bad
        prompt among them is still an HTTP error. It holds `write_lock` while it writes.
        """
        async with trio.open_nursery() as nursery:
            await nursery.start(self._obey_owner, nursery.cancel_scope, write_lock or trio.Lock())
            try:
                await self._load_and_run(on_delta)
            except RequestError as error:
                # Raised below, because the nursery would wrap it in an exception group.
                self._failure = self._failure or error
            nursery.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    async def _obey_owner(
        self, work: trio.CancelScope, write_lock: trio.Lock, *, task_status: "trio.TaskStatus[None]"
    ) -> None:
        """Cancel `work` once the owner cancels the request, or revokes its key."""
        caller = self._caller
        try:
            with (
                self._daemon.api_keys.until_revoked(caller.key, caller.apply_limits),
                self._daemon.operations.requests.until_cancelled(self.request_id, self._describe),
            ):
                task_status.started()
                await trio.sleep_forever()
        except RequestError as error:
            self._failure = self._failure or error
        # Cancelling a write closes the connection, and then the client never learns why.
        work.deadline = trio.current_time() + WRITE_GRACE_S
        async with write_lock:
            work.cancel()

    async def _load_and_run(self, on_delta: Callable[[Choice, Delta], Awaitable[None]]) -> None:
        request = self._request
        caller = self._caller
        loader = self._daemon.loader
        usage = self._daemon.operations.usage
        self._require_budget()  # Before it loads a model.
        capability = request.capability
        may_load = caller.may_load
        async with AsyncExitStack() as stack:
            name = await loader.find(
                request.model, capability, may_load=may_load, deadline=self._deadline
            )
            # A stream may begin while the model is being loaded, and names it only once.
            for choice in self.choices:
                choice.model = self._name_for_client(name)
            self._backlog.model = name
            loader.backlogs.add(self._backlog)
            stack.callback(loader.backlogs.remove, self._backlog)
            model_use = loader.use(
                name,
                self.notice,
                capability=capability,
                keep_alive=request.keep_alive,
                may_load=may_load,
                deadline=self._deadline,
                used_as=self._name_for_client(name),
            )
            # The limiter is held only while waiting for the model. The lease outlives it.
            async with self._acquire_all(caller.get_load_limiter(request.model)):
                lease = await stack.enter_async_context(model_use)
            meter = usage.ledger.meter(caller.key, self._name_for_client(name), self._usage.measure)
            with meter as self._book_usage:
                try:
                    await self._run_all(lease, on_delta)
                finally:
                    self._usage.close()

    def _require_budget(self) -> None:
        self._daemon.operations.usage.require_budget(self._caller.key)

    def _describe(self) -> RequestState:
        """Return the request's line in `pxd requests`."""
        key = self._caller.key
        submitted = (choice for choice in self.choices if choice.prompt_tokens)
        running = next((choice for choice in submitted if not choice.finish_reason), None)
        reason = first_line(self.notice.text) or ("" if running else self._explain_wait())
        view = RequestView(
            id=self.request_id,
            client_request_id=self._client_request_id or None,
            key=key.name if key else None,
            model=self._name_for_client(self._backlog.model),
            age_s=round(trio.current_time() - self._arrived_at, 3),
            input_tokens=sum(choice.prompt_tokens for choice in self.choices[:: self._request.n]),
            output_tokens=self._usage.measure().output_tokens,
            state="waiting" if reason else "running",
            reason=reason,
            is_background=self._caller.is_background,
        )
        return RequestState(view, running.id if running else None)

    def _explain_wait(self) -> str:
        """Say why no pipeline has any of the choices, if the model is not the reason."""
        if self.choices and all(choice.finish_reason for choice in self.choices):
            return "its client has yet to read the response"
        if not self._is_behind_limit:
            return "it is being prepared"
        if limit := self._backlog.key_limit:
            return f"its API key has reached its limit of {limit} at once"
        return "it is queued behind other requests of the same client"

    async def _run_all(
        self, lease: ModelLease, on_delta: Callable[[Choice, Delta], Awaitable[None]]
    ) -> None:
        async with trio.open_nursery() as nursery:
            for choice in self.choices:
                if choice.index > 0 and not self._has_free_slot():
                    # Earlier choices have to finish before this one can start.
                    self._may_send_deltas.set()
                await nursery.start(self._run_choice, choice, lease, on_delta, nursery.cancel_scope)
            self._may_send_deltas.set()

    def _has_free_slot(self) -> bool:
        return all(limiter.available_tokens > 0 for limiter in self._sequence_limiters)

    async def _run_choice(
        self,
        choice: Choice,
        lease: ModelLease,
        on_delta: Callable[[Choice, Delta], Awaitable[None]],
        all_choices: trio.CancelScope,
        *,
        task_status: "trio.TaskStatus[None]",
    ) -> None:
        """Generate one choice. It counts as started once its prompt is accepted."""
        self._backlog.key_limit = 0 if self._has_free_slot() else self._caller.key_limit
        queued_at = trio.current_time() if self._backlog.key_limit else None
        try:
            async with self._acquire_all(*self._sequence_limiters):
                try:
                    async with await self._submit(choice, lease, queued_at) as stream:
                        self._record_start(choice, lease, stream)
                        task_status.started()
                        await self._may_send_deltas.wait()
                        async for delta in stream:
                            self._record_delta(choice, delta, stream)
                            await on_delta(choice, delta)
                finally:
                    self._record_end(choice)
            if not choice.finish_reason:
                raise GenerationFailed("the output ended unexpectedly")
        except RequestError as error:
            if isinstance(error, ContextExceeded) and len(self._request.prompts) > 1:
                error = error.at_index(choice.index // self._request.n)
            self._failure = self._failure or error
            all_choices.cancel()
            # End by cancellation: trio forbids returning before `task_status.started()`.
            await trio.lowlevel.checkpoint()

    @asynccontextmanager
    async def _acquire_all(self, *limiters: trio.CapacityLimiter) -> AsyncIterator[None]:
        """Hold all `limiters`. Raises `DeadlineExceeded` if the request times out first."""
        async with AsyncExitStack() as stack:
            self._is_behind_limit = True
            with trio.move_on_at(self._deadline) as waiting:
                for limiter in limiters:
                    await stack.enter_async_context(limiter)
            self._is_behind_limit = False
            if waiting.cancelled_caught:
                raise DeadlineExceeded(
                    "the request timed out while queued behind your other requests"
                ).caused_by("unknown")
            yield

    async def _submit(
        self, choice: Choice, lease: ModelLease, queued_at: float | None
    ) -> RequestStream:
        """`queued_at` is when the choice began to wait for its key's limit, if it had to."""
        if queued_at is not None:
            waited_s = trio.current_time() - queued_at
            self._daemon.operations.step_logs.log.record_wait("key-limit", waited_s)
        if choice is self.choices[-1]:
            self._backlog.key_limit = 0  # It has its slot, and no choice is behind it.
        # The first choice was charged when the request arrived.
        await self._caller.charge_cpu(CPU_S_PER_REQUEST if choice.index else 0)
        request = self._request
        prompt_index, sample_index = divmod(choice.index, request.n)
        key = self._caller.key
        self._require_budget()  # It may have run out while this choice waited.
        choice.key_max_tokens = key.max_tokens if key else 0
        generation = msgspec.structs.replace(
            request.generation, sample_index=sample_index, key_max_tokens=choice.key_max_tokens
        )
        remaining_s = self._deadline - trio.current_time()
        if generation.timeout is not None and remaining_s > 0:
            # The time spent waiting so far counts toward the timeout.
            generation = msgspec.structs.replace(
                generation, timeout=min(generation.timeout, math.ceil(remaining_s))
            )
        tenant = self._caller.tenant(generation.cache_salt)
        return await self._daemon.ingress.generate(
            lease.model,
            request.prompts[prompt_index],
            generation,
            self._client_id,
            request.session,
            tenant,
            self.notice,
            RequestLabel(choice.id, key.name if key else "", self._client_request_id),
        )

    def _record_start(self, choice: Choice, lease: ModelLease, stream: RequestStream) -> None:
        self._backlog.count -= 1
        choice.model = self._name_for_client(stream.model)
        choice.prompt_tokens = stream.prompt_tokens
        choice.prompt_use = stream.prompt_use
        self._usage.on_start(choice)
        choice.sampling = stream.sampling
        choice.drops_oldest = stream.drops_oldest
        choice.may_reason = stream.may_reason
        choice.load_s = lease.waited_s
        if self.formatter.echoes_prompt:
            choice.prompt = stream.prompt
            self._caller.charge_memory(len(choice.prompt))
        if self.formatter.returns_token_ids:
            choice.prompt_ids = stream.prompt_ids
            choice.image_spans = stream.image_spans
            self._caller.charge_memory(ELEMENT_BYTES * choice.prompt_tokens)
        if self._request.generation.score_prompt:
            self._charge_for_logprobs(choice.prompt_tokens)

    def _record_end(self, choice: Choice) -> None:
        """Book a choice against a budget, before the key's next one gets its slot."""
        self._usage.on_end(choice)
        if (key := self._caller.key) and key.tokens_per_day:
            self._book_usage()

    def _record_delta(self, choice: Choice, delta: Delta, stream: RequestStream) -> None:
        """Add a delta to its choice, and charge for what is kept until the response ends."""
        num_new_elements = len(stream.embedding) - len(choice.embedding)
        self._caller.charge_memory(ELEMENT_BYTES * num_new_elements)
        choice.add(delta, stream)
        formatter = self.formatter
        if formatter.returns_token_ids and (formatter.keeps_token_ids or not self._request.stream):
            self._caller.charge_memory(ELEMENT_BYTES * delta.tokens)
            choice.token_ids += delta.token_ids
            if delta.stopped_by and formatter.keeps_token_ids:  # They continue the conversation.
                choice.token_ids = stream.vocabulary.cut_before(choice.token_ids, delta.stopped_by)
        if delta.logprobs and (self.formatter.keeps_logprobs or not self._request.stream):
            self._charge_for_logprobs(len(delta.logprobs))
            choice.logprobs += delta.logprobs

    def _charge_for_logprobs(self, num_tokens: int) -> None:
        logprobs_per_token = 1 + (self._request.generation.logprobs or 0)
        self._caller.charge_memory(num_tokens * logprobs_per_token * LOGPROB_BYTES)
