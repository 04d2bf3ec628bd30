"""Background requests have quotas of their own."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import trio

from pxd.api_types.inference import BACKGROUND_HEADER
from pxd.serving.requests.generation import Delta
from tests.api.access.key_requests import CHAT, chat, make
from tests.api.fakes import DEADLINE_S, LiveServer


def test_chat_does_not_wait_behind_a_job_that_has_reached_their_keys_limit(
    server: LiveServer,
) -> None:
    key = make(server, "laura", parallel=1)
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
