"""Generates the responses to one request, and sends them whole or as a stream.

A dialect says how requests and answers look; see `pxd.api.dialects`. What fails before the first
piece is an ordinary HTTP error, which clients know how to retry; what fails later is the stream's
last event. A client that disconnects leaves its answers, which cancels them on every node.
"""

import hashlib
import secrets
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from pxd.api.api_keys import permitted
from pxd.api.daemon import Daemon
from pxd.api.errors import ApiError, from_request_error, json_response
from pxd.api.request_body import read_json_body
from pxd.serving.operations.leave import Clients
from pxd.serving.requests.generation import (
    Delta,
    Generation,
    GenerationFailed,
    InvalidRequest,
    Prompt,
    RequestError,
    TokenLogprobs,
    ToolCall,
)
from pxd.serving.requests.recovery import ChatAnswer

KEEP_ALIVE_S = 10.0
BEGIN_S = 40.0
"""Before that no sign of life begins a response, so that a failure is still an HTTP error."""

REQUEST_ID = "x-request-id"
"""A response's header with the name that its first answer has in the daemon's log."""

Begin = Callable[[], Awaitable[ChatAnswer]]
Spend = Callable[[int], None]
"""Counts the tokens of prompts and answers, also of those that break off."""

MOST_ANSWERS = 1024
"""To one request."""

_SESSIONS = ("x-session-id", "x-session-affinity", "session-id", "x-claude-code-session-id")


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """What a client asks for, in the words of the services."""

    model: str | None
    """None for the one that has been served longest."""
    prompts: tuple[Prompt, ...]
    """Each is answered by itself."""
    generation: Generation
    choices: int = 1
    """Answers to each prompt."""
    session: str = ""
    """Calls of one session go to one pipeline, where their prompts are cached."""
    stream: bool = False
    user: str = ""
    """Who the client says is asking."""


class _Queued:
    """Stands for an answer that no pipeline has accepted yet."""

    prompt = ""
    prompt_logprobs = embedding = ()
    prompt_tokens = cached_tokens = recoveries = 0

    def __init__(self, model: str) -> None:
        self.id, self.model = secrets.token_hex(12), model


class Answer:
    """One answer as far as it is known."""

    def __init__(self, started: ChatAnswer | _Queued, index: int) -> None:
        self.index = index
        self.id, self.model = started.id, started.model
        self.prompt_tokens = started.prompt_tokens
        self._started = started
        self.text = self.thought = ""
        self.calls: list[ToolCall] = []
        self.logprobs: list[TokenLogprobs] = []
        self.tokens = self.thought_tokens = 0
        self.finish = ""
        """`stop`, `length` or `tool_calls` once it is complete."""
        self.stopped_by = ""
        """The stop string that ended it, if any."""
        self.recovered = False
        """Whether it has gone on after a failure since the piece before."""
        self._recoveries = 0

    @property
    def prompt(self) -> str:
        return self._started.prompt

    @property
    def prompt_logprobs(self) -> Sequence[TokenLogprobs]:
        return self._started.prompt_logprobs

    @property
    def embedding(self) -> Sequence[float]:
        """The prompt's, if that was asked for."""
        return self._started.embedding

    @property
    def cached_tokens(self) -> int:
        """Of the prompt, whose KV was there already."""
        return self._started.cached_tokens

    def add(self, delta: Delta) -> None:
        self.recovered = self._started.recoveries > self._recoveries
        self._recoveries = self._started.recoveries
        self.text += delta.text
        self.thought += delta.thought
        self.logprobs += delta.logprobs
        self.tokens += delta.tokens
        self.thought_tokens += delta.tokens if delta.thought else 0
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


