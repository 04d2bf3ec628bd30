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

from pxd.api.dialects.base import Choice
from pxd.api.errors import from_request_error
from pxd.api.http.client_disconnect import while_connected
from pxd.api.routes.choice_runner import REQUEST_ID, ChoiceRunner
from pxd.serving.requests.generation import (
    Delta,
    RequestError,
)
from pxd.serving.requests.notice import WaitNotice

KEEP_ALIVE_S = 10.0
BEGIN_S = 40.0
"""How long to wait before a keep-alive event starts the response. Until then, a failure is still an
HTTP error. This does not apply if the request is known to wait, e.g. for its model to load.
"""
NOTICES = b"x-pxd-notices"


class EventStreamResponse(Response):
    """Sends each delta as it arrives."""

    def __init__(self, runner: ChoiceRunner) -> None:
        super().__init__()
        self._runner = runner
        self._formatter = runner.formatter

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = _BodyWriter(send, self._formatter.media_type, self._runner.notice)
        wants_notices = any(name == NOTICES for name, _ in scope["headers"])
        relay = partial(
            body.run_with_keep_alives,
            partial(self._keep_alive_event, body),
            partial(self._send_notices, body, wants_notices=wants_notices),
            partial(self._relay, body),
        )
        try:
            if not await while_connected(self._runner.clients, receive, relay, body.lock):
                return
        except RequestError as error:
            if not body.began:
                raise
            await body.write(self._formatter.failure(from_request_error(error)))
        await body.end()

    def _take_preamble(self, body: "_BodyWriter") -> bytes:
        """Return the stream's opening events, or nothing if they were sent already.

        They wait for the first delta or keep-alive event. Until then a failure can still be an HTTP
        error, and the number of cached prompt tokens is unknown.
        """
        if self._runner.ids_are_sent:
            return b""
        self._runner.ids_are_sent = True
        if self._runner.request_id:
            body.headers[REQUEST_ID] = self._runner.request_id
        return self._formatter.begin(self._runner.choices)

    def _keep_alive_event(self, body: "_BodyWriter") -> bytes:
        choice = next((choice for choice in self._runner.choices if not choice.finish), None)
        if choice is None:
            return b""
        return self._take_preamble(body) + self._formatter.keep_alive(choice)

    async def _send_notices(self, body: "_BodyWriter", *, wants_notices: bool) -> None:
        """Send a comment whenever the reason for waiting changes, until cancelled."""
        if not self._formatter.media_type.startswith("text/event-stream"):
            return
        if not wants_notices:
            await body.started.wait()
        notice = self._runner.notice
        sent = ": waiting:"
        while True:
            # Take the event first, so that a change during the write is not missed.
            changed = notice.changed.event
            line = f": waiting: {notice.text}".rstrip()
            if wants_notices and notice.progress:
                line = f": progress: {msgspec.json.encode(notice.progress).decode()}"
            if line != sent:
                sent = line
                await body.write(f"{line}\n\n".encode(errors="replace"), is_event=False)
            await changed.wait()

    async def _relay(self, body: "_BodyWriter") -> None:
        async def send_delta(choice: Choice, delta: Delta) -> None:
            await body.write(
                self._take_preamble(body) + self._formatter.format_delta(choice, delta)
            )

        await self._runner.run(send_delta)
        await body.write(self._formatter.end(self._runner.choices))


class _BodyWriter:
    """Writes a response's body in pieces. The response begins with the first of them."""

    def __init__(self, send: Send, media_type: str, notice: WaitNotice) -> None:
        self._send = send
        self._notice = notice
        self.headers = {
            "content-type": media_type,
            "cache-control": "no-cache",
            "x-accel-buffering": "no",
        }
        self.lock = trio.Lock()
        """Held during each write. Take it before cancelling a writer, so that no chunk is cut
        off."""
        self.started = trio.Event()
        self._last_event_at = trio.current_time()

    @property
    def began(self) -> bool:
        return self.started.is_set()

    async def write(self, data: bytes, *, is_event: bool = True) -> None:
        """Send a chunk of the body, after the headers if it is the first.

        Only events postpone the next keep-alive event, because clients do not notice comments.
        """
        if not data:
            return
        try:
            # Unlike `async with`, this does not yield to the scheduler for every token.
            self.lock.acquire_nowait()
        except trio.WouldBlock:
            await self.lock.acquire()
        try:
            # A cancellation after this point would break the connection.
            await trio.lowlevel.checkpoint_if_cancelled()
            if not self.began:
                self.started.set()
                headers = [(name.encode(), text.encode()) for name, text in self.headers.items()]
                await self._send({"type": "http.response.start", "status": 200, "headers": headers})
            await self._send({"type": "http.response.body", "body": data, "more_body": True})
            if is_event:
                self._last_event_at = trio.current_time()
        finally:
            self.lock.release()

    async def run_with_keep_alives(
        self,
        keep_alive_event: Callable[[], bytes],
        send_notices: Callable[[], Awaitable[None]],
        work: Callable[[], Awaitable[None]],
    ) -> None:
        """Run `work` and `send_notices`, and write `keep_alive_event()` after long silences."""
        failure: RequestError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_keep_alives, keep_alive_event)
            nursery.start_soon(send_notices)
            try:
                await work()
            except RequestError as error:
                failure = error
            # A keep-alive event that is being written is never cut off.
            async with self.lock:
                nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _send_keep_alives(self, keep_alive_event: Callable[[], bytes]) -> None:
        while True:
            max_silence_s = KEEP_ALIVE_S if self.began or self._notice.text else BEGIN_S
            due = self._last_event_at + max_silence_s
            if trio.current_time() >= due:
                self._last_event_at = trio.current_time()
                await self.write(keep_alive_event())
            else:
                # Wake up early, since a notice or a first chunk shortens the allowed silence.
                await trio.sleep_until(min(due, trio.current_time() + KEEP_ALIVE_S))

    async def end(self) -> None:
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})
