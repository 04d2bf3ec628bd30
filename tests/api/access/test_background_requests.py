"""Background requests share a key's limit, but leave a place for a chat."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import httpx
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pxd.api.access.callers import Caller, CallerQuotas
from pxd.api_types.inference import BACKGROUND_HEADER
from pxd.serving.requests.generation import Delta
from tests.api.access.key_requests import CHAT, chat, make
from tests.api.fakes import DEADLINE_S, LiveServer


def test_chat_does_not_wait_behind_a_job_that_has_reached_their_keys_limit(
    server: LiveServer,
) -> None:
    key = make(server, "laura", parallel=2)
    ingress = server.daemon.ingress
    may_end = trio.Event()
    ingress.scripts.append([may_end, Delta("", 0, "stop")])
    headers = {"authorization": f"Bearer {key}", BACKGROUND_HEADER: "1"}
    url = f"{server.url}/v1/chat/completions"
    with ThreadPoolExecutor() as pool:
        job = [
            pool.submit(httpx.post, url, json=CHAT, headers=headers, timeout=DEADLINE_S)
            for _ in range(2)
        ]
        while len(server.daemon.loader.calls) < 2 or not ingress.answers:
            assert httpx.get(f"{server.url}/health").is_success
        assert chat(server, key).is_success
        assert len(ingress.calls) == 2, "the job's second request still waits"
        server.set(may_end)
    assert all(request.result().is_success for request in job)


@pytest.mark.parametrize("parallel", [1, 2, 5])
async def test_header_gains_a_key_no_sequence(parallel: int) -> None:
    key = SimpleNamespace(parallel=parallel)
    quotas = CallerQuotas()
    started = []

    async def run(is_background: bool) -> None:
        options = {"salt": b"", "is_owner": False, "needs_key": True}
        caller = Caller("key", key, quotas, is_background=is_background, **options)
        limiters = caller.get_sequence_limiters()
        for limiter in limiters:
            await limiter.acquire()
        started.append(is_background)
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for is_background in [True] * 9 + [False] * 9:
            nursery.start_soon(run, is_background)
            await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert (len(started), started.count(True)) == (parallel, max(1, parallel - 1))
