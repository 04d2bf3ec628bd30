"""The bytes of a streamed answer, and what keeps its connection alive."""

import json
import re
from collections.abc import AsyncIterator
from itertools import pairwise
from typing import Any, Literal

import httpx
import httpx2
import ollama
import pytest
import trio
import trio.testing
from anthropic import Anthropic
from anthropic.types import RawMessageStreamEvent
from openai.types.chat import ChatCompletionChunk
from openai.types.responses import ResponseStreamEvent
from pydantic import TypeAdapter

from pxd.api.app import create_app
from pxd.api.routes.streaming import KEEP_ALIVE_S, NOTICES_HEADER
from pxd.api_types.status import Progress
from pxd.chat.output_parser import CallDelta
from pxd.serving.requests.generation import Delta, EngineFailed, GenerationFailed, NotReady
from tests.api.fakes import DEADLINE_S, FakeAnswer, FakeDaemon, LiveServer, Step

CHAT = "/v1/chat/completions"
CALL = CallDelta(0, '{"a": 1}', "call_1", "f")
BODY = {"messages": [{"role": "user", "content": "hi"}], "stream": True}


def events(text: str) -> list[str]:
    assert text.endswith("\n\n")
    return text.removesuffix("\n\n").split("\n\n")


def test_chat_stream_has_sse_headers_chunks_and_done(server: LiveServer) -> None:
    response = httpx.post(f"{server.url}/v1/chat/completions", json=BODY)
    assert response.status_code == 200
    assert response.headers["content-type"] == "text/event-stream; charset=utf-8"
    assert response.headers["cache-control"] == "no-cache"
    *chunks, done = events(response.text)
    assert done == "data: [DONE]"
    contents = [json.loads(chunk.removeprefix("data: ")) for chunk in chunks]
    assert {content["object"] for content in contents} == {"chat.completion.chunk"}
    assert [content["choices"] for content in contents] == [
        [{"index": 0, "delta": delta, "logprobs": None, "finish_reason": finish}]
        for delta, finish in [
            ({"role": "assistant", "content": ""}, None),
            ({"content": "hi"}, None),
            ({}, "stop"),
        ]
    ]
    assert all("usage" not in content for content in contents)


def test_a_failed_stream_ends_without_done(server: LiveServer) -> None:
    server.daemon.ingress.scripts.append([Delta("a", 1), GenerationFailed("gone")])
    response = httpx.post(f"{server.url}/v1/chat/completions", json=BODY)
    last = events(response.text)[-1]
    assert json.loads(last.removeprefix("data: ")) == {
        "error": {
            "message": "gone",
            "type": "server_error",
            "param": None,
            "code": "generation_failed",
        }
    }
    assert "[DONE]" not in response.text


def test_retry_of_a_stream_that_crashed_an_engine_is_refused_once(server: LiveServer) -> None:
    url = f"{server.url}{CHAT}"
    server.daemon.ingress.scripts.append([Delta("a", 1), EngineFailed("demo crashed")])
    assert "demo crashed" in events(httpx.post(url, json=BODY).text)[-1]
    other_prompt = BODY | {"messages": [{"role": "user", "content": "hello"}]}
    assert httpx.post(url, json=other_prompt).status_code == 200

    retry = httpx.post(url, json=BODY | {"stream": False})  # As Claude Code retries a stream.
    assert (retry.status_code, retry.headers["x-should-retry"]) == (502, "false")
    assert retry.json()["error"]["message"] == "demo crashed"
    assert len(server.daemon.ingress.calls) == 2
    assert httpx.post(url, json=BODY).status_code == 200


def test_a_recovery_is_reported_in_a_comment(server: LiveServer) -> None:
    """Clients skip it; pxd's page shows it."""
    failure = trio.Event()
    script: list[Step] = [Delta("a", 1), failure, Delta("b", 1), Delta("", 0, "stop")]
    server.daemon.ingress.scripts.append(script)
    with httpx.stream("POST", f"{server.url}/v1/chat/completions", json=BODY) as response:
        lines = response.iter_lines()
        assert next(lines).startswith("data: ")
        [answer] = server.daemon.ingress.answers
        assert answer.waiting.wait(DEADLINE_S)
        answer.recoveries = 1
        server.set(failure)
        assert [line for line in lines if line.startswith(":")] == [": recovered"]


