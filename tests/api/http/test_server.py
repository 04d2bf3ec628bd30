"""The HTTP server under clients that leave, stall, overload or outstay it. Real sockets."""

import json
import socket
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import NoReturn

import httpx
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from starlette.responses import StreamingResponse

import pxd.api.http.http_connection
import pxd.api.http.request_body
import pxd.api.http.server
from pxd.api.app import create_app
from pxd.api.http.request_body import DiscardUnreadBody
from pxd.api.http.server import BindError, serve
from pxd.p2p.data_channel.tls import server_context
from pxd.serving.requests.generation import Delta
from tests.api.fakes import DEADLINE_S, FakeAnswer, FakeDaemon, LiveServer, live_server
from tests.api.http.raw_sockets import connect, read_until

JSON = {"content-type": "application/json"}


def request_bytes(stream: bool, path: str = "/v1/chat/completions") -> bytes:
    body = json.dumps({"messages": [{"role": "user", "content": "hi"}], "stream": stream})
    return (
        f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


def read_to_end(connection: socket.socket) -> bytes:
    data = b""
    while piece := connection.recv(65536):
        data += piece
    return data


def send_forever(connection: socket.socket, data: bytes) -> NoReturn:
    while True:
        connection.sendall(data)


def answer_of(server: LiveServer) -> FakeAnswer:
    """The first answer, once it exists and waits."""
    deadline = time.monotonic() + DEADLINE_S
    while not server.daemon.ingress.answers:
        assert time.monotonic() < deadline, "no request arrived"
        threading.Event().wait(0.01)
    answer = server.daemon.ingress.answers[0]
    assert answer.waiting.wait(DEADLINE_S)
    return answer


@pytest.mark.parametrize("stream", [False, True])
def test_a_client_that_leaves_cancels_its_request(server: LiveServer, stream: bool) -> None:
    server.daemon.ingress.scripts.append([Delta("a", 1), trio.Event()])
    with connect(server) as connection:
        connection.sendall(request_bytes(stream))
        if stream:
            read_until(connection, b'"content":"a"')
        answer = answer_of(server)
        assert not answer.left.is_set()
    assert answer.cancelled
    assert httpx.get(f"{server.url}/healthz").status_code == 200


def test_disconnect_before_the_first_delta_cancels_the_request(server: LiveServer) -> None:
    server.daemon.ingress.scripts.append([trio.Event()])
    with connect(server) as connection:
        connection.sendall(request_bytes(True))
        answer = answer_of(server)
    assert answer.cancelled


def test_disconnect_mid_body_never_reaches_the_ingress(server: LiveServer) -> None:
    with connect(server) as connection:
        connection.sendall(request_bytes(False)[:-5])
    assert httpx.get(f"{server.url}/healthz").status_code == 200
    assert server.daemon.ingress.calls == []


@pytest.mark.slow
def test_a_client_that_reads_nothing_is_dropped(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pxd.api.http.http_connection, "SEND_TIMEOUT_S", 0.3)
    # The answer must not end, as the server may take all of its text before it sends any.
    server.daemon.ingress.scripts.append([*[Delta("x" * 1_000_000, 1)] * 40, trio.Event()])
    with connect(server) as connection:
        connection.sendall(request_bytes(True))
        deadline = time.monotonic() + DEADLINE_S
        while not server.daemon.ingress.answers:
            assert time.monotonic() < deadline
            threading.Event().wait(0.01)
        assert server.daemon.ingress.answers[0].cancelled


@pytest.mark.slow
def test_a_connection_outlasts_responses_that_precede_their_requests_bodies(
    server: LiveServer,
) -> None:
    with connect(server) as connection:
        for _ in range(30):  # The order of the server's tasks is random.
            connection.sendall(b"POST /no HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n")
            read_until(connection, b"}")
            connection.sendall(b"{}")


def test_a_connection_serves_many_requests(server: LiveServer) -> None:
    with connect(server) as connection:
        for _ in range(3):
            connection.sendall(request_bytes(False))
            assert b"200" in read_until(connection, b'"total_tokens"').splitlines()[0]
            connection.sendall(request_bytes(True))
            assert b"200" in read_until(connection, b"[DONE]\n\n\r\n0\r\n\r\n").splitlines()[0]


@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True])
def test_an_idle_connection_is_closed(monkeypatch: pytest.MonkeyPatch, stream: bool) -> None:
    monkeypatch.setattr(pxd.api.http.server, "IDLE_TIMEOUT_S", 1.0)
    with live_server() as server, connect(server) as connection, connect(server) as silent:
        connection.sendall(request_bytes(stream))
        assert b"200 " in read_to_end(connection)
        assert read_to_end(silent) == b""


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/nothing", "/healthz"])
@pytest.mark.parametrize("declared", [True, False])
def test_oversized_body_gets_413_unless_routing_fails_first(
    server: LiveServer, path: str, declared: bool
) -> None:
    for route in server.app.routes:
        route.rule = replace(route.rule, max_body=min(route.rule.max_body, 1 << 20))

    def pieces() -> Iterator[bytes]:
        for _ in range(100):
            yield b" " * (1 << 16)

    body = b"".join(pieces()) if declared else pieces()
    response = httpx.post(server.url + path, content=body, headers=JSON, timeout=DEADLINE_S)
    status, code = {
        "/v1/chat/completions": (413, "request_too_large"),
        "/v1/nothing": (404, "unknown_url"),
        "/healthz": (405, "method_not_allowed"),
    }[path]
    assert response.status_code == status
    assert response.json()["error"]["code"] == code
    assert server.daemon.ingress.calls == []


