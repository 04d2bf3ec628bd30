"""Reads request bodies within limits of size and time, and discards what the app did not read."""

import numpy as np
import trio
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from pxd.api.callers import BYTE_S, MAX_MEMORY, caller_of
from pxd.api.errors import ApiError

MAX_BODY = 16 << 20
MAX_DECODED = MAX_MEMORY // 2
"""Bytes that a body may take once it is decoded: the whole share of one caller."""
VALUE_BYTES = 64
EXPONENT_BYTES, DIGIT_BYTES, FREE_DIGITS = 1024, 8, 20
"""What numbers that are slow to convert count for: `1e-320` takes as long as a KiB of text."""
BODY_TIMEOUT_S = 60.0
LINGER_S = 3.0
LINGER_BYTES = 64 << 20


def _too_large(max_body: int) -> ApiError:
    size = f"{max_body >> 20} MiB" if max_body >> 20 else f"{max_body >> 10} KiB"
    return ApiError(413, f"The request body is larger than {size}", code="request_too_large")


def _check_headers(request: Request) -> None:
    # A browser sends JSON to another site only after asking for permission, which pxd gives only to
    # the origins in `--cors`, so no other web page can make this cluster compute. Forms and plain
    # text need no permission. A request without an Origin comes from a program such as curl, which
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
        raise _too_large(request.state.max_body)


def decoded_size(body: bytes) -> int:
    """Estimate the bytes that a JSON text takes as Python objects, without making them.

    `[[],[],…]` grows twentyfold, and one emoji makes all characters of its string four bytes wide.
    Time is charged by this size, too, so exponents and very long numbers count for more.
    """
    wide = any(prefix in body for prefix in (b"\xf0", b"\xf3", b"\xf4", b"\\ud", b"\\uD"))
    width = 4 if wide else 1 if body.isascii() and b"\\u" not in body else 2
    text, quoted = body.replace(b"\\\\", b"").replace(b'\\"', b""), False
    counts, exponents = np.zeros(256, np.int64), 0
    for begin in range(0, len(text), 1 << 20):
        part = np.frombuffer(text, np.uint8)[begin : begin + (1 << 20)]
        in_string = np.logical_xor.accumulate(part == ord('"')) ^ quoted
        bare, quoted = part[~in_string], in_string[-1]
        counts += np.bincount(bare, minlength=256)
        # `true` and `false` have an "e", too, but not after a digit.
        exponents += int(np.count_nonzero((bare[1:] | 32 == ord("e")) & (bare[:-1] <= ord("9"))))

    def count(characters: bytes) -> int:
        return int(counts[list(characters)].sum())

    values = count(b",:[") + 3 * count(b"{")
    digits = max(0, count(b"0123456789") - FREE_DIGITS * values)
    return (
        width * len(body) + VALUE_BYTES * values + EXPONENT_BYTES * exponents + DIGIT_BYTES * digits
    )


async def read_json_body(request: Request) -> bytes:
    """The raw JSON body, within the size that the route's rule allows. Its decoded size counts for
    the caller's share of memory until the request ends.

    Raises `ApiError` (408, 413, 415), `Overloaded`, and `ClientDisconnect` when the client leaves.
    """
    _check_headers(request)
    caller, received = caller_of(request), bytearray()
    try:
        with trio.fail_after(BODY_TIMEOUT_S):
            async for chunk in request.stream():
                if len(received) + len(chunk) > request.state.max_body:
                    raise _too_large(request.state.max_body)
                caller.hold(len(chunk))
                received += chunk
    except trio.TooSlowError:
        message = f"The request body did not arrive within {BODY_TIMEOUT_S:g} s"
        raise ApiError(408, message, code="request_timeout") from None
    body = bytes(received)
    del received
    if (size := decoded_size(body)) > MAX_DECODED:
        message = f"The request body takes more than {MAX_DECODED >> 20} MiB once it is decoded"
        raise ApiError(413, message, code="request_too_large")
    caller.hold(size - len(body))
    await caller.compute((size - len(body)) * BYTE_S)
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
        complete = False

        async def tracked_receive() -> Message:
            nonlocal complete
            message = await receive()
            complete = not message.get("more_body", False)
            return message

        async def tracked_send(message: Message) -> None:
            last = message["type"] == "http.response.body" and not message.get("more_body", False)
            if complete or not last:
                await send(message)
                return
            await send({**message, "more_body": True})
            await _linger(tracked_receive)
            await _send_while_draining(receive, send)

        await self._app(scope, tracked_receive, tracked_send)


async def _linger(receive: Receive) -> None:
    """Discard what the client sends until it is done or its time is up."""
    taken = 0
    with trio.move_on_after(LINGER_S):
        while taken < LINGER_BYTES:
            message = await receive()
            taken += len(message.get("body", b""))
            if not message.get("more_body", False):
                return


async def _send_while_draining(receive: Receive, send: Send) -> None:
    async with trio.open_nursery() as nursery:

        async def drain() -> None:
            while True:
                await receive()

        nursery.start_soon(drain)
        await send({"type": "http.response.body", "body": b"", "more_body": False})
        nursery.cancel_scope.cancel()
