"""Streams a response, with keep-alive events while the model is silent.

A failure before the first chunk is an ordinary HTTP error, which clients know how to retry. A later
one is the stream's last event.

While a request waits, server-sent events say why in a comment, which clients skip unless they know
it: `: waiting: ben is not responding`, and `: waiting:` when that is over. A comment begins the
response only if the request has the header `X-Pxd-Notices`, as those of `pxd run` and the page do.
These get `: progress: JSON` instead while there is a bar to show; each comment replaces the last.

Three tasks write the body: deltas, keep-alive events and notices. Each passes whole events to
`_BodyWriter.write`, and the first write commits the response to status 200.
`tests/api/routes/test_streaming.py` checks the bytes, and failures before and after that point.

In a chat completion, the comment `: recovered` says that the request has recovered from a failure.
"""

from collections.abc import Callable
from functools import partial

import trio
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from pxd.api.dialects.base import Choice
from pxd.api.errors import from_request_error
from pxd.api.http.client_disconnect import run_while_connected
from pxd.api.http.request_id import REQUEST_ID_HEADER
from pxd.api.routes.choice_runner import ChoiceRunner
from pxd.serving.requests.generation import (
    Delta,
    EngineFailed,
    RequestError,
)
from pxd.text import encode_json_line
from pxd.views.messages import as_one_line, for_guest
from pxd.views.paths import hide_paths

KEEP_ALIVE_S = 9.0
"""The longest silence, also before the headers: some clients wait only 10 s for those."""
NOTICES_HEADER = b"x-pxd-notices"


class EventStreamResponse(Response):
    """Sends each delta as it arrives.

    `on_engine_failed` is called if that error comes too late for the response's headers.
    """

    def __init__(
        self,
        runner: ChoiceRunner,
        on_engine_failed: Callable[[EngineFailed], None],
        *,
        is_guest: bool,
        may_see_paths: bool,
    ) -> None:
        super().__init__()
        self._on_engine_failed = on_engine_failed
        self._runner = runner
        self._formatter = runner.formatter
        self._is_guest = is_guest
        self._may_see_paths = may_see_paths
        self._is_preamble_sent = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        writer = _BodyWriter(send, self._formatter.media_type)
        writer.headers[REQUEST_ID_HEADER] = self._runner.request_id
        wants_notices = any(name == NOTICES_HEADER for name, _ in scope["headers"])
        stream = partial(self._stream, writer, wants_notices=wants_notices)
        try:
            if not await run_while_connected(self._runner.clients, receive, stream, writer.lock):
                return
        except RequestError as error:
            if not writer.has_started:
                raise
            if isinstance(error, EngineFailed):
                self._on_engine_failed(error)
            failure = from_request_error(error, is_guest=self._is_guest)
            if not self._may_see_paths:
                failure.message = hide_paths(failure.message)
            await writer.write(self._formatter.format_stream_error(self._runner.choices, failure))
        await writer.end()

    async def _stream(self, writer: "_BodyWriter", *, wants_notices: bool) -> None:
        """Send the model's output, with keep-alive events and notices in the background."""
        failure: RequestError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(writer.send_keep_alives, self._build_keep_alive_event)
            nursery.start_soon(partial(self._send_notices, writer, wants_notices=wants_notices))
            try:
                await self._send_deltas(writer)
            except RequestError as error:
                # Raised below, because the nursery would wrap it in an exception group.
                failure = error
            # Take the lock, so that no keep-alive event is cut off while it is being written.
            async with writer.lock:
                nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    def _take_preamble(self) -> bytes:
        """Return the stream's opening events, or nothing if they were sent already.

        They wait for the first delta or keep-alive event. Until then a failure can still be an HTTP
        error, and the number of cached prompt tokens is unknown.
        """
        if self._is_preamble_sent:
            return b""
        self._is_preamble_sent = True
        return self._formatter.format_stream_start(self._runner.choices)

    def _build_keep_alive_event(self) -> bytes:
        for choice in self._runner.choices:
            if not choice.finish_reason:
                return self._take_preamble() + self._formatter.format_keep_alive(choice)
        return b""

    async def _send_notices(self, writer: "_BodyWriter", *, wants_notices: bool) -> None:
        """Send a comment whenever the reason for waiting changes, until cancelled."""
        if not self._formatter.media_type.startswith("text/event-stream"):
            return  # Ollama's lines of JSON have no comments.
        if not wants_notices:
            await writer.started.wait()
        notice = self._runner.notice
        last_sent = ": waiting:"  # This means "not waiting", which clients assume at first.
        while True:
            # Take the event first, so that a change during the write is not missed.
            changed = notice.changed.event
            text = for_guest(notice.text) if self._is_guest else notice.text
            if not self._may_see_paths:
                text = hide_paths(text)
            # A line break would end the comment.
            line = f": waiting: {as_one_line(text)}".rstrip()
            if wants_notices and notice.progress:
                line = f": progress: {encode_json_line(notice.progress).decode().rstrip()}"
            if line != last_sent:
                last_sent = line
                await writer.write(f"{line}\n\n".encode(errors="replace"), is_event=False)
            await changed.wait()

    async def _send_deltas(self, writer: "_BodyWriter") -> None:
        async def send_delta(choice: Choice, delta: Delta) -> None:
            await writer.write(self._take_preamble() + self._formatter.format_delta(choice, delta))

        await self._runner.run(send_delta, writer.lock)
        await writer.write(self._formatter.format_stream_end(self._runner.choices))


class _BodyWriter:
    """Writes a response's body in pieces. The response begins with the first of them."""

    def __init__(self, send: Send, media_type: str) -> None:
        self._send = send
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
    def has_started(self) -> bool:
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
            if not self.has_started:
                self.started.set()
                headers = [(name.encode(), text.encode()) for name, text in self.headers.items()]
                await self._send({"type": "http.response.start", "status": 200, "headers": headers})
            await self._send({"type": "http.response.body", "body": data, "more_body": True})
            if is_event:
                self._last_event_at = trio.current_time()
        finally:
            self.lock.release()

    async def send_keep_alives(self, keep_alive_event: Callable[[], bytes]) -> None:
        """Write `keep_alive_event()` after each long silence, until cancelled."""
        while True:
            due = self._last_event_at + KEEP_ALIVE_S
            if trio.current_time() >= due:
                self._last_event_at = trio.current_time()
                await self.write(keep_alive_event())
            else:
                await trio.sleep_until(due)

    async def end(self) -> None:
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})
