"""Streams chat completions from any OpenAI-compatible server, which may be hostile.

A load generator often shares its cores with the server that it measures. So this uses h11 directly:
httpx takes a third more processor time for each chunk.
"""

import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Annotated, Any
from urllib.parse import quote, urlsplit

import h11
import msgspec
import trio

from pxd.bounds import DECODE_ERRORS
from pxd.server_events import DONE, EventParser, EventTooLong
from pxd.views.formats import sanitize

MAX_BYTES = 1 << 20
"""The maximum size of one event, and of a response that is not a stream."""
MAX_ERROR_CHARS = 300
MIN_KEY_CHARS = 6
"""Shorter keys are placeholders, such as "x" or "none"."""

TokenCount = Annotated[int, msgspec.Meta(ge=0, le=1 << 24)]


@dataclass(frozen=True)
class ChatServer:
    """A server, and what every request to it carries.

    `url` is the base URL, which usually ends with /v1. `headers` hold the credentials. An empty
    `model` leaves the choice to the server. With `supports_extensions`, requests have fields that
    OpenAI's own API lacks, such as `ignore_eos`. An https URL needs `tls`.
    """

    url: str
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    model: str = ""
    supports_extensions: bool = True
    tls: ssl.SSLContext | None = None


class ChunkDelta(msgspec.Struct):
    content: str | None = None
    reasoning_content: str | None = None
    reasoning: str | None = None
    tool_calls: list[msgspec.Raw] | None = None

    @property
    def reasoning_text(self) -> str:
        """The reasoning, under either of its names."""
        return self.reasoning_content or self.reasoning or ""

    @property
    def has_output(self) -> bool:
        """False for chunks that only name the role, or keep the connection alive."""
        return bool(self.content or self.reasoning_text or self.tool_calls)

    @property
    def size(self) -> int:
        """About how many characters of output it has."""
        calls = sum(map(len, self.tool_calls or ()))
        return len(self.content or "") + len(self.reasoning_text or "") + calls


class ChunkChoice(msgspec.Struct):
    delta: ChunkDelta = msgspec.field(default_factory=ChunkDelta)
    finish_reason: str | None = None


class PromptTokenDetails(msgspec.Struct):
    cached_tokens: TokenCount | None = None


class ChunkUsage(msgspec.Struct):
    prompt_tokens: TokenCount = 0
    completion_tokens: TokenCount = 0
    prompt_tokens_details: PromptTokenDetails | None = None


class ChatChunk(msgspec.Struct):
    id: str | None = None
    model: str | None = None
    choices: list[ChunkChoice] | None = None
    usage: ChunkUsage | None = None
    error: Any = None


class _LlamaMeta(msgspec.Struct):
    n_ctx: TokenCount | None = None


class ListedModel(msgspec.Struct):
    id: str
    max_model_len: TokenCount | None = None
    """The context, as vLLM, SGLang and pxd name it."""
    meta: _LlamaMeta | None = None

    @property
    def context(self) -> int | None:
        return self.max_model_len or (self.meta.n_ctx if self.meta else None)


class _ModelList(msgspec.Struct):
    data: list[ListedModel]


class RequestFailed(Exception):
    """A request did not get its whole response.

    The message is one short line without the API key. `detail` may quote the server, and `kind`
    never does.
    """

    def __init__(self, kind: str, detail: str = "") -> None:
        super().__init__(f"{kind}: {detail}" if detail else kind)
        self.kind = kind
        self.detail = detail


class ServerUnreachable(RequestFailed):
    """No connection could be made."""


class ConnectionBroke(RequestFailed):
    """The connection ended before the response did, or what came was not HTTP."""


class ErrorResponse(RequestFailed):
    """The server sent the error `body`: with an HTTP `status`, or within a stream, which has the
    status 200. `retry_after` is that header, or empty."""

    def __init__(self, server: ChatServer, status: int, body: bytes, retry_after: str = "") -> None:
        where = "error in the stream" if status == 200 else f"HTTP {status}"
        super().__init__(where, sanitize_server_text(server, _extract_error_message(body)))
        self.status = status
        self.body = body
        self.retry_after = retry_after


def sanitize_server_text(server: ChatServer, text: str) -> str:
    """Shorten a server's text to one line, and hide the API key, which some servers quote."""
    for value in server.headers.values():
        key = value.removeprefix("Bearer ")
        if len(key) >= MIN_KEY_CHARS:
            text = text.replace(key, "[key]")
    return sanitize(" ".join(text.split())[:MAX_ERROR_CHARS])


def _extract_error_message(body: bytes) -> str:
    """Extract the text from JSON such as {"error": {"message": ...}}, or return the whole body."""
    try:
        content = msgspec.json.decode(body)
    except DECODE_ERRORS:
        return body.decode(errors="replace")
    for key in ("error", "message", "detail"):
        if isinstance(content, dict) and key in content:
            content = content[key]
    return content if isinstance(content, str) else body.decode(errors="replace")


