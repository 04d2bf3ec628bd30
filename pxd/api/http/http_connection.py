"""Serves one HTTP/1.1 connection with hypercorn, and drops clients that stop reading."""

import socket
import ssl
import sys
from contextlib import suppress
from dataclasses import dataclass

import trio
from h11 import DONE, IDLE, SEND_BODY, Request
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData, Updated
from hypercorn.protocol.events import Event as StreamEvent
from hypercorn.protocol.events import StreamClosed
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import AppWrapper, ConnectionState
from hypercorn.utils import parse_socket_addr

MAX_CONNECTIONS = 3072
"""A connection can take 100 KiB before its caller is charged. A caller's share is above 1,000,
because programs such as Open WebUI send all chunks of a document at once, and retry none.
"""
SEND_TIMEOUT_S = 30.0
SEND_CHUNK_BYTES = 64 << 10
RECEIVE_BYTES = 8 << 10
_UNSENT_BYTES = 16 << 10
"""Without this limit, the kernel wakes a writer only after megabytes have drained, and a client
that reads slowly looks like one that has stopped."""
_TCP_NOTSENT_LOWAT = 0x201 if sys.platform == "darwin" else 25
"""trio sets this option only if `socket` has its name, which some builds of Python lack."""


@dataclass
class ConnectionUsage:
    """What the app reports about a connection's latest request, in `scope["state"]["usage"]`."""

    key: str = ""
    """Identifies the request's API key; empty if it had none."""
    is_admitted: bool = False
    """Whether the request is within its caller's share of connections."""
    account: int | None = None
    """The user id at the connection's other end, once a request has looked it up."""


class _Http11(H11Protocol):
    async def _check_protocol(self, event: Request) -> None:
        """Always use HTTP/1.1, whatever the client proposes: none of our clients needs HTTP/2."""

    async def stream_send(self, event: StreamEvent) -> None:
        """Close the connection if the app ends before both request and response are complete.

        hypercorn would leave it open without a timeout, and the client would wait for the rest.
        """
        if isinstance(event, StreamClosed) and not self._is_reusable():
            await self._close_stream()
            await self.can_read.set()
            await self.send(Closed())
        else:
            await super().stream_send(event)

    async def _maybe_recycle(self) -> None:
        """Take the next request only once the app has ended.

        hypercorn also tries at the end of a request's body. After an early response, such as an
        error, the app's end would then close a connection that the client takes to be open.
        """
        if self.stream is None:
            await super()._maybe_recycle()

    def _is_reusable(self) -> bool:
        is_complete = self.connection.our_state is DONE and self.connection.their_state is DONE
        return is_complete and self.stream is not None  # A client that hangs up ends the stream.


def _wrap_in_tls(
    stream: trio.SocketStream, tls: ssl.SSLContext
) -> trio.SSLStream[trio.SocketStream]:
    # Browsers close connections without TLS's close_notify.
    return trio.SSLStream(stream, tls, server_side=True, https_compatible=True)


class HttpConnection(TCPServer):
    """One client connection. Overrides private methods of hypercorn, which is pinned."""

    stream: trio.SocketStream | trio.SSLStream[trio.SocketStream]  # type: ignore[assignment]

    def __init__(
        self,
        app: AppWrapper,
        config: Config,
        context: WorkerContext,
        stream: trio.SocketStream,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        transport = stream if tls is None else _wrap_in_tls(stream, tls)
        self.usage = ConnectionUsage()
        self.cancel_scope = trio.CancelScope()
        state = ConnectionState({"usage": self.usage})
        super().__init__(app, config, context, state, transport)  # type: ignore[arg-type]
        self._tcp = stream
        self._is_tls = tls is not None
        self.idle_since = trio.current_time()
        """When the connection was opened or last became idle. The oldest is evicted first."""
        self._http: _Http11 | None = None

    @property
    def is_evictable(self) -> bool:
        """Whether the connection still waits for a complete request, or was not admitted."""
        if self._http is None or not self.usage.is_admitted:
            return True
        return self._http.connection.their_state in (IDLE, SEND_BODY)

    async def run(self) -> None:
        """Serve requests until the connection closes. Replaces hypercorn's loop, to use
        `_Http11`."""
        try:
            sock = self._tcp.socket
            client = parse_socket_addr(sock.family, sock.getpeername())
            server = parse_socket_addr(sock.family, sock.getsockname())
        except OSError:
            return  # The client left before it was served.
        with suppress(OSError):  # Some sandboxes' kernels lack the option.
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
        async with TaskGroup() as tasks:
            self._task_group = tasks
            self.protocol = self._http = _Http11(  # type: ignore[assignment]
                self.app,
                self.config,
                self.context,
                tasks,
                ConnectionState(self.state),
                self._is_tls,
                client,
                server,
                self.protocol_send,
            )
            await self.protocol.initiate()
            await self.idle_task.restart(tasks, self._idle_timeout)
            await self._read_data()
            # A client that hung up must not hold a connection until the idle timeout.
            await self.idle_task.stop()

    async def _read_data(self) -> None:
        with suppress(trio.ClosedResourceError, trio.BrokenResourceError):
            while data := await self.stream.receive_some(RECEIVE_BYTES):
                await self.protocol.handle(RawData(bytes(data)))
            # Empty data tells h11 that the client has closed its side.
            await self.protocol.handle(RawData(b""))
        await self.protocol.handle(Closed())

    async def protocol_send(self, event: Event) -> None:
        """Send an event, and drop the client if a piece of it takes over `SEND_TIMEOUT_S`.

        hypercorn would wait forever, and shields that wait from the daemon's own shutdown.
        """
        if isinstance(event, Updated) and event.idle:
            self.idle_since = trio.current_time()
        if not isinstance(event, RawData):
            await super().protocol_send(event)
            return
        async with self.send_lock:
            try:
                for begin in range(0, len(event.data), SEND_CHUNK_BYTES):
                    with trio.fail_after(SEND_TIMEOUT_S):
                        await self.stream.send_all(event.data[begin : begin + SEND_CHUNK_BYTES])
            except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
                await trio.aclose_forcefully(self.stream)
                await self.protocol.handle(Closed())
            except trio.Cancelled:
                # Part of a message has been sent: nothing sensible can follow it.
                await trio.aclose_forcefully(self.stream)
                raise
