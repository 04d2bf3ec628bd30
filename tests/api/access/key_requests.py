"""Creates API keys, and sends chat requests with them."""

from functools import partial

import httpx
import trio

from tests.api.fakes import LiveServer

CHAT = {"messages": [{"role": "user", "content": "one two"}]}


def make(server: LiveServer, name: str, *models: str, parallel: int = 0) -> str:
    keys = server.daemon.api_keys
    return trio.run(partial(keys.create, name, None, models, parallel)).key


def chat(server: LiveServer, key: str, **more: str) -> httpx.Response:
    headers = {"authorization": f"Bearer {key}"}
    url = f"{server.url}/v1/chat/completions"
    return httpx.post(url, json=CHAT | more, headers=headers)
