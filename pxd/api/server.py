"""Serves the API on hypercorn's trio worker, as a task of the daemon."""

import ipaddress
import logging
import ssl
from collections import defaultdict
from collections.abc import Iterable
from functools import partial

import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.worker_context import WorkerContext
from starlette.types import ASGIApp

from pxd.api.http_connection import MAX_CONNECTIONS, HttpConnection
from pxd.openfiles import connections_allowed
from pxd.p2p.transport.tcp import COMMON, limit_segments

log = logging.getLogger("pxd.api")

KEYLESS_WEIGHT = 8
BACKLOG = 256
IDLE_TIMEOUT_S = 30.0
GRACE_S = 3.0


class BindError(OSError):
    """The API cannot listen on its address; the message says what to do."""


async def _bind(host: str, port: int) -> list[trio.SocketListener]:
    try:
        listeners = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
    except OSError as error:
        shown = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        raise BindError(
            f"the API cannot listen on {shown} ({error.strerror or error}); "
            "choose another address with --http HOST:PORT"
        ) from error
    limit_segments((listener.socket for listener in listeners), COMMON)
    if port != 0:
        return list(listeners)
    # A name with several addresses got a different free port on each, but the daemon has one URL.
    for surplus in listeners[1:]:
        surplus.socket.close()
    return [listeners[0]]


def _url(listener: trio.SocketListener, scheme: str) -> str:
    """The URL at which this machine reaches a listener."""
    host, port = listener.socket.getsockname()[:2]
    address = ipaddress.ip_address(host.partition("%")[0])
    if address.is_unspecified:
        host = "127.0.0.1" if address.version == 4 else "::1"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def _config() -> Config:
    config = Config()
    config.accesslog = None
    config.errorlog = log
    config.include_server_header = False
    config.h11_max_incomplete_size = 32 << 10
    # With `RECEIVE_BYTES`, this bounds what a connection holds before its caller is charged.
    config.max_app_queue_size = 2
    config.keep_alive_timeout = IDLE_TIMEOUT_S
    return config


class _Server:
    def __init__(self, app: ASGIApp, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._app = ASGIWrapper(app)  # type: ignore[arg-type]
        self._config = _config()
        self.context = WorkerContext(None)
        self._connections: set[HttpConnection] = set()

    async def handle(self, stream: trio.SocketStream) -> None:
        """Serve one connection. Its errors must not reach the others or the daemon."""
        connection = HttpConnection(self._app, self._config, self.context, stream, self._tls)
        self._connections.add(connection)
        if len(self._connections) > connections_allowed(MAX_CONNECTIONS):
            victim = _gives_way(self._connections)
            self._connections.discard(victim)
            victim.cancel_scope.cancel()
        try:
            with connection.cancel_scope:
                await connection.run()
        except* Exception:
            log.exception("a connection failed; this is a bug in pxd or hypercorn")
        finally:
            self._connections.discard(connection)


def _gives_way(connections: Iterable[HttpConnection]) -> HttpConnection:
    """The connection to evict when there are too many; at least one must be new.

    Those without a key go first. But every connection begins as one of them, so the last few are
    spared while a key has many that it does not use.
    """
    by_key = defaultdict(list)
    for connection in connections:
        if connection.may_give_way:
            by_key[connection.usage.key].append(connection)
    key = max(by_key, key=lambda key: len(by_key[key]) * (1 if key else KEYLESS_WEIGHT))
    # An honest client sends its request at once, and reconnects when it has another.
    return min(by_key[key], key=lambda connection: connection.waits_since)


async def serve(
    app: ASGIApp,
    host: str,
    port: int,
    *,
    shutdown: trio.Event | None = None,
    grace: float = GRACE_S,
    tls: ssl.SSLContext | None = None,
    task_status: "trio.TaskStatus[str]" = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until `shutdown`, then let running requests end for up to `grace` seconds.

    Port 0 takes any free port. `task_status` gets the API's local URL once it accepts connections.
    Raises `BindError` before that. Cancelling it closes everything at once.
    """
    listeners = await _bind(host, port)
    shutdown = trio.Event() if shutdown is None else shutdown
    server = _Server(app, tls)
    async with trio.open_nursery() as connections:
        async with trio.open_nursery() as accepting:
            accepting.start_soon(
                partial(trio.serve_listeners, server.handle, listeners, handler_nursery=connections)
            )
            task_status.started(_url(listeners[0], "https" if tls else "http"))
            await shutdown.wait()
            accepting.cancel_scope.cancel()
        await server.context.terminated.set()
        connections.cancel_scope.deadline = trio.current_time() + grace
