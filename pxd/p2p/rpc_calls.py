"""Makes and serves typed calls (RPCs) between nodes, each on a stream of its own.

The caller writes an `RpcRequest` and reads the response. If it gives up, it resets the stream,
which cancels the handler. A message is a big-endian 32-bit length and a msgpack struct.

A call that times out or loses its connection may still have run. Neither cancellation nor a
handler's error may harm other calls (`tests/p2p/test_rpc_calls.py`). A request's size is charged to
its peer before its body is read (`tests/p2p/test_memory_bounds.py`).
"""

import contextlib
import logging
import struct
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Annotated, Any

import msgspec
import trio

from pxd.bounds import DECODE_ERRORS, Identifier, Reason
from pxd.p2p.connect.host import Connection
from pxd.p2p.network import CallFailed, CallTimeout, Method, PeerUnreachable
from pxd.p2p.transport.multistream import encode_protocol_request, expect_protocol
from pxd.p2p.transport.yamux import INITIAL_WINDOW, StreamClosed, YamuxStream

log = logging.getLogger(__name__)

PROTOCOL = "/pxd/call/1"

MESSAGE_LIMIT = 4 << 20
"""The maximum bytes of an encoded request or response."""

MAX_BYTES_IN_FLIGHT = 4 * MESSAGE_LIMIT
"""The maximum bytes that the running requests of one peer may hold."""

MAX_TIMEOUT = 3600.0
"""The longest that a handler may run, in seconds."""

_LENGTH = struct.Struct(">I")
ENVELOPE_LIMIT = MESSAGE_LIMIT + 4096
"""The maximum bytes of a payload together with the struct around it."""

_Payload = Annotated[bytes, msgspec.Meta(max_length=MESSAGE_LIMIT)]


class RpcRequest(msgspec.Struct, frozen=True, array_like=True):
    method: Identifier
    timeout: Annotated[float, msgspec.Meta(ge=0, le=MAX_TIMEOUT)]
    """Seconds from arrival, after which nobody waits for the response."""
    payload: _Payload


class RpcResponse(msgspec.Struct, frozen=True, array_like=True, tag="response"):
    payload: _Payload


class RpcFailure(msgspec.Struct, frozen=True, array_like=True, tag="failure"):
    code: Identifier
    message: Reason


_request_decoder = msgspec.msgpack.Decoder(RpcRequest)
_response_decoder: msgspec.msgpack.Decoder[RpcResponse | RpcFailure] = msgspec.msgpack.Decoder(
    RpcResponse | RpcFailure
)


def pack(message: object) -> bytes:
    """Encode a message with its length prefix."""
    data = msgspec.msgpack.encode(message)
    return _LENGTH.pack(len(data)) + data


async def read_message[MessageT](
    stream: YamuxStream, decoder: "msgspec.msgpack.Decoder[MessageT]", limit: int = ENVELOPE_LIMIT
) -> MessageT:
    """Read one message of at most `limit` bytes.

    Raises `StreamClosed` at the end of the stream and for anything that is not a message.
    """
    return await _read_body(stream, await _read_size(stream, limit), decoder)


async def _read_size(stream: YamuxStream, limit: int = ENVELOPE_LIMIT) -> int:
    [size] = _LENGTH.unpack(await stream.read(_LENGTH.size))
    if size > limit:
        raise StreamClosed(f"refusing a message of {size} bytes")
    return int(size)


async def _read_body[MessageT](
    stream: YamuxStream, size: int, decoder: "msgspec.msgpack.Decoder[MessageT]"
) -> MessageT:
    try:
        return decoder.decode(await stream.read(size))
    except DECODE_ERRORS as error:
        raise StreamClosed(f"an invalid message: {error}") from error


def encode_message(value: object) -> bytes:
    """Encode a request or response. Raises `CallFailed` ("too-large") beyond `MESSAGE_LIMIT`."""
    data = msgspec.msgpack.encode(value)
    if len(data) > MESSAGE_LIMIT:
        raise CallFailed("too-large", f"a message of {len(data)} bytes, {MESSAGE_LIMIT} allowed")
    return data


def decode_response[ResponseT](method: Method[Any, ResponseT], data: bytes) -> ResponseT:
    """Decode a response to `method`. Raises `CallFailed` ("bad-response") if it is invalid."""
    try:
        return method.response.decode(data)
    except DECODE_ERRORS as error:
        raise CallFailed("bad-response", f"an invalid response: {error}") from error