async def test_an_app_that_does_not_read_does_not_hang_the_connection(
    nursery: trio.Nursery,
) -> None:
    size = 8 << 20
    go = trio.Event()

    async def app(scope, receive, send) -> None:
        await go.wait()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"enough"})

    url = await nursery.start(serve, DiscardUnreadBody(app), "127.0.0.1", 0)
    stream = await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2]))
    head = f"POST / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {size}\r\n\r\n"
    with trio.fail_after(DEADLINE_S):
        async with stream:
            async with trio.open_nursery() as sending:
                sending.start_soon(stream.send_all, head.encode() + bytes(size))
                # The server's queues are full by then: its backpressure has reached the client.
                await trio.testing.wait_all_tasks_blocked(0.1)
                go.set()
            assert b"enough" in b"".join([piece async for piece in stream])
    nursery.cancel_scope.cancel()


async def test_a_response_that_the_app_abandons_ends_the_connection(nursery: trio.Nursery) -> None:
    async def app(scope, receive, send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"half", "more_body": True})

    url = await nursery.start(serve, app, "127.0.0.1", 0)
    with trio.fail_after(DEADLINE_S):
        async with await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2])) as stream:
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert b"".join([piece async for piece in stream]).endswith(b"half\r\n")


async def test_a_silent_stream_ends_when_its_client_leaves(nursery: trio.Nursery) -> None:
    has_ended = trio.Event()

    async def stall():
        yield b"first"
        await trio.sleep_forever()

    async def app(scope, receive, send) -> None:
        await StreamingResponse(stall())(scope, receive, send)
        await send({"type": "http.response.body", "body": b"late"})
        has_ended.set()

    url = await nursery.start(serve, app, "127.0.0.1", 0)
    with trio.fail_after(DEADLINE_S):
        async with await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2])) as stream:
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await stream.receive_some()
        await has_ended.wait()


