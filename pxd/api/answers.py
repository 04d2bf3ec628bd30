"""Generates the responses to one request, and sends them whole or as a stream.

A dialect says how requests and answers look; see `pxd.api.dialects`. What fails before the first
piece is an ordinary HTTP error, which clients know how to retry; what fails later is the stream's
last event. A client that disconnects leaves its answers, which cancels them on every node.
"""

import hashlib
import math
import secrets
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from pxd.api.callers import BYTE_S, REQUEST_S, Caller, caller_of, permitted
from pxd.api.daemon import Daemon
from pxd.api.errors import ApiError, from_request_error, json_response
from pxd.api.request_body import read_json_body
from pxd.serving.operations.leave import ActiveRequests
from pxd.serving.requests.generation import (
    DeadlineExceeded,
    Delta,
    Generation,
    GenerationFailed,
    InvalidRequest,
    Prompt,
    RequestError,
    TokenLogprobs,
    ToolCall,
)
from pxd.serving.requests.recovery import RequestStream

KEEP_ALIVE_S = 10.0
BEGIN_S = 40.0
"""Before that no sign of life begins a response, so that a failure is still an HTTP error."""

REQUEST_ID = "x-request-id"
"""A response's header with the name that its first answer has in the daemon's log."""

MAX_CHOICES = 2048
"""To one request."""
CHOICE_BYTES, LOGPROB_BYTES, ELEMENT_BYTES = 512, 160, 4
"""What an empty answer, a log probability and a number of an embedding take until they are sent."""

_SESSIONS = ("x-session-id", "x-session-affinity", "session-id", "x-claude-code-session-id")


class ApiRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a client asks for, in the words of the services."""

    model: str | None
    """None for the one that has been served longest."""
    prompts: tuple[Prompt, ...]
    """Each is answered by itself."""
    generation: Generation
    n: int = 1
    """Answers to each prompt."""
    session: str = ""
    """Calls of one session go to one pipeline, where their prompts are cached."""
    stream: bool = False
    user: str = ""
    """Who the client says is asking."""
    referenced_bytes: int = 0
    """The size of what the request only refers to, such as a stored response."""


class Choice:
    """One answer as far as it is known. It exists before a pipeline has accepted it."""

    def __init__(self, index: int, model: str) -> None:
        self.index = index
        self.id, self.model = secrets.token_hex(12), model
        self.prompt = ""
        """The prompt's text, if the reply echoes it."""
        self.prompt_tokens = 0
        self.cached_tokens = 0
        """Of the prompt, whose KV was there already."""
        self.prompt_logprobs: Sequence[TokenLogprobs] = ()
        self.embedding: Sequence[float] = ()
        """The prompt's, if that was asked for."""
        self.text = self.reasoning = ""
        self.calls: list[ToolCall] = []
        self.logprobs: list[TokenLogprobs] = []
        self.tokens = self.reasoning_tokens = 0
        self.finish = ""
        """`stop`, `length` or `tool_calls` once it is complete."""
        self.stopped_by = ""
        """The stop string that ended it, if any."""
        self.recovered = False
        """Whether it has gone on after a failure since the piece before."""
        self._recoveries = 0

    def add(self, delta: Delta, source: RequestStream) -> None:
        """Take the next piece, except its log probabilities, and what `source` knows by now."""
        self.cached_tokens, self.embedding = source.cached_tokens, source.embedding
        self.prompt_logprobs = source.prompt_logprobs
        self.recovered = source.recoveries > self._recoveries
        self._recoveries = source.recoveries
        self.text += delta.text
        self.reasoning += delta.reasoning
        self.tokens += delta.tokens
        self.reasoning_tokens += delta.tokens if delta.reasoning else 0
        for piece in delta.calls:
            if piece.index == len(self.calls):
                self.calls.append(ToolCall(piece.id, piece.name, piece.arguments))
            else:
                before = self.calls[piece.index]
                whole = before.arguments + piece.arguments
                self.calls[piece.index] = msgspec.structs.replace(before, arguments=whole)
        self.stopped_by = delta.stopped_by
        if delta.finish is not None:
            self.finish = "tool_calls" if self.calls and delta.finish == "stop" else delta.finish


