"""Downloads over several connections, from a hub that redirects to its CDN."""

import math
import random
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from pxd.models.errors import HubUnavailable, RateLimited
from pxd.store.core.chunks import CHUNK_BYTES
from pxd.store.core.manifest import File, HubPath
from pxd.store.transfer.hub_reader import SLOW_RESPONSE_S, HubReader
from pxd.store.transfer.hub_stream import (
    GROW_AFTER_FAILURE_S,
    MAX_CONNECTIONS,
    PIECE_S,
    HubStream,
    Pace,
)
from tests.models.fake_hub import COMMIT, Hub, HubHandler, local_hub

pytestmark = pytest.mark.slow

CONTENT = random.Random(0).randbytes(120 * CHUNK_BYTES + 5)
FILE = File(
    name="a.gguf",
    size=len(CONTENT),
    sha256="0" * 64,
    header_size=0,
    hub=HubPath("acme/a", COMMIT, "a.gguf"),
)


class Cdn(HubHandler):
    server: Any

    def do_GET(self) -> None:
        hub = self.server
        if self.signature is None:
            super().do_GET()
            return
        with hub.lock:
            hub.tokens.append(self.headers["Authorization"])
            number = len(hub.tokens)
        if 1 < number <= 1 + hub.together.parties:
            hub.together.wait()
        if number in hub.refusals:
            status, *headers = hub.refusals[number]
            self.send_response(status)
            for header in (*headers, ("Content-Length", "0")):
                self.send_header(*header)
            self.end_headers()
        else:
            super().do_GET()


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    (tmp_path / FILE.name).write_bytes(CONTENT)
    monkeypatch.setenv("HF_TOKEN", "secret")
    with local_hub({"acme/a": tmp_path}, monkeypatch) as server:
        server.RequestHandlerClass = Cdn
        server.cdn = f"http://localhost:{server.server_port}"
        vars(server).update(tokens=[], refusals={})
        vars(server).update(lock=threading.Lock(), together=threading.Barrier(1))
        yield server


async def download(received: bytearray, pace: Pace, deadline: float = math.inf) -> bool:
    async def append(run: range, data: bytes) -> None:
        assert FILE.span(run) == (len(received), len(data))
        received.extend(data)

    with closing(HubStream(FILE, pace)) as stream:
        rest = range(len(received) // CHUNK_BYTES, FILE.num_chunks)
        return await stream.read(rest, append, deadline)


async def test_parallel_connections_share_one_link_that_is_signed_for_all_ranges(hub: Any) -> None:
    hub.together = threading.Barrier(MAX_CONNECTIONS, timeout=60)
    received = bytearray()
    assert await download(received, Pace())
    assert (received == CONTENT, hub.sent) == (True, len(CONTENT))
    assert (hub.num_redirects, hub.num_refused_links) == (2, 0)
    assert not any(hub.tokens), "the user's token is only for the hub"


async def test_an_expired_link_is_replaced(hub: Any) -> None:
    hub.refusals[3] = (403,)
    received = bytearray()
    assert await download(received, Pace(num_connections=1))
    assert (received == CONTENT, hub.sent) == (True, len(CONTENT))
    assert (hub.num_redirects, hub.num_refused_links) == (4, 0)


async def test_a_hub_whose_links_never_serve_other_ranges_refuses_only_one(
    hub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Cdn, "accepts_link", lambda self: self.signature == self.headers["Range"])
    received = bytearray()
    assert await download(received, Pace(num_connections=1))
    assert (received == CONTENT, hub.sent, hub.num_refused_links) == (True, len(CONTENT), 1)


async def test_a_link_on_the_hubs_own_host_gets_the_token(hub: Any) -> None:
    hub.cdn = ""
    assert await download(bytearray(), Pace())
    assert (set(hub.tokens), hub.num_redirects) == ({"Bearer secret"}, 2)


async def test_a_mirror_without_redirects_gets_only_requests_for_ranges(
    hub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Cdn, "signature", "any")
    received = bytearray()
    assert await download(received, Pace())
    assert (received == CONTENT, hub.sent, hub.num_redirects) == (True, len(CONTENT), 0)


async def test_a_mirror_without_ranges_is_read_once_however_long_it_takes(hub: Any) -> None:
    hub.supports_ranges = False
    received = bytearray()
    assert await download(received, Pace(), deadline=-math.inf)
    assert (received == CONTENT, hub.sent) == (True, len(CONTENT))


async def test_a_failed_download_resumes_with_fewer_connections(hub: Any) -> None:
    hub.fails_after = len(CONTENT) // 2
    received = bytearray()
    pace = Pace()
    assert not await download(received, pace, deadline=-math.inf)
    with pytest.raises(HubUnavailable):
        await download(received, pace)
    hub.fails_after = None
    await download(received, pace, deadline=-math.inf)
    assert pace.num_connections < MAX_CONNECTIONS
    pace.grow_at -= GROW_AFTER_FAILURE_S
    assert await download(received, pace)
    assert (received == CONTENT, pace.num_connections) == (True, MAX_CONNECTIONS)


async def test_isolated_503_errors_do_not_reduce_connection_count(hub: Any) -> None:
    hub.refusals = {1: (503,), 5: (503,)}
    received = bytearray()
    pace = Pace()
    with pytest.raises(HubUnavailable):
        await download(received, pace)
    assert await download(received, pace)
    assert (received == CONTENT, pace.num_connections) == (True, MAX_CONNECTIONS)


@pytest.mark.parametrize(
    ("header", "wait_s"),
    [
        (("Retry-After", "30"), 30),
        (("Retry-After", "86400"), 300),
        (("Retry-After", "soon"), 0),
        (("RateLimit", '"resolvers";r=0;t=55'), 55),
    ],
)
async def test_a_rate_limit_is_waited_out(
    autojump_clock: MockClock, hub: Any, header: tuple[str, str], wait_s: int
) -> None:
    hub.refusals[2] = (429, header)
    received = bytearray()
    pace = Pace(num_connections=1)
    with pytest.raises(RateLimited):
        await download(received, pace)
    if wait_s:
        with pytest.raises(RateLimited):
            await download(received, pace, deadline=wait_s - 1)
    assert (len(hub.tokens), hub.num_redirects) == (2, 2)
    assert await download(received, pace)
    assert (received == CONTENT, trio.current_time()) == (True, wait_s)


def test_pace_reduces_piece_size_after_slow_download() -> None:
    pace = Pace(piece_chunks=64)
    pace.record_piece(64, 32 * PIECE_S)
    assert pace.piece_chunks == 2


def test_a_slow_response_is_resumed_on_another_connection(
    hub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("pxd.store.transfer.hub_reader.time", clock)
    with closing(HubReader(FILE.hub, FILE.size, FILE.sha256)) as reader:
        first = reader.read(0, 1000, read_ahead_to=FILE.size)
        clock.monotonic = lambda: SLOW_RESPONSE_S + 1
        assert first + reader.read(1000, FILE.size - 1000) == CONTENT
    assert len(hub.tokens) == 2