class Reply(ABC):
    """Puts the answers to one request into a dialect."""

    media_type = "text/event-stream; charset=utf-8"

    @abstractmethod
    def whole(self, answers: Sequence[Answer]) -> Any:
        """The body of a response in one piece, ready for JSON."""

    def begin(self, answers: Sequence[Answer]) -> bytes:  # noqa: ARG002
        """What comes first in a stream."""
        return b""

    def piece(self, answer: Answer, delta: Delta, /) -> bytes:  # noqa: ARG002
        """The next piece of an answer, which has it already."""
        return b""

    def keep_alive(self, answer: Answer, /) -> bytes:  # noqa: ARG002
        """An event that adds nothing to an unfinished answer, for a stream that has been silent.

        A comment would not do: libraries drop it before their callers' idle timers see it.
        """
        return b""

    def end(self, answers: Sequence[Answer]) -> bytes:  # noqa: ARG002
        """What comes last, when all answers are complete."""
        return b""

    def failure(self, error: ApiError) -> bytes:
        """What comes last instead, when something has failed."""
        return event(error.body())


Read = Callable[[bytes], tuple[Call, Reply | Callable[[int], Any]]]
"""Makes a call and its reply of a request's body. If the call only asks for the length of its
prompt in tokens, it makes a function that puts that number into the dialect instead of a reply."""


class Dialect(msgspec.Struct, frozen=True):
    """What each file in `pxd.api.dialects` offers."""

    routes: dict[str, Read]
    """By their paths."""
    begin: str = ""
    """How the paths begin whose errors `error_body` writes. Others have OpenAI's shape."""
    error_body: Callable[[ApiError], Any] = ApiError.body


def event(content: object, name: str = "") -> bytes:
    """A server-sent event."""
    head = f"event: {name}\n".encode() if name else b""
    return head + b"data: " + msgspec.json.encode(content) + b"\n\n"


async def _collect(
    begin: Sequence[Begin],
    began: Callable[[list[Answer]], Awaitable[None]],
    take: Callable[[Answer, Delta], Awaitable[None]],
    spend: Spend,
) -> list[Answer]:
    """Run all answers to their ends. `began` is called once all have been accepted."""
    async with AsyncExitStack() as stack:
        started = [await stack.enter_async_context(await start()) for start in begin]
        answers = [Answer(each, index) for index, each in enumerate(started)]
        stack.callback(lambda: spend(sum(each.prompt_tokens + each.tokens for each in answers)))
        await began(answers)

        async def follow(index: int) -> None:
            answer = answers[index]
            async for delta in started[index]:
                answer.add(delta)
                await take(answer, delta)
            if not answer.finish:
                raise GenerationFailed("the answer broke off")

        if len(started) == 1:
            await follow(0)
        else:
            await _all_of([partial(follow, index) for index in range(len(started))])
    return answers