class ResponseFormatter(ABC):
    """Puts the answers to one request into a dialect."""

    media_type = "text/event-stream; charset=utf-8"
    echoes = False
    """Whether it needs the text of prompts."""
    keeps_logprobs = False
    """Whether a stream keeps log probabilities after it has sent them."""

    @abstractmethod
    def whole(self, choices: Sequence[Choice]) -> Any:
        """The body of a response in one piece, ready for JSON."""

    def begin(self, choices: Sequence[Choice]) -> bytes:  # noqa: ARG002
        """What comes first in a stream."""
        return b""

    def piece(self, choice: Choice, delta: Delta, /) -> bytes:  # noqa: ARG002
        """The next piece of an answer, which has it already."""
        return b""

    def keep_alive(self, choice: Choice, /) -> bytes:  # noqa: ARG002
        """An event that adds nothing to an unfinished answer, for a stream that has been silent.

        A comment would not do: libraries drop it before their callers' idle timers see it.
        """
        return b""

    def end(self, choices: Sequence[Choice]) -> bytes:  # noqa: ARG002
        """What comes last, when all answers are complete."""
        return b""

    def failure(self, error: ApiError) -> bytes:
        """What comes last instead, when something has failed."""
        return event(error.body())


Parsed = tuple[ApiRequest, ResponseFormatter | Callable[[int], Any]]
Read = Callable[[bytes], Parsed]
"""Makes a call and its reply of a request's body. If the call only asks for the length of its
prompt in tokens, it makes a function that puts that number into the dialect instead of a reply."""


class ApiDialect(msgspec.Struct, frozen=True):
    """What each file in `pxd.api.dialects` offers."""

    routes: dict[str, Read]
    """By their paths."""
    begin: str = ""
    """How the paths begin whose errors `error_body` writes. Others have OpenAI's shape."""
    error_body: Callable[[ApiError], Any] = ApiError.body
    private_routes: dict[str, Callable[[bytes, str], Parsed]] = {}
    """Routes that keep something for each API key. They get its id after the body."""


def event(content: object, name: str = "") -> bytes:
    """A server-sent event."""
    head = f"event: {name}\n".encode() if name else b""
    return head + b"data: " + msgspec.json.encode(content) + b"\n\n"


class ChoiceRunner:
    """Computes the answers to one request, within the shares of its caller."""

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
        """The first answer's name in the daemon's log."""
        self.is_named = False
        """Whether the client knows the answers' ids already."""
        self._daemon, self._caller, self._parsed, self._client = daemon, caller, parsed, client
        self._slots = caller.sequences()
        self._deadline = trio.current_time() + (parsed.generation.timeout or math.inf)
        self._accepted = trio.Event()
        self._failure: RequestError | None = None

    async def run(self, take: Callable[[Choice, Delta], Awaitable[None]]) -> None:
        """Run all answers to their ends. Raises the first `RequestError` of any.

        `take` gets no piece until all answers that may run at once are accepted, so that a bad
        prompt among them is still an HTTP error.
        """
        try:
            async with trio.open_nursery() as nursery:
                for choice in self.choices:
                    if choice.index and not self._slots.value:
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
            async with self._slot(), await self._start(choice) as source:
                self._note_start(choice, source)
                task_status.started()
                await self._accepted.wait()
                async for delta in source:
                    self._note_piece(choice, delta, source)
                    await take(choice, delta)
            if not choice.finish:
                raise GenerationFailed("the answer broke off")
        except RequestError as error:
            self._failure = self._failure or error
            everything.cancel()
            await trio.lowlevel.checkpoint()

    @asynccontextmanager
    async def _slot(self) -> AsyncIterator[None]:
        with trio.move_on_at(self._deadline) as waiting:
            await self._slots.acquire()
        if waiting.cancelled_caught:
            raise DeadlineExceeded("the request's time was over while other answers of its key ran")
        try:
            yield
        finally:
            self._slots.release()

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
        return await self._daemon.ingress.answer(
            parsed.model, parsed.prompts[prompt], generation, self._client, parsed.session, tenant
        )

    def _note_start(self, choice: Choice, source: RequestStream) -> None:
        self.request_id = self.request_id or source.id
        if not self.is_named:
            choice.id = source.id
        choice.model, choice.prompt_tokens = source.model, source.prompt_tokens
        if self.formatter.echoes:
            choice.prompt = source.prompt
            self._caller.hold(len(choice.prompt))
        if self._parsed.generation.score_prompt:
            self._hold_logprobs(choice.prompt_tokens)

    def _note_piece(self, choice: Choice, delta: Delta, source: RequestStream) -> None:
        self._caller.hold(ELEMENT_BYTES * (len(source.embedding) - len(choice.embedding)))
        choice.add(delta, source)
        if delta.logprobs and (self.formatter.keeps_logprobs or not self._parsed.stream):
            self._hold_logprobs(len(delta.logprobs))
            choice.logprobs += delta.logprobs

    def _hold_logprobs(self, tokens: int) -> None:
        self._caller.hold(tokens * (1 + (self._parsed.generation.logprobs or 0)) * LOGPROB_BYTES)