async def call[RequestT, ResponseT](
    connection: Connection,
    method: Method[RequestT, ResponseT],
    request: RequestT,
    timeout: float,
) -> ResponseT:
    """Call `method` on a new stream, and wait up to `timeout` seconds for the response.

    Raises `PeerUnreachable`, `CallTimeout` or `CallFailed`. May be cancelled at any time.
    """
    payload = encode_message(request)
    message = pack(RpcRequest(method.name, min(max(timeout, 0.0), MAX_TIMEOUT), payload))
    with trio.move_on_after(timeout):
        try:
            response = await _exchange(connection.muxer.open_stream(), message)
        except StreamClosed as error:
            raise PeerUnreachable(f"lost the connection to {connection.peer}: {error}") from error
        if isinstance(response, RpcFailure):
            raise CallFailed(response.code, response.message)
        return decode_response(method, response.payload)
    raise CallTimeout(f"{method.name}: no answer from {connection.peer} within {timeout:g} s")


async def _exchange(stream: YamuxStream, message: bytes) -> RpcResponse | RpcFailure:
    """Send the protocol's name and the request in one write, and read the response."""
    try:
        # A busy peer may answer before it has read everything.
        with contextlib.suppress(StreamClosed):
            await stream.write(encode_protocol_request(PROTOCOL) + message)
        await expect_protocol(PROTOCOL, stream)
        return await read_message(stream, _response_decoder)
    finally:
        stream.reset()


class RpcServer:
    """Serves the calls of all peers with the handlers that `add` registers by method name."""

    def __init__(self) -> None:
        self._handlers: dict[
            str, tuple[Method[Any, Any], Callable[[str, Any], Awaitable[Any]]]
        ] = {}
        self._bytes_in_flight: Counter[str] = Counter()
        """The bytes that running requests hold, by peer."""

    def add[RequestT, ResponseT](
        self,
        method: Method[RequestT, ResponseT],
        handler: Callable[[str, RequestT], Awaitable[ResponseT]],
    ) -> None:
        """Register the handler of `method`. Raises ValueError if it already has one."""
        if method.name in self._handlers:
            raise ValueError(f"{method.name} is served already")
        self._handlers[method.name] = (method, handler)

    async def dispatch(self, peer: str, name: str, payload: bytes) -> bytes:
        """Run the handler of `name` for `peer`. All errors become `CallFailed`."""
        if name not in self._handlers:
            raise CallFailed("unknown-method", f"it does not know the call {name}")
        method, handler = self._handlers[name]
        if method.limit is not None and len(payload) > method.limit:
            message = f"a request of {len(payload)} bytes, {method.limit} allowed"
            raise CallFailed("too-large", message)
        try:
            request = method.request.decode(payload)
        except DECODE_ERRORS as error:
            raise CallFailed("bad-request", f"an invalid request: {error}") from error
        try:
            return encode_message(await handler(peer, request))
        except CallFailed:
            raise
        except Exception as error:
            log.exception("%s from %s failed", name, peer)
            raise CallFailed("internal", f"an internal {type(error).__name__} in {name}") from error

    async def serve(self, connection: Connection, stream: YamuxStream) -> None:
        """Answer the one call on a stream of `PROTOCOL`."""
        # Keep the stream's receive window from growing, which limits what a peer can have buffered.
        stream.window = INITIAL_WINDOW
        peer = connection.peer
        size = await _read_size(stream)
        if self._bytes_in_flight[peer] + size > MAX_BYTES_IN_FLIGHT:
            message = f"running calls of this peer hold {self._bytes_in_flight[peer]} bytes"
            await stream.write(pack(RpcFailure("busy", message)))
            return
        self._bytes_in_flight[peer] += size
        try:
            request = await _read_body(stream, size, _request_decoder)
            with trio.move_on_after(request.timeout):
                await stream.write(pack(await self._run_request(peer, request)))
        finally:
            self._bytes_in_flight[peer] -= size
            if not self._bytes_in_flight[peer]:
                del self._bytes_in_flight[peer]

    async def _run_request(self, peer: str, request: RpcRequest) -> RpcResponse | RpcFailure:
        try:
            return RpcResponse(await self.dispatch(peer, request.method, request.payload))
        except CallFailed as error:
            # Stay within the lengths of `Identifier` and `Reason`, or the caller could not decode
            # this.
            return RpcFailure(error.code[:128] or "failed", error.message[:2000])