async def _all_of(works: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Run them side by side. Raises the first `RequestError` of any."""
    failure: RequestError | None = None
    async with trio.open_nursery() as nursery:

        async def run(work: Callable[[], Awaitable[None]]) -> None:
            nonlocal failure
            try:
                await work()
            except RequestError as error:
                failure = failure or error
                nursery.cancel_scope.cancel()

        for work in works:
            nursery.start_soon(run, work)
    if failure is not None:
        raise failure


async def _while_connected(
    clients: Clients,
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


class _Whole(Response):
    """Answers in one piece once everything is there."""

    def __init__(
        self, reply: Reply, begin: Sequence[Begin], clients: Clients, spend: Spend
    ) -> None:
        super().__init__()
        self._reply, self._begin, self._clients, self._spend = reply, begin, clients, spend
        self._whole = Response()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # The response is sent outside: at its end the server says "disconnect", too.
        if await _while_connected(self._clients, receive, self._compute):
            await self._whole(scope, receive, send)

    async def _compute(self) -> None:
        async def nothing(*_: object) -> None:
            pass

        answers = await _collect(self._begin, nothing, nothing, self._spend)
        # Bytes take far less while they wait for the client than what they are made from.
        headers = {REQUEST_ID: answers[0].id}
        self._whole = json_response(self._reply.whole(answers), headers=headers)


class _Stream(Response):
    """Answers piece by piece."""

    def __init__(
        self, reply: Reply, begin: Sequence[Begin], clients: Clients, spend: Spend, model: str
    ) -> None:
        super().__init__()
        self._answers = [Answer(_Queued(model), 0)]
        self._opened = False
        self._reply, self._begin, self._clients, self._spend = reply, begin, clients, spend

    async def __call__(self, _: Scope, receive: Receive, send: Send) -> None:
        body = _Body(send, self._reply.media_type)
        work = partial(body.keep_alive, self._keep_alive, partial(self._relay, body))
        try:
            if not await _while_connected(self._clients, receive, work, body.turn):
                return
        except RequestError as error:
            if not body.began:
                raise
            await body.write(self._reply.failure(from_request_error(error)))
        await body.end()

    def _opening(self) -> bytes:
        """What comes first, unless it was sent. It waits for a piece or a keep-alive event: until
        then a failure can be an HTTP error, and nobody knows how much of the prompt was cached."""
        opened, self._opened = self._opened, True
        return b"" if opened else self._reply.begin(self._answers)

    def _keep_alive(self) -> bytes:
        answer = next((answer for answer in self._answers if not answer.finish), None)
        return self._opening() + self._reply.keep_alive(answer) if answer else b""

    async def _relay(self, body: "_Body") -> None:
        async def began(answers: list[Answer]) -> None:
            body.headers[REQUEST_ID] = answers[0].id
            if self._opened:
                # The client knows the response by this id already.
                answers[0].id = self._answers[0].id
            self._answers = answers

        async def take(answer: Answer, delta: Delta) -> None:
            await body.write(self._opening() + self._reply.piece(answer, delta))

        answers = await _collect(self._begin, began, take, self._spend)
        await body.write(self._reply.end(answers))


class _Body:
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
        self, sign: Callable[[], bytes], work: Callable[[], Awaitable[None]]
    ) -> None:
        """Run `work`; whenever it has been silent for long, write what `sign` returns."""
        failure: RequestError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._break_silence, sign)
            try:
                await work()
            except RequestError as error:
                failure = error
            # A sign that is being written is never cut off.
            async with self.turn:
                nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _break_silence(self, sign: Callable[[], bytes]) -> None:
        while True:
            due = self._last + (KEEP_ALIVE_S if self.began else BEGIN_S)
            if trio.current_time() >= due:
                self._last = trio.current_time()
                await self.write(sign())
            else:
                await trio.sleep_until(min(due, trio.current_time() + KEEP_ALIVE_S))

    async def end(self) -> None:
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})


class Answering:
    """An endpoint whose dialect `read` knows."""

    def __init__(self, daemon: Daemon, read: Read, salt: bytes) -> None:
        self._daemon, self._read, self._salt = daemon, read, salt

    async def __call__(self, request: Request) -> Response:
        call, reply = self._read(await read_json_body(request))
        model = permitted(request, self._daemon, call.model)
        if not isinstance(reply, Reply):
            [prompt] = call.prompts
            tokens = await self._daemon.ingress.count(model, prompt, call.generation)
            return json_response(reply(tokens))
        if len(call.prompts) * call.choices > MOST_ANSWERS:
            raise InvalidRequest(f"One request gets {MOST_ANSWERS} answers at most")
        headers = (request.headers.get(name, "") for name in _SESSIONS)
        session = next(filter(None, headers), "") or call.session or call.user
        key = request.state.api_key

        def spend(tokens: int) -> None:
            if key is not None:
                self._daemon.api_keys.spend(key, tokens)

        begin = [
            partial(
                self._daemon.ingress.answer,
                model,
                prompt,
                _seeded(call.generation, choice),
                self._client(request, call.user),
                session,
            )
            for prompt in call.prompts
            for choice in range(call.choices)
        ]
        if call.stream:
            return _Stream(reply, begin, self._daemon.clients, spend, model or "")
        return _Whole(reply, begin, self._daemon.clients, spend)

    def _client(self, request: Request, user: str) -> str:
        """A name for whoever takes turns with others; other nodes learn nothing else from it."""
        address = request.client.host if request.client else ""
        key = request.headers.get("authorization", "") or request.headers.get("x-api-key", "")
        told = "\0".join((address, key, user))
        return hashlib.blake2b(told.encode(), digest_size=8, key=self._salt).hexdigest()


def _seeded(generation: Generation, choice: int) -> Generation:
    """Several answers to one prompt must not be the same."""
    if generation.seed is None or choice == 0:
        return generation
    return msgspec.structs.replace(generation, seed=(generation.seed + choice) % (1 << 63))