async def _while_connected(
    clients: ActiveRequests,
    receive: Receive,
    work: Callable[[], Awaitable[None]],
    writing: trio.Lock | None = None,
) -> bool:
    """Run `work` until it ends or the client is gone; say whether it ended.

    The request's body must have been read. Raises the `RequestError` that `work` raises, or one
    that says that this node leaves; `work` holds `writing` while it must not be cut off for that.
    """
    writing = writing or trio.Lock()
    failure: RequestError | None = None
    ended = False
    with clients.request():
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                while (await receive())["type"] != "http.disconnect":
                    pass
                nursery.cancel_scope.cancel()

            async def part() -> None:
                nonlocal failure
                over = await clients.wait_over()
                async with writing:
                    failure = over
                    nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            nursery.start_soon(part)
            try:
                await work()
            except RequestError as error:
                failure = error
            ended = True
            nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return ended


class BufferedResponse(Response):
    """Answers in one piece once everything is there."""

    def __init__(self, runner: ChoiceRunner) -> None:
        super().__init__()
        self._runner = runner

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def nothing(*_: object) -> None:
            pass

        runner = self._runner
        # The response is sent outside: at its end the server says "disconnect", too.
        if await _while_connected(runner.clients, receive, partial(runner.run, nothing)):
            whole = json_response(
                runner.formatter.whole(runner.choices), headers={REQUEST_ID: runner.request_id}
            )
            # Bytes take far less while they wait for the client than what they are made from.
            runner.choices.clear()
            await whole(scope, receive, send)


class EventStreamResponse(Response):
    """Answers piece by piece."""

    def __init__(self, runner: ChoiceRunner) -> None:
        super().__init__()
        self._runner, self._formatter = runner, runner.formatter

    async def __call__(self, _: Scope, receive: Receive, send: Send) -> None:
        body = _BodyWriter(send, self._formatter.media_type)
        relay = partial(
            body.keep_alive, partial(self._keep_alive, body), partial(self._relay, body)
        )
        try:
            if not await _while_connected(self._runner.clients, receive, relay, body.turn):
                return
        except RequestError as error:
            if not body.began:
                raise
            await body.write(self._formatter.failure(from_request_error(error)))
        await body.end()

    def _preamble(self, body: "_BodyWriter") -> bytes:
        """What comes first, unless it was sent. It waits for a piece or a keep-alive event: until
        then a failure can be an HTTP error, and nobody knows how much of the prompt was cached."""
        if self._runner.is_named:
            return b""
        self._runner.is_named = True
        if self._runner.request_id:
            body.headers[REQUEST_ID] = self._runner.request_id
        return self._formatter.begin(self._runner.choices)

    def _keep_alive(self, body: "_BodyWriter") -> bytes:
        choice = next((choice for choice in self._runner.choices if not choice.finish), None)
        return self._preamble(body) + self._formatter.keep_alive(choice) if choice else b""

    async def _relay(self, body: "_BodyWriter") -> None:
        async def take(choice: Choice, delta: Delta) -> None:
            await body.write(self._preamble(body) + self._formatter.piece(choice, delta))

        await self._runner.run(take)
        await body.write(self._formatter.end(self._runner.choices))


