"""Serves the API on hypercorn's trio worker, as a task of the daemon.

pxd accepts connections itself, and hands each to hypercorn. That lets it evict idle connections
when there are too many, and open a second listener while it runs, for `pxd share`.
"""

import errno
import ipaddress
import logging
import socket
import ssl
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.worker_context import WorkerContext
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from pxd.api.http.http_connection import MAX_CONNECTIONS, HttpConnection
from pxd.machine.process.open_files import scale_connection_limit
from pxd.p2p.transport.tcp import DATA_MSS, clamp_mss

log = logging.getLogger(__name__)

KEYLESS_WEIGHT = 8
"""When one must be evicted, a connection without a key counts as this many with a key."""
BACKLOG = MAX_CONNECTIONS
IDLE_TIMEOUT_S = 30.0
GRACE_S = 3.0
PORT_ATTEMPTS = 8
"""How often to look for a port that is free at both loopback addresses."""
_IPV4_LOCALHOSTS = "127.0.0.1", "0.0.0.0"


class BindError(OSError):
    """The API cannot listen on its address; the message says what to do."""

    def __init__(self, host: str, port: int, cause: OSError) -> None:
        endpoint = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        super().__init__(
            f"the API cannot listen on {endpoint} ({cause.strerror or cause}); "
            "choose another address with --http HOST:PORT"
        )
        self.is_taken = cause.errno == errno.EADDRINUSE


async def _bind(host: str, port: int) -> list[trio.SocketListener]:
    """Listen at `host`, and at [::1] too if clients can reach that host as `localhost`.

    They try [::1] first, so any program that listened there would get their prompts and keys.
    """
    num_attempts_left = PORT_ATTEMPTS if port == 0 else 1
    while True:
        listeners = await _listen(host, port)
        addresses = dict(listener.socket.getsockname()[:2] for listener in listeners)
        if "::1" in addresses or "::" in addresses or addresses.keys().isdisjoint(_IPV4_LOCALHOSTS):
            return listeners
        try:
            return listeners + await _listen("::1", next(iter(addresses.values())))
        except BindError as error:
            if not error.is_taken:
                return listeners  # Without IPv6, nobody else can listen there either.
            for listener in listeners:
                listener.socket.close()
            num_attempts_left -= 1
            if not num_attempts_left:
                raise


async def _listen(host: str, port: int) -> list[trio.SocketListener]:
    try:
        listeners = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
    except OSError as error:
        raise BindError(host, port, error) from error
    clamp_mss((listener.socket for listener in listeners), DATA_MSS)
    if port != 0:
        return list(listeners)
    # A name with several addresses got a different free port on each, but the daemon has one URL.
    for surplus in listeners[1:]:
        surplus.socket.close()
    return [listeners[0]]


def _format_local_url(listener: trio.SocketListener, scheme: str) -> str:
    """Return the URL at which this machine reaches a listener."""
    host, port = listener.socket.getsockname()[:2]
    address = ipaddress.ip_address(host.partition("%")[0])
    if address.is_unspecified:
        host = "127.0.0.1" if address.version == 4 else "::1"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def _build_config() -> Config:
    config = Config()
    config.accesslog = None
    config.errorlog = log
    config.include_server_header = False
    config.h11_max_incomplete_size = 32 << 10
    # With `RECEIVE_BYTES`, this bounds what a connection holds before its caller is charged.
    config.max_app_queue_size = 2
    config.keep_alive_timeout = IDLE_TIMEOUT_S
    return config