def test_unicode_and_sse_delimiters_in_content_arrive_intact(server: LiveServer) -> None:
    text = "naïve 日本\n\ndata: [DONE]\r\n🙂"
    server.daemon.ingress.scripts.append([Delta(text, 1, "stop")])
    response = httpx.post(f"{server.url}/v1/chat/completions", json=BODY)
    content = json.loads(events(response.text)[1].removeprefix("data: "))
    assert content["choices"][0]["delta"]["content"] == text


class Asgi:
    """One streamed request straight into the app, so that time can be a mock clock's."""

    def __init__(self, daemon: FakeDaemon, path: str = CHAT, *headers: bytes) -> None:
        self._path, self._headers = path, [(name, b"1") for name in headers]
        self._app = create_app(daemon)
        self.received: list[tuple[float, dict[str, Any]]] = []
        self.write_s = 0.0
        """How long the client takes to read a piece of the body."""

    async def run(self) -> None:
        more = {"model": "demo", "max_tokens": 9}
        if self._path in ("/v1/completions", "/api/generate"):
            more |= {"prompt": "hi", "messages": None}
        elif self._path == "/v1/responses":
            more |= {"input": "hi", "messages": None}
        body = json.dumps(BODY | more).encode()
        scope = {
            "type": "http",
            "method": "POST",
            "path": self._path,
            "query_string": b"",
            "headers": [(b"content-type", b"application/json"), *self._headers],
        }
        messages = [{"type": "http.request", "body": body, "more_body": False}]

        async def receive() -> dict[str, Any]:
            if not messages:
                await trio.sleep_forever()
            return messages.pop()

        async def send(message: dict[str, Any]) -> None:
            if self.write_s and message.get("body"):
                await trio.sleep(self.write_s)
            self.received.append((trio.current_time(), message))

        await self._app(scope, receive, send)

    @property
    def pieces(self) -> list[tuple[float, bytes]]:
        return [(at, message["body"]) for at, message in self.received if message.get("body")]


@pytest.mark.parametrize(("write_s", "is_whole"), [(0.2, True), (5.0, False)])
async def test_cancelling_waits_for_a_write_unless_the_client_is_stuck(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery, write_s: float, is_whole: bool
) -> None:
    """The server closes a connection whose write is cancelled, so no error could follow."""
    daemon = FakeDaemon()
    await nursery.start(daemon.network.run)
    daemon.ingress.scripts.append([Delta("first", 1), Delta("second", 1), trio.Event()])
    client = Asgi(daemon)
    client.write_s = write_s
    async with trio.open_nursery() as request:
        request.start_soon(client.run)
        await trio.sleep(0.1)
        [running] = (await daemon.requests.list_all()).requests
        await daemon.requests.cancel(running.id)
    body = b"".join(piece for _, piece in client.pieces)
    assert (b"first" in body, b"second" in body) == (is_whole, False)
    assert b"request_cancelled" in body


async def run_with_pauses(
    autojump_clock: trio.testing.MockClock,
    script: list[tuple[float, Step]],
    path: str = CHAT,
    *headers: bytes,
) -> Asgi:
    """Run a script of (seconds since the beginning, step)."""
    daemon = FakeDaemon()
    begin = trio.current_time()
    steps: list[Step] = []
    async with trio.open_nursery() as nursery:

        async def set_at(at: float, event: trio.Event) -> None:
            await trio.sleep_until(begin + at)
            event.set()

        for at, step in script:
            event = trio.Event()
            nursery.start_soon(set_at, at, event)
            steps += [event, step]
        daemon.ingress.scripts.append(steps)
        request = Asgi(daemon, path, *headers)
        await request.run()
    request.received = [(at - begin, message) for at, message in request.received]
    return request


