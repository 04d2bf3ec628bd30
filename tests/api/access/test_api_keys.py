"""Who may use the API of a node that asks for keys, and of one that does not."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import trio

from pxd.api.app import create_app
from pxd.web.routes import page_routes
from tests.api.access.key_requests import chat, make
from tests.api.fakes import TOKEN, FakeDaemon, LiveServer, echo, live_server
from tests.e2e.daemons import wait_for


@pytest.fixture
def asking() -> Iterator[LiveServer]:
    """A server that would let others in, but listens here only."""
    with live_server(FakeDaemon(http="0.0.0.0:0")) as server:
        yield server


def test_protected_routes_return_401_without_a_valid_key(asking: LiveServer) -> None:
    shapes = set()
    wrong = {"authorization": "Bearer none", "x-api-key": "none"}
    with httpx.Client(base_url=asking.url, headers=wrong) as client:
        assert client.get("/health").status_code == 200
        for route in create_app(asking.daemon, page_routes).routes:
            for method in {"GET", "POST"} & route.methods if route.rule.who != "anybody" else ():
                path = route.path.replace("{id:path}", "demo")
                answer = client.request(method, path)
                assert answer.status_code == 401, path
                error = answer.json()["error"]
                shape = "ollama" if isinstance(error, str) else error.get("code", error["type"])
                shapes.add((path.split("/")[1], shape))
    assert httpx.get(f"{asking.url}/v1/models").status_code == 401
    assert shapes >= {
        ("api", "ollama"),
        ("v1", "authentication_error"),
        ("v1", "invalid_api_key"),
        ("cluster", "invalid_api_key"),
    }


def test_api_key_grants_all_but_control_routes_until_revoked(asking: LiveServer) -> None:
    key = make(asking, "laura")
    assert chat(asking, key, model="demo").status_code == 200
    for headers in ({"x-api-key": key}, {"authorization": f"bearer {key}"}):
        assert httpx.get(f"{asking.url}/v1/models", headers=headers).status_code == 200
        assert httpx.get(f"{asking.url}/cluster/ticket", headers=headers).status_code == 403
    own = {"X-Pxd-Control": TOKEN}
    [listed] = httpx.get(f"{asking.url}/cluster/api-keys", headers=own).json()
    # Two words went in, and two came back after a token without text.
    assert (listed["name"], listed["requests"], listed["tokens"]) == ("laura", 1, 5)
    body = {"name": "laura"}
    again = httpx.post(f"{asking.url}/cluster/api-keys/create", headers=own, json=body)
    assert again.status_code == 409
    httpx.post(f"{asking.url}/cluster/api-keys/revoke", headers=own, json=body).raise_for_status()
    assert chat(asking, key).status_code == 401
    assert chat(asking, TOKEN).status_code == 401


def test_key_restricted_to_other_models_gets_403(server: LiveServer) -> None:
    """They count on every node, also where nobody needs a key."""
    assert chat(server, "none").status_code == 200
    other = make(server, "other", "other")
    for refused in (chat(server, other), chat(server, other, model="demo")):
        assert refused.status_code == 403
        assert refused.json()["error"]["param"] == "model"
    assert chat(server, make(server, "demo", "demo")).json()["model"] == "demo"


def test_page_without_a_key_returns_401_and_leaks_no_names(asking: LiveServer) -> None:
    page = {"accept": "text/html"}
    refused = httpx.get(asking.url, headers=page)
    assert (refused.status_code, refused.headers["www-authenticate"]) == (401, "Bearer")
    assert "requires an API key" in refused.text
    assert not {"anna", "demo"} & set(re.findall(r"\w+", refused.text))
    # Rendering what streams is no request of its own.
    key = make(asking, "laura", parallel=1)
    with httpx.Client(base_url=asking.url, auth=("", key), headers=page) as client:
        assert client.get("/").headers["content-type"].startswith("text/html")
        assert client.post("/page/markdown", json={"text": "*a*"}).status_code == 200


def test_raised_limit_starts_the_requests_that_wait_for_it(server: LiveServer) -> None:
    key = make(server, "laura", parallel=1)
    daemon = server.daemon
    gate = trio.Event()
    daemon.ingress.scripts.append([gate, *echo("late")])
    with ThreadPoolExecutor() as pool:
        first = pool.submit(chat, server, key)
        wait_for(lambda: daemon.ingress.answers, "the first request runs")
        second = pool.submit(chat, server, key)
        wait_for(lambda: any(queue.key_limit for queue in list(daemon.loader.backlogs)), "a queue")
        body = {"name": "laura", "parallel": 2}
        own = {"X-Pxd-Control": TOKEN}
        httpx.post(f"{server.url}/cluster/api-keys/set", headers=own, json=body).raise_for_status()
        server.call(daemon.api_keys.on_change)
        assert second.result().status_code == 200
        assert not first.done()
        server.set(gate)
        assert first.result().status_code == 200
