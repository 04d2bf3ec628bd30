"""No caller can use up what others, or the owner, need of a node."""

import json
import socket
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress

import httpx
import msgspec
import pytest
import trio

from pxd.api.access import callers
from pxd.api.app import create_app
from pxd.api.http.body_size import estimate_decoded_bytes
from pxd.serving.requests.generation import Delta, ScoredPiece, TokenLogprobs
from pxd.serving.requests.model_hold import ModelLease
from tests.api.access.key_requests import CHAT, chat, make
from tests.api.fakes import TOKEN, FakeDaemon, LiveServer, live_server
from tests.api.http.raw_sockets import connect, read_until

OWNER = {"X-Pxd-Control": TOKEN}
BURST_DEADLINE_S = 300
"""Without the CPU quota, a response may wait until the server has worked through a whole burst."""


def begin(
    stack: ExitStack, server: LiveServer, key: str, body: bytes, length: int
) -> socket.socket:
    connection = stack.enter_context(connect(server))
    head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\nx-api-key: {key}\r\n"
    with suppress(ConnectionError):
        connection.sendall(f"{head}content-length: {length}\r\n\r\n".encode() + body)
    return connection


def others_get_through(server: LiveServer) -> None:
    assert chat(server, make(server, "laura")).status_code == 200
    url = f"{server.url}/cluster/api-keys/revoke"
    assert httpx.post(url, headers=OWNER, json={"name": "guest"}).status_code == 200


def running(stack: ExitStack, server: LiveServer, key: str, padding: int = 0) -> trio.Event:
    """Start an answer that ends only with the event that is returned."""
    end = trio.Event()
    server.daemon.ingress.scripts.append([Delta("a", 1), end, Delta("", 0, "stop")])
    body = json.dumps(CHAT | {"stream": True}).encode() + b" " * padding
    read_until(begin(stack, server, key, body, len(body)), b'"content":"a"')
    return end