async def test_idle_stream_sends_periodic_keep_alive_chunks(
    autojump_clock: trio.testing.MockClock,
) -> None:
    request = await run_with_pauses(
        autojump_clock, [(65, Delta("a", 1)), (71, Delta("b", 1)), (82, Delta("", 0, "stop"))]
    )
    assert [at for at, _ in request.pieces] == [*range(9, 65, 9), 65, 71, 80, 82, 82]
    assert request.pieces[-1] == (82, b"data: [DONE]\n\n")


@pytest.mark.parametrize(
    ("path", "headers", "times"),
    [(CHAT, [NOTICES_HEADER], [1, 2, 4, 9]), ("/v1/messages", [], [4, 9]), ("/api/chat", [], [])],
)
async def test_comments_say_why_a_request_waits(
    autojump_clock: trio.testing.MockClock, path: str, headers: list[bytes], times: list[int]
) -> None:
    """Only a client that asks for them gives up its HTTP errors, and JSON lines have none."""
    script: list[tuple[float, Step]] = [(1, "loading"), (2, ""), (3, Delta("a", 1))]
    script += [(4, "ben\n\ndata: x"), (9, ""), (15, Delta("", 0, "stop"))]
    request = await run_with_pauses(autojump_clock, script, path, *headers)
    said = {1: b" loading", 2: b"", 4: b" ben data: x", 9: b""}
    comments = [(at, piece) for at, piece in request.pieces if piece.startswith(b":")]
    assert comments == [(at, b": waiting:" + said[at] + b"\n\n") for at in times]
    assert 3 + KEEP_ALIVE_S in dict(request.pieces)


@pytest.mark.parametrize("headers", [[NOTICES_HEADER], []])
async def test_progress_comments_require_the_notices_header(
    autojump_clock: trio.testing.MockClock, headers: list[bytes]
) -> None:
    script = [(1, Progress("Reading", 5, "5%")), (KEEP_ALIVE_S + 1, Delta("a", 1, "stop"))]
    request = await run_with_pauses(autojump_clock, script, CHAT, *headers)
    comment = b': progress: {"label":"Reading","percent":5,"note":"5%"}\n\n'
    assert [piece for _, piece in request.pieces if piece[:1] == b":"] == [comment] * len(headers)
    assert request.pieces[0][0] == (1 if headers else KEEP_ALIVE_S)