class _BodyWriter:
    """Writes a response's body in pieces. The response begins with the first of them."""

    def __init__(self, send: Send, media_type: str) -> None:
        self._send = send
        self.headers = {
            "content-type": media_type,
            "cache-control": "no-cache",
            "x-accel-buffering": "no",
        }
        self.turn = trio.Lock()
        self.began = False
        self._last = trio.current_time()

    async def write(self, data: bytes) -> None:
        if not data:
            return
        try:
            self.turn.acquire_nowait()
        except trio.WouldBlock:
            await self.turn.acquire()
        try:
            # Later than here it would cost the connection.
            await trio.lowlevel.checkpoint_if_cancelled()
            if not self.began:
                self.began = True
                headers = [(name.encode(), text.encode()) for name, text in self.headers.items()]
                await self._send({"type": "http.response.start", "status": 200, "headers": headers})
            await self._send({"type": "http.response.body", "body": data, "more_body": True})
            self._last = trio.current_time()
        finally:
            self.turn.release()

    async def keep_alive(
        self, keep_alive_event: Callable[[], bytes], work: Callable[[], Awaitable[None]]
    ) -> None:
        """Run `work`; whenever it has been silent for long, write what `keep_alive_event`
        returns."""
        failure: RequestError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._break_silence, keep_alive_event)
            try:
                await work()
            except RequestError as error:
                failure = error
            # A sign that is being written is never cut off.
            async with self.turn:
                nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _break_silence(self, keep_alive_event: Callable[[], bytes]) -> None:
        while True:
            due = self._last + (KEEP_ALIVE_S if self.began else BEGIN_S)
            if trio.current_time() >= due:
                self._last = trio.current_time()
                await self.write(keep_alive_event())
            else:
                await trio.sleep_until(min(due, trio.current_time() + KEEP_ALIVE_S))

    async def end(self) -> None:
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})


class InferenceEndpoint:
    """The endpoint of one route of a dialect."""

    def __init__(self, daemon: Daemon, dialect: ApiDialect, path: str, salt: bytes) -> None:
        self._daemon, self._dialect, self._path, self._salt = daemon, dialect, path, salt

    async def __call__(self, request: Request) -> Response:
        caller = caller_of(request)
        parsed, formatter = self._read(await read_json_body(request), caller)
        caller.hold(parsed.referenced_bytes)
        await caller.compute(parsed.referenced_bytes * BYTE_S)
        model = permitted(request, self._daemon, parsed.model)
        if not isinstance(formatter, ResponseFormatter):
            [prompt] = parsed.prompts
            tokens = await self._daemon.ingress.count(
                model, prompt, parsed.generation, caller.tenant()
            )
            return json_response(formatter(tokens))
        if (count := len(parsed.prompts) * parsed.n) > MAX_CHOICES:
            raise InvalidRequest(f"One request gets {MAX_CHOICES} answers at most")
        caller.hold(count * CHOICE_BYTES)
        headers = (request.headers.get(name, "") for name in _SESSIONS)
        session = next(filter(None, headers), "") or parsed.session or parsed.user
        parsed = msgspec.structs.replace(parsed, model=model, session=session)
        runner = ChoiceRunner(
            self._daemon, caller, parsed, formatter, self._client(request, parsed.user)
        )
        return EventStreamResponse(runner) if parsed.stream else BufferedResponse(runner)

    def _read(self, body: bytes, caller: Caller) -> Parsed:
        if read := self._dialect.private_routes.get(self._path):
            return read(body, caller.tenant().id)
        return self._dialect.routes[self._path](body)

    def _client(self, request: Request, user: str) -> str:
        """A name for whoever takes turns with others; other nodes learn nothing else from it."""
        address = request.client.host if request.client else ""
        key = request.headers.get("authorization", "") or request.headers.get("x-api-key", "")
        identity = "\0".join((address, key, user))
        return hashlib.blake2b(identity.encode(), digest_size=8, key=self._salt).hexdigest()


def _seeded(generation: Generation, sample: int) -> Generation:
    """Several answers to one prompt must not be the same."""
    if generation.seed is None or sample == 0:
        return generation
    return msgspec.structs.replace(generation, seed=(generation.seed + sample) % (1 << 63))