@pytest.mark.slow
@pytest.mark.parametrize("chunk", [b"10000\r\n" + b"x" * 65536 + b"\r\n", b"1\r\nx\r\n" * 10_000])
def test_a_request_that_sends_forever_is_ended(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch, chunk: bytes
) -> None:
    monkeypatch.setattr(pxd.api.http.request_body, "LINGER_S", 0.3)
    with connect(server) as connection:
        connection.sendall(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        with pytest.raises((BrokenPipeError, ConnectionResetError)):
            send_forever(connection, chunk)


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x00\xff\x00\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        b"GET / HTTP/1.1\r\nContent-Length: -1\r\nHost: a\r\n\r\n",
        b"GET /" + b"a" * 70_000,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET /no HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
        b"HTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n",
        b"GET http://evil/nothing/%ff%00 HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
    ],
)
def test_malformed_http_gets_4xx_and_the_server_stays_up(
    server: LiveServer, garbage: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    with connect(server) as connection:
        connection.sendall(garbage)
        assert connection.recv(65536).startswith(b"HTTP/1.1 4")
    assert httpx.get(f"{server.url}/healthz").status_code == 200
    assert "bug" not in caplog.text


@pytest.mark.parametrize(
    "begun",
    [
        b"",
        b"GET /healthz HTTP/1.1\r\nHost: ",
        b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n",
        request_bytes(False)[:-5],
    ],
    ids=["silent", "headers", "answered", "body"],
)
def test_idle_connections_are_evicted_at_max_connections(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch, begun: bytes
) -> None:
    monkeypatch.setattr(pxd.api.http.server, "MAX_CONNECTIONS", 3)
    server.daemon.ingress.scripts.append([Delta("a", 1), trio.Event()])
    with connect(server) as asks, ExitStack() as stack:
        asks.sendall(request_bytes(True))
        read_until(asks, b'"content":"a"')
        idle = [stack.enter_context(connect(server)) for _ in range(8)]
        for connection in idle:
            with suppress(BrokenPipeError, ConnectionResetError):
                connection.sendall(begun)
        assert httpx.get(f"{server.url}/healthz").status_code == 200
        assert not server.daemon.ingress.answers[0].left.is_set()


def test_half_closed_connection_is_closed_before_the_idle_timeout(server: LiveServer) -> None:
    assert DEADLINE_S < pxd.api.http.server.IDLE_TIMEOUT_S
    with connect(server) as connection:
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(1) == b""


def test_shutdown_lets_a_running_request_end() -> None:
    gate = trio.Event()
    with live_server(grace=DEADLINE_S) as server, connect(server) as connection:
        server.daemon.ingress.scripts.append([Delta("a", 1), gate, Delta("b", 1, "stop")])
        with connect(server) as idle:
            connection.sendall(request_bytes(True))
            read_until(connection, b'"content":"a"')
            server.set(server.daemon.shutdown)
            assert idle.recv(1) == b""
        with pytest.raises(ConnectionRefusedError):
            connect(server)
        server.set(gate)
        assert b"[DONE]" in read_to_end(connection)
        server.join()


@pytest.mark.parametrize("stream", [False, True])
def test_leaving_node_refuses_new_requests_and_aborts_running_ones(
    server: LiveServer, stream: bool
) -> None:
    clients = server.daemon.clients
    gate = trio.Event()
    server.daemon.ingress.scripts.append([Delta("a", 1), gate, Delta("b", 1, "stop")])
    with connect(server) as connection, connect(server) as late:
        connection.sendall(request_bytes(stream))
        answer = answer_of(server)
        assert clients.count == 1
        server.call(clients.refuse_new)
        late.sendall(request_bytes(stream))
        refused = read_until(late, b"pxd is stopping")
        assert refused.startswith(b"HTTP/1.1 503")
        assert b"retry-after: 5" in refused
        server.call(clients.abort_running)
        ended = read_until(connection, b"pxd is stopping")
        assert ended.startswith(b"HTTP/1.1 200" if stream else b"HTTP/1.1 503")
        assert b"[DONE]" not in ended
        assert answer.cancelled
        assert clients.count == 0


def test_shutdown_cancels_requests_after_the_grace_period() -> None:
    with live_server(grace=0.2) as server, connect(server) as connection:
        server.daemon.ingress.scripts.append([Delta("a", 1), trio.Event()])
        connection.sendall(request_bytes(True))
        read_until(connection, b'"content":"a"')
        server.set(server.daemon.shutdown)
        server.join()
        assert server.daemon.ingress.answers[0].cancelled
        assert b"[DONE]" not in read_to_end(connection)


def test_shutdown_does_not_wait_for_a_client_that_reads_nothing() -> None:
    with live_server(grace=0.2) as server, connect(server) as connection:
        server.daemon.ingress.scripts.append([Delta("x" * 1_000_000, 1)] * 40)
        connection.sendall(request_bytes(True))
        connection.recv(1)
        server.set(server.daemon.shutdown)
        server.join()


async def test_a_taken_port_is_a_clear_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(BindError, match=f"cannot listen on 127.0.0.1:{port}.*--http"):
            await serve(create_app(FakeDaemon()), "127.0.0.1", port)


@pytest.mark.parametrize("host", ["no-such-host.invalid", "192.0.2.1"])
async def test_serve_raises_bind_error_for_a_non_local_address(host: str) -> None:
    with trio.fail_after(DEADLINE_S), pytest.raises(BindError, match="cannot listen on"):
        await serve(create_app(FakeDaemon()), host, 0)


@pytest.mark.parametrize(
    ("host", "url"),
    [("127.0.0.1", "http://127.0.0.1:"), ("0.0.0.0", "http://127.0.0.1:"), ("localhost", "http")],
)
async def test_serve_returns_a_reachable_url(nursery: trio.Nursery, host: str, url: str) -> None:
    bound = await nursery.start(serve, create_app(FakeDaemon()), host, 0)
    assert bound.startswith(url)
    async with httpx.AsyncClient() as client:
        assert (await client.get(f"{bound}/healthz")).status_code == 200
    nursery.cancel_scope.cancel()


async def test_tls_serves_despite_a_stalled_handshake_and_rejects_plain_http(
    nursery: trio.Nursery,
) -> None:
    """A client that says nothing holds up nobody, and one that speaks plain HTTP gets nothing."""
    context, certificate = server_context()
    app = create_app(FakeDaemon())
    url = await nursery.start(partial(serve, app, "127.0.0.1", 0, tls=context))
    assert url.startswith("https://127.0.0.1:")
    silent = await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2]))
    trusted = ssl.create_default_context(cadata=ssl.DER_cert_to_PEM_cert(certificate))
    trusted.check_hostname = False
    body = {"messages": [{"role": "user", "content": "one two"}], "stream": True}
    async with silent, httpx.AsyncClient(verify=trusted) as client:
        for _ in range(2):
            answer = await client.post(f"{url}/v1/chat/completions", json=body)
            assert answer.text.endswith("data: [DONE]\n\n")
        with pytest.raises(httpx.RemoteProtocolError):
            await client.get(f"{url.replace('https', 'http')}/health")
    nursery.cancel_scope.cancel()