@pytest.mark.parametrize("path", [CHAT, "/v1/completions"])
async def test_include_usage_keep_alives_have_no_choices_before_first_token(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.setitem(BODY, "stream_options", {"include_usage": True})
    request = await run_with_pauses(autojump_clock, [(20, Delta("a", 1, "stop"))], path)
    assert [b'"choices":[]' in piece for at, piece in request.pieces if at < 20] == [True, True]


async def test_tokens_without_text_do_not_reset_the_keep_alive_timer(
    autojump_clock: trio.testing.MockClock,
) -> None:
    pauses = [(float(at), Delta("", 1)) for at in range(0, 24, 3)]
    request = await run_with_pauses(autojump_clock, [*pauses, (25, Delta("a", 0, "stop"))])
    # The first token begins the answer.
    assert [at for at, piece in request.pieces if b'{"content":""}' in piece] == [9, 18]


@pytest.mark.parametrize(
    ("path", "kind", "first"),
    [
        (CHAT, ChatCompletionChunk, b'"role"'),
        ("/v1/completions", dict, b"text_completion"),
        ("/v1/responses", ResponseStreamEvent, b"response.created"),
        ("/v1/messages", RawMessageStreamEvent | dict[str, Literal["ping"]], b"message_start"),
        ("/api/chat", ollama.ChatResponse, b'"done":false'),
        ("/api/generate", ollama.GenerateResponse, b'"done":false'),
    ],
)
async def test_every_dialect_sends_valid_keep_alive_events_during_waits(
    autojump_clock: trio.testing.MockClock, path: str, kind: Any, first: bytes
) -> None:
    daemon = FakeDaemon()

    class Slow(FakeAnswer):
        async def __aiter__(self) -> AsyncIterator[Delta]:
            for delta in (Delta("a", 1), Delta("", 1), Delta("", 1, "stop")):
                await trio.sleep(25)
                yield delta

    async def late(*_: Any) -> FakeAnswer:
        await trio.sleep(KEEP_ALIVE_S + 25)
        return Slow("demo", 1, [])

    async def full_name(*_: Any, **__: Any) -> str:
        return "ben/demo"

    daemon.ingress.generate, daemon.loader.find = late, full_name
    request = Asgi(daemon, path)
    await request.run()
    assert b'"model":"ben/demo"' in request.pieces[0][1]
    assert first in request.pieces[0][1].split(b"\n\n")[0]
    assert max(b - a for (a, _), (b, _) in pairwise(request.pieces)) == KEEP_ALIVE_S
    event_type, ids = TypeAdapter(kind), set()
    for _, piece in request.pieces:
        lines = re.findall(rb"^(?:data: )?({.*)", piece, re.MULTILINE)
        assert lines or b"[DONE]" in piece
        for line in lines:
            event_type.validate_json(line)
        ids.update(re.findall(rb'"id":"(?:resp_|\w*cmpl-)(\w+)', piece))
    assert len(ids) <= 1


@pytest.mark.parametrize(
    ("load_s", "may_reason", "first", "blocks"),
    [
        (0, False, Delta("a", 1), [("text", "a")]),
        (100, False, Delta("a", 1), [("text", "a")]),
        (0, True, Delta("a", 1, reasoning="b"), [("thinking", "b"), ("text", "a")]),
        (700, True, Delta("", 1, calls=(CALL,)), [("thinking", ""), ("tool_use", {"a": 1})]),
    ],
)
async def test_slow_anthropic_stream_sends_keep_alive_deltas_with_content_intact(
    autojump_clock: trio.testing.MockClock,
    load_s: int,
    may_reason: bool,
    first: Delta,
    blocks: list[tuple[str, object]],
) -> None:
    """Claude Code does not count pings."""

    class Slow(FakeAnswer):
        async def __aiter__(self) -> AsyncIterator[Delta]:
            for delta in (first, Delta("", 1, "stop")):
                await trio.sleep(700)
                yield delta

    async def late(*_: Any) -> FakeAnswer:
        await trio.sleep(load_s)
        answer = Slow("demo", 1, [])
        answer.may_reason = may_reason
        return answer

    daemon = FakeDaemon()
    daemon.ingress.generate = late
    request = Asgi(daemon, "/v1/messages")
    await request.run()
    times = [at for at, piece in request.pieces if re.search(rb"_delta|message_start", piece)]
    assert max(b - a for a, b in pairwise(times)) < 300
    sent = httpx2.Response(200, content=b"".join(piece for _, piece in request.pieces))
    http = httpx2.Client(transport=httpx2.MockTransport(lambda _: sent))
    client = Anthropic(api_key="none", http_client=http)
    with client.messages.stream(model="demo", max_tokens=9, messages=[]) as stream:
        content = stream.get_final_message().content
    assert [(b.type, getattr(b, b.type.replace("tool_use", "input"))) for b in content] == blocks


async def test_failure_after_a_keep_alive_chunk_is_sent_as_a_stream_event(
    autojump_clock: trio.testing.MockClock,
) -> None:
    request = await run_with_pauses(autojump_clock, [(45, NotReady("the head went away"))])
    assert request.received[0][1]["status"] == 200
    assert b"the head went away" in request.pieces[-1][1]
    assert request.received[-1][1] == {
        "type": "http.response.body",
        "body": b"",
        "more_body": False,
    }


async def test_failure_before_the_first_chunk_is_an_http_error(
    autojump_clock: trio.testing.MockClock,
) -> None:
    request = await run_with_pauses(autojump_clock, [(KEEP_ALIVE_S - 1, NotReady("all are gone"))])
    assert request.received[0][1]["status"] == 503
    assert dict(request.received[0][1]["headers"])[b"retry-after"] == b"5"