def test_key_over_its_memory_share_gets_429_while_others_are_served(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(callers, "MAX_MEMORY", 1 << 20)
    with live_server() as server, ExitStack() as stack:
        guest = make(server, "guest")
        for _ in range(2):
            running(stack, server, guest, padding=callers.MAX_MEMORY // 4 - 2000)
        assert chat(server, guest, user="x" * 4000).status_code == 429
        others_get_through(server)


def test_content_length_over_memory_share_gets_429_before_body_arrives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(callers, "MAX_MEMORY", 100_000)
    with live_server() as server, ExitStack() as stack:
        guest = make(server, "guest")
        running(stack, server, guest, padding=40_000)
        read_until(begin(stack, server, guest, b"{", 40_000), b"HTTP/1.1 429")


def test_key_over_its_connection_share_gets_429_while_others_are_served(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in ("access.callers", "http.server"):
        monkeypatch.setattr(f"pxd.api.{module}.scale_connection_limit", lambda maximum: 16)
    with live_server(FakeDaemon(http="0.0.0.0:0")) as server, ExitStack() as stack:
        guest = make(server, "guest")
        for _ in range(7):
            running(stack, server, guest)
        assert chat(server, guest).status_code == 429
        for key in (guest, "wrong") * 20:
            begin(stack, server, key, b"{", 100)
        others_get_through(server)
        assert not any(answer.left.is_set() for answer in server.daemon.ingress.answers[:7])


@pytest.mark.slow
def test_burst_over_a_keys_parallel_limit_queues_without_blocking_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(callers, "CPU_BURST_S", 60)
    body = json.dumps(CHAT).encode()
    with live_server() as server, ExitStack() as stack:
        guest = make(server, "guest", parallel=1)
        go_on = running(stack, server, guest)
        burst = [begin(stack, server, guest, body, len(body)) for _ in range(1000)]
        other = begin(stack, server, make(server, "laura"), body, len(body))
        for connection in (other, *burst):
            connection.settimeout(BURST_DEADLINE_S)
        read_until(other, b"HTTP/1.1 200")
        assert len(server.daemon.ingress.answers) == 2
        server.set(go_on)
        for connection in burst:
            read_until(connection, b"HTTP/1.1 200")


async def test_burst_is_capped_by_max_load_waiters_and_max_keyless_sequences(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(callers, "MAX_LOAD_WAITERS", 2)
    monkeypatch.setattr(callers, "MAX_KEYLESS_SEQUENCES", 3)
    daemon, loaded, go_on = FakeDaemon(), trio.Event(), trio.Event()
    daemon.ingress.scripts += [[go_on, Delta("a", 1, "stop")] for _ in range(5)]

    @asynccontextmanager
    async def use(*_: object, **__: object) -> AsyncIterator[ModelLease]:
        await loaded.wait()
        yield ModelLease("demo")

    async def ask() -> None:
        (await client.post("http://localhost/v1/chat/completions", json=CHAT)).raise_for_status()

    monkeypatch.setattr(daemon.loader, "use", use)
    async with (
        httpx.AsyncClient(transport=httpx.ASGITransport(create_app(daemon))) as client,
        trio.open_nursery() as nursery,
    ):
        for _ in range(5):
            nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        assert loaded.statistics().tasks_waiting == 2
        loaded.set()
        await trio.testing.wait_all_tasks_blocked()
        assert len(daemon.ingress.answers) == 3
        go_on.set()


@pytest.mark.slow
async def test_cpu_quota_throttles_only_the_flooding_key(
    autojump_clock: trio.testing.MockClock,
) -> None:
    daemon = FakeDaemon()
    guest, laura = [(await daemon.api_keys.create(name, None, (), 0)).key for name in "ab"]
    async with httpx.AsyncClient(transport=httpx.ASGITransport(create_app(daemon))) as client:

        async def seconds(key: str, requests: int) -> float:
            began = trio.current_time()
            for _ in range(requests):
                await client.get("http://localhost/nowhere", headers={"x-api-key": key})
            return trio.current_time() - began

        burst = round(callers.CPU_BURST_S / callers.CPU_S_PER_REQUEST)
        assert await seconds(guest, burst + 100) == pytest.approx(1, abs=0.1)
        assert await seconds(laura, 10) == 0


@pytest.mark.parametrize(
    "value",
    [
        [[]] * 9000,
        [{"a": {}}] * 9000,
        list(range(9000)),
        ["x" * 90_000 + "🙂"],
        ['"\\', [[]] * 9000],
        ["x" * 90_000, "y"],
        ['🙂"' + "x" * 90_000 + '"'],
    ],
    ids=["arrays", "objects", "numbers", "emoji", "escapes", "long", "long in quotes"],
)
@pytest.mark.parametrize("ensure_ascii", [True, False])
def test_estimate_decoded_bytes_approximates_measured_memory(
    value: object, ensure_ascii: bool
) -> None:
    body = json.dumps(value, ensure_ascii=ensure_ascii).encode()
    tracemalloc.start()
    try:
        _kept = msgspec.json.decode(body)
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.9 * taken < estimate_decoded_bytes(body) < 3 * taken


def test_small_body_with_huge_decoded_size_gets_413(server: LiveServer) -> None:
    url = f"{server.url}/v1/chat/completions"
    assert httpx.post(url, json=CHAT | {"x": [[]] * 300_000}).status_code == 413
    assert httpx.post(url, json=CHAT | {"x": "[]," * 300_000}).status_code == 200


@pytest.mark.slow
def test_body_with_many_slow_to_parse_numbers_gets_413(server: LiveServer) -> None:
    url = f"{server.url}/v1/chat/completions"
    for slow in ([1e-320] * 30_000, [10**4000] * 1000):
        assert httpx.post(url, json=CHAT | {"x": slow}).status_code == 413
    assert httpx.post(url, json=CHAT | {"x": [True, 0.123456789, "1e-320"] * 30_000}).is_success


async def test_each_body_chunk_is_charged_to_the_cpu_quota(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        for _ in range(round(1.2 * callers.CPU_BURST_S / callers.MIN_CPU_S_PER_CHUNK)):
            yield b" "

    async with httpx.AsyncClient(transport=httpx.ASGITransport(create_app(FakeDaemon()))) as client:
        began = trio.current_time()
        await client.post("http://localhost/v1/completions", content=pieces())
    assert trio.current_time() - began == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("cost", ["inference_endpoint.CHOICE_BYTES", "choice_runner.ELEMENT_BYTES"])
def test_choices_and_embeddings_count_for_the_share_of_memory(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch, cost: str
) -> None:
    monkeypatch.setattr(f"pxd.api.routes.{cost}", callers.MAX_MEMORY // 8)
    for texts, status in ((1, 200), (5, 400)):
        response = httpx.post(f"{server.url}/v1/embeddings", json={"input": ["a"] * texts})
        assert response.status_code == status


async def test_key_parallel_limit_counts_sequences_not_requests(
    autojump_clock: trio.testing.MockClock,
) -> None:
    daemon, ends = FakeDaemon(), [trio.Event() for _ in range(6)]
    daemon.ingress.scripts += [[end, Delta("a", 1, "stop")] for end in ends]
    guest = {"x-api-key": (await daemon.api_keys.create("guest", None, (), 2)).key}

    async def let_them_end() -> None:
        for ended, end in enumerate(ends):
            await trio.testing.wait_all_tasks_blocked()
            assert len(daemon.ingress.answers) == min(ended + 2, 6)
            [backlog] = daemon.loader.backlogs
            assert (backlog.count, backlog.key_limit) == ((4 - ended, 2) if ended < 4 else (0, 0))
            end.set()

    async with (
        httpx.AsyncClient(transport=httpx.ASGITransport(create_app(daemon))) as client,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(let_them_end)
        body = {"prompt": ["a", "b", "c"], "n": 2}
        response = await client.post("http://localhost/v1/completions", json=body, headers=guest)
    assert [choice["index"] for choice in response.json()["choices"]] == list(range(6))


def test_logprobs_count_toward_the_memory_share_unless_streamed(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.api.routes.choice_runner.LOGPROB_BYTES", callers.MAX_MEMORY // 8)
    scored = Delta("a", 1, logprobs=(TokenLogprobs(ScoredPiece(b"a", -1.0), ()),))
    for stream, status in ((False, 400), (True, 200)):
        server.daemon.ingress.scripts.append([*[scored] * 5, Delta("", 0, "stop")])
        response = chat(server, "none", logprobs=True, stream=stream)
        assert (response.status_code, "error" in response.text) == (status, not stream)


def test_stored_responses_are_private_and_size_limited_per_key(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def respond(key: str, **body: object) -> httpx.Response:
        return httpx.post(f"{server.url}/v1/responses", headers={"x-api-key": key}, json=body)

    for module in ("response_store", "responses"):
        monkeypatch.setattr(f"pxd.api.dialects.{module}.MAX_STORED_BYTES", 100_000)
    laura, guest = make(server, "laura"), make(server, "guest")
    first = respond(laura, input="x" * 1000).json()
    reference = {"id": first["output"][0]["id"]}
    for key in (guest, "none"):
        assert respond(key, input="Hi", previous_response_id=first["id"]).status_code == 400
        assert respond(key, input=[reference]).status_code == 400
    for _ in range(4):
        assert respond(guest, input="x" * 20_000).status_code == 200
    assert respond(laura, input="Hi", previous_response_id=first["id"]).status_code == 200
    assert respond(laura, input=[reference] * 2).status_code == 200
    assert "too long" in respond(laura, input=[reference] * 200).text
