"""Sends a job's requests to a node, and reads what the node says about each failure."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import httpx
import msgspec

from pxd.api_types.inference import BACKGROUND_HEADER, CAUSE_HEADER, RENEWAL_HEADER, infer_cause
from pxd.api_types.status import ClusterStatus
from pxd.bounds import DECODE_ERRORS
from pxd.cli.commands.batch.requests_file import BatchRequest
from pxd.cli.commands.batch.results_file import Result, ResultError, ResultResponse
from pxd.cli.find_daemon import NoDaemon, find_daemon
from pxd.cli.http_client import build_auth_headers, tls_context
from pxd.cli.options import CommandError
from pxd.views.messages import first_line, with_lines

CONNECT_TIMEOUT_S = 20.0
STATUS_TIMEOUT_S = 15.0
RESPONSE_TIMEOUT_S = 25 * 3600.0
"""A node ends every request within a day, and sends nothing before its response."""
_KEEPALIVE_IDLE_OPTION = getattr(socket, "TCP_KEEPIDLE", 0x10)  # macOS calls it TCP_KEEPALIVE.
_SOCKET_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, _KEEPALIVE_IDLE_OPTION, 30),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
)
"""Notices within minutes that the node's machine has vanished, or has dropped a connection while
this one slept."""


class Unavailable(Exception):
    """The node cannot take a request now. `status` is 0 if there was no response."""

    def __init__(self, message: str, status: int = 0, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.status = status
        self.retry_after_s = retry_after_s


class _ApiError(msgspec.Struct):
    message: str
    type: str | None = None
    code: str | int | None = None


class _Body(msgspec.Struct):
    error: _ApiError | None = None


class Outcome(NamedTuple):
    result: Result
    cause: str
    """The `ErrorCause` of a failure that may be the request's own; empty after a success."""
    may_differ: bool
    """Whether the node advises another try, as after an output that has violated its schema."""


class NodeClient:
    """Looks the node up for every request, as it may have restarted with another port or token."""

    def __init__(self, http: httpx.AsyncClient, node: str | None, data_dir: Path | None) -> None:
        self.has_responded = False
        self._http = http
        self._node = node
        self._data_dir = data_dir

    async def send(self, request: BatchRequest) -> Outcome:
        """Raises `Unavailable`, or `CommandError` if every other request would fail like this."""
        headers = {
            "content-type": "application/json",
            "x-request-id": request.id,
            BACKGROUND_HEADER: "1",
        }
        response = await self._call(request.url, RESPONSE_TIMEOUT_S, request.body, headers)
        return _read_outcome(request, response)

    async def fetch_status(self) -> ClusterStatus | None:
        """Return None if the node responds with something else. Raises `Unavailable`."""
        response = await self._call("/cluster/status", STATUS_TIMEOUT_S, None, {})
        try:
            return msgspec.json.decode(response.content, type=ClusterStatus)
        except DECODE_ERRORS:
            return None

    async def _call(
        self, path: str, timeout_s: float, body: bytes | None, headers: dict[str, str]
    ) -> httpx.Response:
        try:
            daemon = find_daemon(self._node, self._data_dir)
        except NoDaemon as error:
            raise Unavailable(first_line(str(error))) from error
        try:
            response = await self._http.request(
                "GET" if body is None else "POST",
                daemon.url + path,
                content=body,
                headers=headers | build_auth_headers(daemon),
                timeout=httpx.Timeout(timeout_s, connect=CONNECT_TIMEOUT_S),
            )
        except httpx.InvalidURL as error:
            raise CommandError(f"{daemon.url} is not a valid URL: {error}") from error
        except httpx.TimeoutException as error:
            raise Unavailable(f"{daemon.url} does not respond") from error
        except httpx.ConnectError as error:
            raise Unavailable(f"cannot connect to {daemon.url} ({error})") from error
        except httpx.RequestError as error:
            raise Unavailable(f"lost the connection to {daemon.url}") from error
        self.has_responded = True
        return response


def _read_outcome(request: BatchRequest, response: httpx.Response) -> Outcome:
    status = response.status_code
    try:
        # A line of the output must have no line break, and must be UTF-8.
        content = msgspec.json.format(response.content.decode(), indent=-1)
        body = msgspec.json.decode(content, type=_Body)
    except DECODE_ERRORS:
        content = ""
        body = _Body()
    error = body.error
    message = error.message if error else f"{response.url} returned HTTP {status}"
    if status == 413 and not error:
        error = _ApiError(message, code="request_too_large")  # A proxy's limit.
    cause = "" if status < 400 else response.headers.get(CAUSE_HEADER) or infer_cause(status)
    # A server's error in another format is that of a proxy, which has lost the node.
    if cause == "temporary" or (status >= 500 and not error):
        header = response.headers.get(RENEWAL_HEADER) or response.headers.get("retry-after", "")
        raise Unavailable(message, status, float(header) if header.isdecimal() else 0.0)
    if status == 401:
        raise CommandError(with_lines(first_line(message), "Set PXD_API_KEY to a valid key"))
    if not (error if status >= 400 else status == 200 and content and not error):
        raise CommandError(f"{message}, but no result; is that pxd's address?")
    if cause == "permanent":
        raise CommandError(message)
    failure = ResultError(str(error.code or error.type or status), message) if error else None
    request_id = response.headers.get("x-request-id", "")
    result_response = ResultResponse(status, request_id, msgspec.Raw(content or "null"))
    # If the node blames the output, greedy sampling would give that output again.
    would_repeat = request.is_greedy and response.headers.get(CAUSE_HEADER) == "request"
    is_discouraged = response.headers.get("x-should-retry") == "false"
    return Outcome(
        Result(request.id, request.custom_id, result_response, failure),
        cause,
        may_differ=status >= 500 and not (would_repeat or is_discouraged),
    )


@asynccontextmanager
async def open_node_client(node: str | None, data_dir: Path | None) -> AsyncIterator[NodeClient]:
    transport = httpx.AsyncHTTPTransport(
        verify=tls_context(find_daemon(node, data_dir)),
        # With idle connections, the time that httpx takes for a request grows with their square.
        limits=httpx.Limits(max_connections=None, max_keepalive_connections=0),
        socket_options=_SOCKET_OPTIONS,
    )
    async with httpx.AsyncClient(transport=transport, trust_env=False) as http:
        yield NodeClient(http, node, data_dir)