def listen_at_ipv6_loopback(port: int) -> socket.socket:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    return socket.create_server(("::1", port), family=socket.AF_INET6)


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "localhost"])
async def test_no_other_program_can_listen_where_localhost_leads_first(nursery, host):
    url = await nursery.start(serve, create_app(FakeDaemon()), host, 0)
    with pytest.raises(OSError, match="in use"):
        listen_at_ipv6_loopback(httpx.URL(url).port)


async def test_serve_refuses_a_port_that_is_taken_at_the_ipv6_loopback():
    with listen_at_ipv6_loopback(0) as other:
        port = other.getsockname()[1]
        with pytest.raises(BindError, match=rf"\[::1\]:{port}"):
            await serve(create_app(FakeDaemon()), "127.0.0.1", port)


@pytest.mark.skipif(sys.platform != "linux", reason="the option's number is Linux's")
def test_a_slow_reader_wakes_the_writer_before_megabytes_have_drained(monkeypatch):
    tcp_notsent_lowat = 25
    limits = []
    read_data = pxd.api.http.http_connection.HttpConnection._read_data

    async def note_limit(self):
        limits.append(self._tcp.getsockopt(socket.IPPROTO_TCP, tcp_notsent_lowat))
        await read_data(self)

    monkeypatch.setattr(pxd.api.http.http_connection.HttpConnection, "_read_data", note_limit)
    with live_server(FakeDaemon()) as server:
        httpx.get(f"{server.url}/health")
    assert 0 < limits[-1] <= pxd.api.http.http_connection.SEND_CHUNK_BYTES
