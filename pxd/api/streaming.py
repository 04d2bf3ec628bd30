"""Streams a response, with keep-alive events while the model is silent.

A failure before the first chunk is an ordinary HTTP error, which clients know how to retry. A later
one is the stream's last event.

While a request waits, server-sent events say why in a comment, which clients skip unless they know
it: `: waiting: ben is not responding`, and `: waiting:` when that is over. A comment begins the
response only if the request has the header `X-Pxd-Notices`, as those of `pxd run` and the page do.
These get `: progress: JSON` instead while there is a bar to show; each comment replaces the last.
"""

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import trio
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from pxd.api.choice_runner import REQUEST_ID, ChoiceRunner
from pxd.api.client_disconnect import while_connected
from pxd.api.dialects.base import Choice
from pxd.api.errors import from_request_error
from pxd.serving.requests.generation import (
    Delta,
    RequestError,
)
from pxd.serving.requests.notice import WaitNotice

KEEP_ALIVE_S = 10.0
BEGIN_S = 40.0
"""No keep-alive event starts a response before this, so that a failure is still an HTTP error;
unless the request is known to wait, as for its model to be loaded."""
NOTICES = b"x-pxd-notices"


class EventStreamResponse(Response):
    """Sends each delta as it arrives."""

    def __init__(self, runner: ChoiceRunner) -> None:
        super().__init__()
        self._runner, self._formatter = runner, runner.formatter

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = _BodyWriter(send, self._formatter.media_type, self._runner.notice)
        is_asked = any(name == NOTICES for name, _ in scope["headers"])
        relay = partial(
            body.keep_alive,
            partial(self._keep_alive, body),
            partial(self._send_notices, body, is_asked=is_asked),
            partial(self._relay, body),
        )
        try:
            if not await while_connected(self._runner.clients, receive, relay, body.turn):
                return
        except RequestError as error:
            if not body.began:
                raise
            await body.write(self._formatter.failure(from_request_error(error)))
        await body.end()

    def _preamble(self, body: "_BodyWriter") -> bytes:
        """What comes first, unless it was sent. It waits for a delta or a keep-alive event: until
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

    async def _send_notices(self, body: "_BodyWriter", *, is_asked: bool) -> None:
        if not self._formatter.media_type.startswith("text/event-stream"):
            return
        if not is_asked:
            await body.beginning.wait()
        notice, sent = self._runner.notice, ": waiting:"
        while True:
            changed, line = notice.changed.event, f": waiting: {notice.text}".rstrip()
            if is_asked and notice.progress:
                line = f": progress: {msgspec.json.encode(notice.progress).decode()}"
            if line != sent:
                sent = line
                await body.write(f"{line}\n\n".encode(errors="replace"), is_event=False)
            await changed.wait()

    async def _relay(self, body: "_BodyWriter") -> None:
        async def take(choice: Choice, delta: Delta) -> None:
            await body.write(self._preamble(body) + self._formatter.piece(choice, delta))

        await self._runner.run(take)
        await body.write(self._formatter.end(self._runner.choices))


class _BodyWriter:
    """Writes a response's body in pieces. The response begins with the first of them."""

    def __init__(self, send: Send, media_type: str, notice: WaitNotice) -> None:
        self._send, self._notice = send, notice
        self.headers = {
            "content-type": media_type,
            "cache-control": "no-cache",
            "x-accel-buffering": "no",
        }
        self.turn = trio.Lock()
        self.beginning = trio.Event()
        self._last = trio.current_time()

    @property
    def began(self) -> bool:
        return self.beginning.is_set()

    async def write(self, data: bytes, *, is_event: bool = True) -> None:
        """Only events postpone the next keep-alive event: clients do not notice comments."""
        if not data:
            return
        try:
            self.turn.acquire_nowait()
        except trio.WouldBlock:
            await self.turn.acquire()
        try:
            # A cancellation after this point would break the connection.
            await trio.lowlevel.checkpoint_if_cancelled()
            if not self.began:
                self.beginning.set()
                headers = [(name.encode(), text.encode()) for name, text in self.headers.items()]
                await self._send({"type": "http.response.start", "status": 200, "headers": headers})
            await self._send({"type": "http.response.body", "body": data, "more_body": True})
            if is_event:
                self._last = trio.current_time()
        finally:
            self.turn.release()

    async def keep_alive(
        self,
        keep_alive_event: Callable[[], bytes],
        send_notices: Callable[[], Awaitable[None]],
        work: Callable[[], Awaitable[None]],
    ) -> None:
        """Run `work`, and `send_notices` beside it. Whenever it has been silent for long, write
        what `keep_alive_event` returns."""
        failure: RequestError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._break_silence, keep_alive_event)
            nursery.start_soon(send_notices)
            try:
                await work()
            except RequestError as error:
                failure = error
            # A keep-alive event that is being written is never cut off.
            async with self.turn:
                nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _break_silence(self, keep_alive_event: Callable[[], bytes]) -> None:
        while True:
            due = self._last + (KEEP_ALIVE_S if self.began or self._notice.text else BEGIN_S)
            if trio.current_time() >= due:
                self._last = trio.current_time()
                await self.write(keep_alive_event())
            else:
                await trio.sleep_until(min(due, trio.current_time() + KEEP_ALIVE_S))

    async def end(self) -> None:
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})
