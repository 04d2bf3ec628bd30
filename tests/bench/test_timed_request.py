"""What becomes of odd and hostile responses."""

import threading
from itertools import chain, repeat

import msgspec
import pytest

from pxd.api.dialects import chat_completions
from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.bench.timed_request import BenchRequest, RequestTiming, time_request, user_message
from tests.bench.fake_server import STREAM, Response, ending, event, fake_server, piece, whole

REQUEST = BenchRequest(messages=user_message("Hi"), max_tokens=4)
BODY = {"messages": REQUEST.messages}
KEY = "sk-planted"


async def ask(response: Response, timeout_s: float = 60) -> RequestTiming:
    with fake_server(lambda _: response) as fake:
        server = ChatServer(f"{fake.url}/v1", {"Authorization": f"Bearer {KEY}"})
        return await time_request(server, REQUEST, timeout_s)


def test_bench_request_sets_ignore_eos_and_a_unique_cache_salt() -> None:
    bodies = (msgspec.json.encode(REQUEST.body(ChatServer(""))) for _ in range(2))
    first, second = (chat_completions.parse_request(body)[0].generation for body in bodies)
    assert first.ignore_eos
    assert first.cache_salt != second.cache_salt


async def test_reasoning_and_tool_calls_are_output_but_roles_and_keep_alives_are_not() -> None:
    silent = [piece(role="assistant", content=""), piece(content=None), b": ping\n\n"]
    output = [piece(reasoning="a"), piece(reasoning_content="b"), piece(tool_calls=[{}])]
    stream = b"".join([STREAM, *silent, *output, *ending(BODY, 4)])
    timing = await ask(stream[at : at + 7] for at in range(0, len(stream), 7))
    assert (len(timing.chunk_times), timing.output_tokens, timing.state) == (3, 4, "completed")


@pytest.mark.parametrize(
    ("response", "why"),
    [
        ([STREAM, piece(content="a"), b"data: [DONE]\n\n"], "without a finish reason"),
        ([STREAM, piece(content="a"), event({"error": {"message": "oom"}})], "stream: oom"),
        ([STREAM, event({"choices": [{"finish_reason": "abort"}]})], "with 'abort'"),
        (whole(200, {"choices": []}), "not a stream"),
        (whole(401, {"error": {"message": f"\x1b[2J bad key {KEY}"}}), "401: �[2J bad key [key]"),
        (whole(307, "", "location: http://127.0.0.1:1/\r\n"), "HTTP 307"),
        ([b"SSH-2.0\r\n\r\n"], "not HTTP"),
        ([STREAM, b"data: {\n\n"], "does not follow"),
        ([STREAM, b'data: {"error": ' + b"[" * 100_000 + b"\n\n"], "does not follow"),
        ([STREAM, event({"usage": {"completion_tokens": -1}})], "does not follow"),
        ([STREAM, piece(content="a"), *ending(BODY, 100_000)], "far more tokens"),
        (chain([STREAM], repeat(piece(content="a"))), "does not stop"),
        (chain([STREAM], repeat(b"a" * 65536)), "an event of more than"),
        (chain(whole(500, ""), repeat(b"a" * 65536)), "HTTP 500"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_a_bad_response_is_a_failure_with_a_short_reason(
    response: Response, why: str
) -> None:
    with pytest.raises(RequestFailed) as failure:
        await ask(response)
    assert why in str(failure.value)
    assert len(str(failure.value)) < 400


async def test_a_silent_server_runs_into_the_timeout() -> None:
    over = threading.Event()

    def silent() -> Response:
        yield STREAM
        over.wait()

    with pytest.raises(RequestFailed, match="not complete after"):
        await ask(silent(), timeout_s=0.05)
    over.set()
