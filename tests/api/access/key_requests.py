"""Creates API keys, sends chat requests with them, and lists those requests."""

from functools import partial

import httpx
import trio

from tests.api.fakes import DEADLINE_S, TOKEN, LiveServer
from tests.e2e.daemons import wait_for

OWNER = {"X-Pxd-Control": TOKEN}
CHAT = {"messages": [{"role": "user", "content": "one two"}]}


def make(server: LiveServer, name: str, *models: str, parallel: int = 0, **limits) -> str:
    keys = server.daemon.api_keys
    return trio.run(partial(keys.create, name, None, models, parallel, **limits)).key


def chat(server: LiveServer, key: str, **more: str) -> httpx.Response:
    headers = {"authorization": f"Bearer {key}"}
    url = f"{server.url}/v1/chat/completions"
    return httpx.post(url, json=CHAT | more, headers=headers)


def control(server: LiveServer, path: str, body: dict | None = None) -> dict:
    method = "GET" if body is None else "POST"
    url = f"{server.url}/cluster/{path}"
    response = httpx.request(method, url, headers=OWNER, json=body)
    return response.raise_for_status().json()


def wait_for_requests(server: LiveServer, *states: str) -> list[dict]:
    def list_if_ready() -> list[dict] | None:
        requests = control(server, "requests")["requests"]
        is_ready = all(request["reason"] != "it is being prepared" for request in requests)
        return requests if is_ready and [row["state"] for row in requests] == [*states] else None

    return wait_for(list_if_ready, f"requests are {states}", DEADLINE_S)