async def stream_chat(
    server: ChatServer, body: Mapping[str, Any], on_chunk: Callable[[ChatChunk], None]
) -> bool:
    """Send `body` on a new connection, and call `on_chunk` with each chunk as it arrives.

    Returns whether the stream ended with [DONE]. Raises `RequestFailed`. It has no deadline.
    """
    async with _open_request(server, "chat/completions", msgspec.json.encode(body)) as response:
        parser = EventParser(MAX_BYTES)
        try:
            while data := await response.receive():
                for value in (value for name, value in parser.feed(data) if name == b"data"):
                    if value == DONE:
                        return True
                    chunk = _decode(server, value, ChatChunk)
                    if chunk.error:
                        raise ErrorResponse(server, 200, value)
                    on_chunk(chunk)
        except EventTooLong as error:
            raise RequestFailed(f"the server sent {error}") from error
    return False


async def list_models(server: ChatServer) -> list[ListedModel]:
    """Fetch the server's list of models, without a deadline. Raises `RequestFailed`."""
    return (await get_json(server, "models", _ModelList)).data


async def get_json[DecodedT](server: ChatServer, route: str, kind: type[DecodedT]) -> DecodedT:
    """GET a route and decode its JSON as `kind`, without a deadline. Raises `RequestFailed`."""
    async with _open_request(server, route, b"") as response:
        return _decode(server, await response.read(), kind)


def _decode[DecodedT](server: ChatServer, data: bytes, kind: type[DecodedT]) -> DecodedT:
    try:
        return msgspec.json.decode(data, type=kind)
    except DECODE_ERRORS as error:
        reason = sanitize_server_text(server, str(error))
        raise RequestFailed("the response does not follow OpenAI's API", reason) from error


class _Exchange:
    """One request and its response. All methods raise `ConnectionBroke`."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._http = h11.Connection(h11.CLIENT)

    async def send(self, request: h11.Request, body: bytes) -> h11.Response:
        parts = (request, h11.Data(data=body), h11.EndOfMessage())
        with _translate_connection_errors():
            await self._stream.send_all(b"".join(self._http.send(part) or b"" for part in parts))
        while True:
            event = await self._next_event()
            if isinstance(event, h11.Response):
                return event

    async def receive(self) -> bytes:
        """Return the next part of the response's body, or nothing at its end."""
        event = await self._next_event()
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    async def read(self) -> bytes:
        """Read the response's body, but stop after about `MAX_BYTES`."""
        body = bytearray()
        while len(body) < MAX_BYTES:
            data = await self.receive()
            if not data:
                break
            body += data
        return bytes(body)

    async def _next_event(self) -> object:
        with _translate_connection_errors():
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._http.receive_data(bytes(await self._stream.receive_some()))
        return event


@contextmanager
def _translate_connection_errors() -> Iterator[None]:
    try:
        yield
    except trio.BrokenResourceError as error:
        raise ConnectionBroke("the connection broke", str(error.__cause__ or error)) from error
    except h11.RemoteProtocolError as error:
        raise ConnectionBroke("the response was cut off, or is not HTTP") from error


@asynccontextmanager
async def _open_request(server: ChatServer, route: str, body: bytes) -> AsyncIterator[_Exchange]:
    """POST `body`, or GET without one. Redirects are errors: they could lead the key elsewhere."""
    url = urlsplit(server.url)
    headers = {
        "Host": url.netloc,
        "Content-Type": "application/json",
        "Content-Length": str(len(body)),
        "Connection": "close",
        **server.headers,
    }
    request = h11.Request(
        method="POST" if body else "GET",
        target=quote(f"{url.path.rstrip('/')}/{route}", safe="/%:@"),
        headers=list(headers.items()),
    )
    stream = await _connect(server)
    try:
        exchange = _Exchange(stream)
        response = await exchange.send(request, body)
        if response.status_code != 200:
            retry_after = dict(response.headers).get(b"retry-after", b"").decode(errors="replace")
            raise ErrorResponse(server, response.status_code, await exchange.read(), retry_after)
        yield exchange
    finally:
        await trio.aclose_forcefully(stream)


async def _connect(server: ChatServer) -> trio.abc.Stream:
    url = urlsplit(server.url)
    host = url.hostname or ""
    try:
        if url.scheme == "https":
            return await trio.open_ssl_over_tcp_stream(
                host, url.port or 443, https_compatible=True, ssl_context=server.tls
            )
        return await trio.open_tcp_stream(host, url.port or 80)
    except (OSError, UnicodeError) as error:
        raise ServerUnreachable("no connection", str(error)) from error
