"""Reads request bodies within limits of size and time, and discards what the app did not read."""

import trio
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from pxd.api.access.callers import CPU_S_PER_BYTE, get_caller
from pxd.api.errors import ApiError
from pxd.api.http.body_size import estimate_decoded_bytes
from pxd.api_types.inference import MAX_BODY

BODY_TIMEOUT_S = 60.0
# The limits for reading and discarding the rest of a body that the app did not read.
LINGER_S = 3.0
LINGER_BYTES = 2 * MAX_BODY


def _too_large_error(max_body: int) -> ApiError:
    size = f"{max_body >> 20} MiB" if max_body >= 1 << 20 else f"{max_body >> 10} KiB"
    return ApiError(413, f"The request body is larger than {size}", code="request_too_large")


def _check_headers(request: Request) -> int:
    """Check the headers and return the Content-Length, or 0. Raises `ApiError` (413, 415)."""
    # A browser sends JSON to another site only after a CORS preflight, which pxd passes only for
    # the origins in `--cors`, so no other web page can make this cluster compute. Forms and plain
    # text need no preflight. A request without an Origin comes from a program such as curl, which
    # need not name the type.
    content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if content_type != "application/json" and "origin" in request.headers:
        raise ApiError(
            415,
            "Send the body as JSON, with the header `Content-Type: application/json`",
            code="unsupported_media_type",
        )
    length = request.headers.get("content-length", "")
    if length.isdecimal() and int(length) > request.state.max_body:
        raise _too_large_error(request.state.max_body)
    return int(length) if length.isdecimal() else 0


async def read_json_body(request: Request) -> bytes:
    """Read the raw JSON body, up to the size that the route's rule allows.

    The body's decoded size counts toward the caller's memory quota until the request ends.

    Raises `ApiError` (408, 413, 415), `Overloaded`, and `ClientDisconnect` when the client leaves.
    """
    caller = get_caller(request)
    received = bytearray()
    content_length = _check_headers(request)
    # Reserve it all up front: large bodies that grew side by side would all be refused halfway.
    caller.charge_memory(content_length)
    try:
        with trio.fail_after(BODY_TIMEOUT_S):
            async for chunk in request.stream():
                if len(received) + len(chunk) > request.state.max_body:
                    raise _too_large_error(request.state.max_body)
                received += chunk
                # Charge only what exceeds the announced length. A negative size charges nothing.
                caller.charge_memory(min(len(chunk), len(received) - content_length))
    except trio.TooSlowError:
        message = f"The request body did not arrive within {BODY_TIMEOUT_S:g} s"
        raise ApiError(408, message, code="request_timeout") from None
    body = bytes(received)
    del received
    decoding_bytes = estimate_decoded_bytes(body) - len(body)
    caller.charge_memory(decoding_bytes)
    await caller.charge_cpu(decoding_bytes * CPU_S_PER_BYTE)
    return body


class DiscardUnreadBody:
    """Middleware that reads the rest of a body that the app did not read, before the response ends.

    hypercorn queues a body's pieces for the app. To close a connection it queues one more item,
    which blocks forever if the queue is full and the app no longer reads. Also, closing a
    connection with unread bytes resets it, and the client may lose the response.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        is_body_read = False

        async def tracked_receive() -> Message:
            nonlocal is_body_read
            message = await receive()
            is_body_read = not message.get("more_body", False)
            return message

        async def tracked_send(message: Message) -> None:
            ends_response = message["type"] == "http.response.body" and not message.get(
                "more_body", False
            )
            if is_body_read or not ends_response:
                await send(message)
                return
            # Send the content now, but keep the response open until the body is discarded.
            await send({**message, "more_body": True})
            await _discard_body(tracked_receive)
            await _send_while_draining(receive, send)

        await self._app(scope, tracked_receive, tracked_send)


async def _discard_body(receive: Receive) -> None:
    """Discard what the client sends until it is done or its time is up."""
    discarded_bytes = 0
    with trio.move_on_after(LINGER_S):
        while discarded_bytes < LINGER_BYTES:
            message = await receive()
            discarded_bytes += len(message.get("body", b""))
            if not message.get("more_body", False):
                return


async def _send_while_draining(receive: Receive, send: Send) -> None:
    """End the response, and meanwhile keep hypercorn's queue empty so that it cannot block."""
    async with trio.open_nursery() as nursery:

        async def drain() -> None:
            while True:
                await receive()

        nursery.start_soon(drain)
        await send({"type": "http.response.body", "body": b"", "more_body": False})
        nursery.cancel_scope.cancel()
