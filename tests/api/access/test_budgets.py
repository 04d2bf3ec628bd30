"""A key's budget refuses its requests in each API's own form, and its cap holds for all of them."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anthropic
import httpx
import ollama
import openai
import pytest
import trio

from pxd.serving.requests.generation import Delta, Generation, InvalidRequest
from pxd.serving.requests.inputs.sampling_defaults import apply_key_cap
from tests.api.access.key_requests import CHAT, chat, control
from tests.api.fakes import DEADLINE_S, LiveServer
from tests.e2e.daemons import wait_for

ASKED = {"model": "demo", **CHAT}


def make(server: LiveServer, **limits: int) -> str:
    return control(server, "api-keys/create", {"name": "ci", **limits})["key"]


def test_budget_counts_uncached_input_and_output_and_can_be_raised(server: LiveServer) -> None:
    server.daemon.ingress.cached = 1
    key = make(server, tokens_per_day=8)
    # Each has 2 input tokens, of which 1 is cached, and 3 output tokens.
    assert [chat(server, key, model="demo").status_code for _ in range(3)] == [200, 200, 402]
    [budget] = control(server, "api-keys/usage")["budgets"]
    assert (budget["spent_today"], budget["tokens_per_day"]) == (8, 8)
    assert chat(server, "none", model="demo").status_code == 200
    control(server, "api-keys/set", {"name": "ci", "tokens_per_day": 9})
    assert chat(server, key, model="demo").status_code == 200


@pytest.mark.parametrize("stream", [False, True])
def test_each_sdk_gets_its_own_error_with_the_time(server: LiveServer, stream: bool) -> None:
    key = make(server, tokens_per_day=1)
    chat(server, key, model="demo")
    when = "may go on at 2027-01-16 00:00 UTC"
    with pytest.raises(openai.APIStatusError, match=when) as refusal:
        openai.OpenAI(base_url=server.url, api_key=key).chat.completions.create(
            stream=stream, **ASKED
        )
    assert refusal.value.code == "insufficient_quota"
    assert refusal.value.status_code == 402
    assert "retry-after" not in refusal.value.response.headers
    assert refusal.value.response.headers["x-pxd-budget-renews-in"] == str(16 * 3600)
    with pytest.raises(anthropic.APIStatusError, match=when) as refusal:
        anthropic.Anthropic(base_url=server.url, api_key=key).messages.create(
            max_tokens=9, stream=stream, **ASKED
        )
    assert refusal.value.body["error"]["type"] == "billing_error"
    with pytest.raises(ollama.ResponseError, match=when) as refusal:
        list(ollama.Client(server.url, headers={"x-api-key": key}).chat(stream=stream, **ASKED))
    assert refusal.value.status_code == 402


def test_request_that_waited_is_refused_once_the_budget_is_spent(server: LiveServer) -> None:
    key = make(server, tokens_per_day=5, parallel=1)
    server.daemon.ingress.scripts.append([trio.Event(), Delta("a", 9, "stop")])
    [gate, _] = server.daemon.ingress.scripts[0]
    send = partial(chat, server, key, model="demo")
    with ThreadPoolExecutor() as pool:
        results = [pool.submit(send), pool.submit(send)]
        wait_for(lambda: len(control(server, "requests")["requests"]) == 2, "both", DEADLINE_S)
        server.set(gate)
        assert sorted(result.result().status_code for result in results) == [200, 402]


def test_running_request_counts_against_the_budget(server: LiveServer) -> None:
    key = make(server, tokens_per_day=5)
    server.daemon.ingress.scripts.append([Delta("a", 9), trio.Event()])
    url = f"{server.url}/v1/chat/completions"
    with httpx.stream("POST", url, json=ASKED | {"stream": True}, headers={"x-api-key": key}):
        assert control(server, "api-keys/usage")["budgets"][0]["spent_today"] == 11
        assert chat(server, key, model="demo").status_code == 402


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/embeddings", {"input": ["a b c"] * 9}),
        ("/api/embed", {"input": ["a b c"] * 9}),
        ("/v1/rerank", {"query": "q", "documents": ["abc"] * 9}),
        ("/v1/completions", {"prompt": ["a b c"] * 9}),
        ("/v1/chat/completions", CHAT | {"n": 9}),
    ],
)
def test_budget_is_checked_before_each_text_or_choice(server, path, body):
    headers = {"x-api-key": make(server, tokens_per_day=6, parallel=1)}
    response = httpx.post(server.url + path, json=body | {"model": "demo"}, headers=headers)
    assert response.status_code == 402
    assert len(server.daemon.ingress.calls) <= 2


@pytest.mark.parametrize(
    ("path", "body"),
    [("/v1/messages/count_tokens", CHAT), ("/v1/responses/input_tokens", {"input": "a b"})],
)
def test_counting_needs_neither_a_budget_nor_a_load(server, path, body):
    key = make(server, tokens_per_day=1)
    chat(server, key, model="demo")
    server.daemon.loader.calls.clear()
    response = httpx.post(server.url + path, json=body, headers={"x-api-key": key})
    assert response.json()["input_tokens"] == 2
    assert server.daemon.loader.calls == []


def test_cap_does_not_look_like_a_full_context(server: LiveServer) -> None:
    client = anthropic.Anthropic(base_url=server.url, api_key=make(server, max_tokens=5))
    server.daemon.ingress.scripts.append([Delta("a", 5, "length")])
    assert client.messages.create(max_tokens=99, **ASKED).stop_reason == "max_tokens"


@pytest.mark.parametrize(("asked", "limit"), [(None, 5), (40, 5), (3, 3)])
def test_cap_only_lowers_a_limit(asked: int | None, limit: int) -> None:
    assert apply_key_cap(Generation(max_tokens=asked, key_max_tokens=5)).max_tokens == limit


def test_minimum_above_the_cap_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="min_tokens"):
        apply_key_cap(Generation(min_tokens=6, key_max_tokens=5))
