import threading
from itertools import repeat

import pytest

from pxd.bench.chat_stream import ChatServer
from pxd.bench.load import LoadPattern, run_load
from pxd.bench.timed_request import BenchRequest, user_message
from tests.bench.fake_server import Body, Response, fake_server, plain

REQUESTS = repeat(BenchRequest(messages=user_message("Hi"), max_tokens=2))


@pytest.mark.parametrize(
    ("pattern", "at_once"),
    [(LoadPattern(streams=3, requests=6), 3), (LoadPattern(rate=500, requests=6), 6)],
)
def test_run_load_caps_concurrency_with_streams_but_not_with_rate(
    pattern: LoadPattern, at_once: int
) -> None:
    together = threading.Barrier(at_once, timeout=30)

    def respond(body: Body) -> Response:
        together.wait()
        return plain(body)

    with fake_server(respond) as fake:
        timings = run_load(ChatServer(fake.url), REQUESTS, pattern).timings
    assert [each.state for each in timings] == ["completed"] * 6
    running = (sum(o.sent_at <= each.sent_at < o.ended_at for o in timings) for each in timings)
    assert max(running) == at_once


def test_run_load_sends_about_rate_times_duration_requests() -> None:
    with fake_server() as fake:
        run = run_load(ChatServer(fake.url), REQUESTS, LoadPattern(rate=500, duration_s=0.1))
    assert 35 <= len(run.timings) <= 65