def _report_disconnects_by_receive(app: ASGIApp) -> ASGIApp:
    """Give `app` the rules of ASGI 2.3, where `send` does nothing once the client has left.

    From 2.4 on, `send` raises instead, and Starlette no longer watches `receive`. A silent stream,
    such as that of a stalled download, would then outlive its client.
    """

    async def wrapped_app(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_if_connected(message: Message) -> None:
            with suppress(OSError):
                await send(message)

        scope["asgi"]["spec_version"] = "2.3"
        await app(scope, receive, send_if_connected)

    return wrapped_app


class _Server:
    def __init__(self, app: ASGIApp, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._app = ASGIWrapper(_report_disconnects_by_receive(app))  # type: ignore[arg-type]
        self._hypercorn_config = _build_config()
        self._connections: set[HttpConnection] = set()

    async def handle(self, context: WorkerContext, stream: trio.SocketStream) -> None:
        """Serve one connection. Its errors must not reach the others or the daemon."""
        connection = HttpConnection(self._app, self._hypercorn_config, context, stream, self._tls)
        self._connections.add(connection)
        if len(self._connections) > scale_connection_limit(MAX_CONNECTIONS):
            victim = _choose_victim(self._connections)
            self._connections.discard(victim)
            victim.cancel_scope.cancel()
        try:
            with connection.cancel_scope:
                await connection.run()
        except* Exception:
            log.exception("a connection failed; this is a bug in pxd or hypercorn")
        finally:
            self._connections.discard(connection)


def _choose_victim(connections: Iterable[HttpConnection]) -> HttpConnection:
    """Choose the connection to evict when there are too many. At least one must be evictable.

    Connections without a key go first. But every connection begins as one of them, so the last few
    are spared while a key has many idle ones.
    """
    by_key = defaultdict(list)
    for connection in connections:
        if connection.is_evictable:
            by_key[connection.usage.key].append(connection)
    weights = {}
    for key, evictable in by_key.items():
        weights[key] = len(evictable) if key else len(evictable) * KEYLESS_WEIGHT
    heaviest_key = max(weights, key=lambda key: weights[key])
    # An honest client sends its request at once, and reconnects when it has another.
    return min(by_key[heaviest_key], key=lambda connection: connection.idle_since)


Accept = Callable[[list[trio.SocketListener], WorkerContext], Awaitable[None]]


class NetworkListener:
    """Lets a server on loopback also listen on all IPv4 addresses, at the same port.

    The server's own sockets stay open, so local clients notice nothing. `open` and `close` work
    while `serve` runs, and must not overlap.
    """

    def __init__(self) -> None:
        self.hosts: list[str] = []
        """The IP addresses of the server's own sockets."""
        self.port = 0
        self._scope: trio.CancelScope | None = None
        self._closed = trio.Event()

    @property
    def is_open(self) -> bool:
        return self._scope is not None

    def attach(
        self, listeners: list[trio.SocketListener], accept: Accept, nursery: trio.Nursery
    ) -> None:
        """Connect this object to the running server. Called by `serve`."""
        self._listeners = listeners
        self._accept = accept
        self._nursery = nursery
        self.hosts = [listener.socket.getsockname()[0] for listener in listeners]
        self.port = listeners[0].socket.getsockname()[1]

    async def open(self) -> None:
        """Start listening on all IPv4 addresses. Raises `OSError` if the port is unavailable."""
        if not self.is_open:
            await self._nursery.start(self._listen)

    async def close(self) -> None:
        """Close the port, and each of its connections once it has no running request."""
        if self._scope is not None:
            self._scope.cancel()
            await self._closed.wait()

    async def _listen(self, *, task_status: "trio.TaskStatus[None]") -> None:
        # With a context of their own, this port's connections can be told to end separately.
        context = WorkerContext(None)
        with trio.socket.socket() as wildcard:
            wildcard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if sys.platform == "linux":
                # Linux needs this for the addresses to overlap. Other users cannot take the port.
                for sock in (wildcard, *(listener.socket for listener in self._listeners)):
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            await wildcard.bind(("0.0.0.0", self.port))
            wildcard.listen(BACKLOG)
            clamp_mss([wildcard], DATA_MSS)
            self._closed = trio.Event()
            try:
                with trio.CancelScope() as self._scope:
                    task_status.started()
                    await self._accept([trio.SocketListener(wildcard)], context)
            finally:
                await context.terminated.set()
                self._scope = None
                self._closed.set()


async def serve(
    app: ASGIApp,
    host: str,
    port: int,
    *,
    shutdown: trio.Event | None = None,
    grace: float = GRACE_S,
    tls: ssl.SSLContext | None = None,
    network: NetworkListener | None = None,
    task_status: "trio.TaskStatus[str]" = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until `shutdown`, then let running requests end for up to `grace` seconds.

    Port 0 takes any free port. `task_status` gets the API's local URL once it accepts connections.
    Raises `BindError` before that. Cancelling it closes everything at once.
    """
    listeners = await _bind(host, port)
    shutdown = trio.Event() if shutdown is None else shutdown
    server = _Server(app, tls)
    main_context = WorkerContext(None)
    async with trio.open_nursery() as connections:

        async def accept(sockets: list[trio.SocketListener], context: WorkerContext) -> None:
            handle = partial(server.handle, context)
            await trio.serve_listeners(handle, sockets, handler_nursery=connections)

        async with trio.open_nursery() as accepting:
            accepting.start_soon(accept, listeners, main_context)
            if network is not None:
                network.attach(listeners, accept, accepting)
            task_status.started(_format_local_url(listeners[0], "https" if tls else "http"))
            await shutdown.wait()
            accepting.cancel_scope.cancel()
        # hypercorn now closes idle connections. Busy ones get until the deadline.
        await main_context.terminated.set()
        connections.cancel_scope.deadline = trio.current_time() + grace
