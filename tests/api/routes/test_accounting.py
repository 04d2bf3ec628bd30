"""What the owner sees of clients' requests: their usage, their ids, and the list of them."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anthropic
import httpx
import ollama
import openai
import pytest
import trio

from pxd.serving.requests.generation import Delta, Overloaded
from tests.api.access.key_requests import CHAT, OWNER, chat, control, make, wait_for_requests
from tests.api.fakes import DEADLINE_S, LiveServer, echo

ASKED = {"model": "demo", **CHAT}


def read_usage(server: LiveServer) -> list[tuple]:
    fields = ("key", "model", "requests", "input_tokens", "cached_tokens", "output_tokens")
    rows = control(server, "api-keys/usage")["usage"]
    return [tuple(row[field] for field in fields) for row in rows]


def cancel(server: LiveServer, name: str) -> httpx.Response:
    return httpx.post(f"{server.url}/cluster/requests/cancel", headers=OWNER, json={"id": name})


def read_counts(response: dict) -> tuple[int, int, int]:
    """Return the input, cached and output tokens of a response in any API."""
    usage = response.get("usage") or {}
    if "prompt_eval_count" in response:
        return response["prompt_eval_count"], 0, response.get("eval_count", 0)
    if (cached := usage.get("cache_read_input_tokens")) is not None:
        return usage["input_tokens"] + cached, cached, usage["output_tokens"]
    if details := usage.get("input_tokens_details"):
        return usage["input_tokens"], details["cached_tokens"], usage["output_tokens"]
    cached = usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)
    return usage["prompt_tokens"], cached, usage.get("completion_tokens", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/chat/completions", CHAT | {"n": 3}),
        ("/v1/completions", {"prompt": ["a b", "c d e"], "n": 2}),
        ("/v1/completions", {"prompt": "a b", "echo": True, "max_tokens": 0}),
        ("/v1/responses", {"input": "a b"}),
        ("/v1/messages", CHAT | {"max_tokens": 9}),
        ("/v1/embeddings", {"input": ["a b", "c"]}),
        ("/v1/rerank", {"query": "q", "documents": ["a", "b"]}),
        ("/api/chat", CHAT | {"stream": False}),
        ("/api/embed", {"input": ["a b", "c"]}),
    ],
)
def test_usage_equals_what_the_client_was_told(server: LiveServer, path: str, body: dict) -> None:
    server.daemon.ingress.cached = 0 if path == "/api/chat" else 1  # Ollama's API reports none.
    headers = {"x-api-key": make(server, "laura")}
    response = httpx.post(server.url + path, headers=headers, json=body | {"model": "demo"})
    counts = read_counts(response.raise_for_status().json())
    assert read_usage(server) == [("laura", "demo", 1, *counts)]


def test_refused_requests_and_token_counts_are_no_usage(server: LiveServer) -> None:
    server.daemon.ingress.refusals.append(Overloaded("full"))
    assert chat(server, "none", model="demo").status_code == 429
    assert chat(server, "none", model="x" * 200).status_code == 404
    httpx.post(f"{server.url}/v1/messages/count_tokens", json=ASKED).raise_for_status()
    assert read_usage(server) == []


def test_list_says_why_requests_wait_and_has_no_text(server: LiveServer) -> None:
    key = make(server, "laura", parallel=1)
    server.daemon.ingress.scripts += [[Delta("secret", 5), trio.Event()], echo("done")]
    with ThreadPoolExecutor() as pool:
        first = pool.submit(chat, server, key, model="demo")
        wait_for_requests(server, "running")
        second = pool.submit(chat, server, key, model="demo")
        running, waiting = wait_for_requests(server, "running", "waiting")
        assert (running["key"], running["input_tokens"], running["output_tokens"]) == (
            "laura",
            2,
            5,
        )
        assert "limit of 1" in waiting["reason"]
        assert not {"secret", "two"} & set(str([running, waiting]).replace("'", " ").split())
        assert cancel(server, running["id"][:8]).status_code == 200
        assert first.result().json()["error"]["code"] == "request_cancelled"
        assert second.result().json()["id"] == f"chatcmpl-{waiting['id']}"
    assert cancel(server, running["id"]).status_code == 404
    assert read_usage(server) == [("laura", "demo", 2, 4, 0, 5 + 2)]


def call_sdk(api: str, url: str, *, stream: bool) -> object:
    """Each SDK has its default retries."""
    if api == "ollama":
        create = partial(ollama.Client(url, timeout=DEADLINE_S).chat, **ASKED)
    elif api == "anthropic":
        client = anthropic.Anthropic(base_url=url, api_key="none", timeout=DEADLINE_S)
        create = partial(client.messages.create, max_tokens=9, **ASKED)
    elif api == "responses":
        create = partial(
            openai.OpenAI(base_url=url, api_key="none", timeout=DEADLINE_S).responses.create,
            model="demo",
            input="a",
        )
    else:
        client = openai.OpenAI(base_url=url, api_key="none", timeout=DEADLINE_S)
        create = partial(client.chat.completions.create, **ASKED)
    return list(create(stream=stream))


@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True], ids=["buffered", "streamed"])
@pytest.mark.parametrize("api", ["chat", "responses", "anthropic", "ollama"])
def test_cancelled_client_is_told_why_and_does_not_retry(
    server: LiveServer, api: str, stream: bool
) -> None:
    server.daemon.ingress.scripts.append([Delta("a", 1), trio.Event()])
    with ThreadPoolExecutor() as pool:
        result = pool.submit(call_sdk, api, server.url, stream=stream)
        [request] = wait_for_requests(server, "running")
        cancel(server, f"resp_{request['id']}").raise_for_status()
        assert "cancelled by the person who runs pxd" in str(result.exception())
    [answer] = server.daemon.ingress.answers
    assert answer.cancelled


@pytest.mark.parametrize("path", ["cluster/requests", "cluster/api-keys", "page/keys"])
def test_only_the_owner_sees_requests_and_usage(server: LiveServer, path: str) -> None:
    for headers in ({}, {"x-api-key": make(server, "laura")}):
        assert httpx.get(f"{server.url}/{path}", headers=headers).status_code == 403
        url = f"{server.url}/cluster/requests/cancel"
        assert httpx.post(url, headers=headers, json={"id": "abcdef"}).status_code == 403


@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        pytest.param(b"job 7/a", "job 7/a", id="plain"),
        pytest.param(b'\x1b[2J\xff\t"x', '%1B[2J%FF%09"x', id="control-characters"),
        pytest.param(b"x" * 5000, "x" * 200, id="long"),
    ],
)
def test_clients_request_id_is_returned_and_logged_as_plain_text(
    server: LiveServer, sent: bytes, kept: str
) -> None:
    headers = {"x-request-id": sent, "x-api-key": make(server, "a\nb")}
    for body in (ASKED, ASKED | {"stream": True}, {"messages": 7}):
        response = httpx.post(f"{server.url}/v1/chat/completions", headers=headers, json=body)
        assert response.headers.get_list("x-request-id") == [kept]
    quoted = kept.replace('"', '\\"')
    label = server.daemon.ingress.answers[0].label
    assert label.describe_sender() == f'key "a\ufffdb", X-Request-Id "{quoted}"'


def test_page_shows_usage_with_names_as_text(server: LiveServer) -> None:
    chat(server, make(server, "<b>laura"), model="demo")
    usage = httpx.get(f"{server.url}/page/keys", headers=OWNER).text.partition('id="usage"')[2]
    assert usage.count("&lt;b&gt;laura") == 2
    assert 'data-label="Output">3<' in usage


@pytest.mark.slow
def test_cancelling_a_key_ends_its_running_and_waiting_requests_only(server: LiveServer) -> None:
    laura, tom = make(server, "laura", parallel=1), make(server, "tom")
    gate = trio.Event()
    server.daemon.ingress.scripts += [[Delta("a", 1), gate, *echo("b")] for _ in range(2)]
    post = partial(httpx.post, f"{server.url}/cluster/requests/cancel", headers=OWNER)
    with ThreadPoolExecutor() as pool:
        results = [pool.submit(chat, server, key, model="demo") for key in (laura, tom)]
        wait_for_requests(server, "running", "running")
        results.append(pool.submit(chat, server, laura, model="demo"))
        wait_for_requests(server, "running", "running", "waiting")
        assert post(json={"key": "lara"}).status_code == 404
        assert len(post(json={"key": "laura"}).json()["requests"]) == 2
        wait_for_requests(server, "running")
        server.set(gate)
        assert [result.result().status_code for result in results] == [400, 200, 400]
