"""Keeps the `X-Request-Id` that a client sends, so that it can find its request in pxd's log."""

from urllib.parse import quote_from_bytes

from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

REQUEST_ID_HEADER = "x-request-id"
MAX_REQUEST_ID = 200
"""In characters. A UUID has 36, and a W3C `traceparent` 55."""
_PRINTABLE_ASCII = bytes(range(0x20, 0x7F))


def get_client_request_id(scope: Scope) -> str:
    """Return the client's id as printable ASCII, other bytes percent-encoded; "" without one."""
    for name, value in scope["headers"]:
        if name == REQUEST_ID_HEADER.encode():
            printable = quote_from_bytes(value[:MAX_REQUEST_ID], safe=_PRINTABLE_ASCII)
            return printable[:MAX_REQUEST_ID].strip()
    return ""


class EchoRequestId:
    """Middleware that returns the client's id with any response, in place of pxd's own."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request_id = get_client_request_id(scope) if scope["type"] == "http" else ""

        async def send_with_id(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message)[REQUEST_ID_HEADER] = request_id
            await send(message)

        await self._app(scope, receive, send_with_id if request_id else send)
