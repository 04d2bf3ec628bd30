import json
import os
import signal
import threading
from pathlib import Path

import pytest

from pxd.api_types.trace import ClusterReading, NodeReading
from pxd.bench import standard_loads
from pxd.cli.commands.bench.trace import Tracer
from tests.bench import fake_server as fake
from tests.bench.fake_server import Body, Response, fake_server
from tests.cli.tools import pxd, write_daemon_file

SMALL = ("--requests", "3", "--prompt-tokens", "200", "--output-tokens", "4")


def test_prompts_have_the_asked_length_and_share_only_the_asked_prefix() -> None:
    with fake_server() as server:
        done = pxd("bench", "--url", server.url, "--json", *SMALL)
        fresh = server.bodies[-3:]
        prefixed = pxd("bench", "--url", server.url, "--prefix-tokens", "128", *SMALL)
        shared = server.bodies[-5:]
    [load] = json.loads(done.stdout)["loads"]
    assert (done.exit_code, load["completed"], load["output_tokens"]) == (0, 3, 12)
    assert "reported no prefix cache hits" in prefixed.stdout
    assert {fake.prompt_tokens(body) for body in fresh + shared} == {200}
    for bodies, salts, words in (
        (fresh, 3, range(1, 5)),
        (shared, 1, range(128 - fake.TEMPLATE_TOKENS, 128)),
    ):
        assert len({body["cache_salt"] for body in bodies}) == salts
        texts = [body["messages"][0]["content"].split() for body in bodies]
        assert [len(set(column)) > 1 for column in zip(*texts, strict=True)].index(True) in words


def test_bench_tries_a_shorter_long_prompt_if_the_server_returns_400(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(standard_loads, "SIZES", [standard_loads.LoadSize(64, 2, 8)])
    monkeypatch.setattr(standard_loads, "DURATION_S", 0.01)
    monkeypatch.setattr(standard_loads, "estimate_prefill_s", lambda *_: 0.0)
    monkeypatch.setattr(standard_loads, "LONG_PROMPTS", (2000, 1000, 500))

    def respond(body: Body) -> Response:
        return fake.plain(body) if fake.prompt_tokens(body) < 1500 else fake.whole(400, "too long")

    with fake_server(respond) as server:
        done = pxd("bench", "--url", server.url)
    assert [line for line in done.stdout.splitlines() if "prompts of" in line] == [
        "1 stream, prompts of 64 tokens, responses of 2 tokens",
        "8 streams, prompts of 64 tokens, responses of 2 tokens",
        "1 stream, prompts of 1,000 tokens, responses of 16 tokens",
    ]
    assert done.exit_code == 0


def test_bench_retries_with_model_name_and_no_extensions_after_400() -> None:
    def respond(body: Body) -> Response:
        strict = body.get("model") == "only" and "ignore_eos" not in body
        return fake.plain(body) if strict else fake.whole(400, {"error": "no"})

    with fake_server(respond) as server:
        server.pages["/v1/models"] = {"data": [{"id": "only"}]}
        assert pxd("bench", "--url", server.url, *SMALL).exit_code == 0
        server.pages["/v1/models"] = {"data": [{"id": "a"}, {"id": "b"}]}
        assert "--model: a and b" in pxd("bench", "--url", server.url, *SMALL).stderr


def test_each_server_gets_only_its_own_credentials(
    default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PXD_API_KEY", "node-key")
    monkeypatch.setenv("PXD_BENCH_API_KEY", "other-key")
    with fake_server() as node, fake_server() as other:
        write_daemon_file(default_instance, node.url, token="node-token")
        pxd("bench", *SMALL)
        pxd("bench", "--url", other.url, *SMALL)
    credentials = ("node-key", "node-token", "other-key")
    assert [each in "".join(node.headers) for each in credentials] == [True, True, False]
    assert [each in "".join(other.headers) for each in credentials] == [False, False, True]


def test_trace_of_another_server_is_refused_before_any_request(
    default_instance: Path, tmp_path: Path
) -> None:
    file = tmp_path / "trace.json"
    with fake_server() as server:
        by_url = pxd("bench", "--url", server.url, "--trace", str(file), *SMALL)
        write_daemon_file(default_instance, server.url, token="node-token")
        as_node = pxd("bench", "--trace", str(file), *SMALL)
    assert "--trace works only with pxd" in by_url.stderr
    assert "--trace needs a pxd that you own" in as_node.stderr
    assert not any("messages" in body for body in server.bodies)
    assert not file.exists()


def test_failed_agent_session_reports_its_partial_trace(
    default_instance: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def respond(body: Body) -> Response:
        return fake.plain(body | {"messages": body["messages"][:2]})

    reading = ClusterReading("boot", (NodeReading("id", "ben", 0.0, 2.0, None),))
    monkeypatch.setattr(Tracer, "_read", lambda *_: reading)
    with fake_server(respond) as server:
        write_daemon_file(default_instance, server.url, token="node-token")
        done = pxd("bench", "--agent", "--context", "2048", "--trace", str(tmp_path / "trace.json"))
    assert done.exit_code == 1
    assert "ben never answered" in done.stdout


def test_failed_requests_are_shown_and_fail_the_command() -> None:
    def respond(body: Body) -> Response:
        return fake.whole(429, {"error": "busy"}) if len(server.bodies) == 4 else fake.plain(body)

    with fake_server(respond) as server:
        done = pxd("bench", "--url", server.url, *SMALL)
    assert done.exit_code == 1
    assert "2 requests completed" in done.stdout
    assert "1 of 3 requests failed\n  1 x HTTP 429: busy" in done.stdout


def test_ctrl_c_prints_partial_results_and_exits_130() -> None:
    over = threading.Event()

    def respond(body: Body) -> Response:
        if len(server.bodies) == 5:
            os.kill(os.getpid(), signal.SIGINT)
            over.wait()
        return fake.plain(body)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with fake_server(respond) as server:
        done = pxd("bench", "--url", server.url, "--json", *SMALL)
        over.set()
    signal.signal(signal.SIGINT, previous)
    [load] = json.loads(done.stdout)["loads"]
    assert (done.exit_code, load["completed"], load["unfinished"]) == (130, 2, 1)


@pytest.mark.parametrize(
    "arguments",
    [
        "--streams 2 --rate 1",
        "--rate nan",
        "--prefix-tokens 513",
        "--conversations /no/such/file",
        "--url ftp://x",
        "--url http://jo:secret@x",
        "--url x --node y",
        "--url x --api-key é",
    ],
)
def test_bad_options_are_refused(arguments: str) -> None:
    done = pxd("bench", *arguments.split())
    assert (done.exit_code, done.stdout) == (2, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    "pages",
    [
        {"/v1/models": {"data": [{"id": "fake", "meta": {"n_ctx": 8192}}]}},
        {
            "/v1/models": {"data": [{"id": "fake"}]},
            "/api/ps": {"models": [{"name": "fake", "context_length": 8192}]},
        },
    ],
)
def test_agent_bench_runs_read_tool_and_edit_turns_within_the_context(
    pages: dict[str, object],
) -> None:
    def respond(body: Body) -> Response:
        return fake.plain(body | {"max_tokens": min(body["max_tokens"], 20)})

    with fake_server(respond) as server:
        server.pages = pages
        session = json.loads(pxd("bench", "--agent", "--json", "--url", server.url).stdout)
    turns, bodies = session["turns"], server.bodies[-7:]
    assert [turn["kind"] for turn in turns] == ["first", *("read", "tool", "edit") * 2]
    assert 6000 < turns[-1]["prompt_tokens"] + bodies[-1]["max_tokens"] <= 8192
    assert all(turn["seconds"] > turn["measured_s"] for turn in turns[1:])
    history = bodies[-1]["messages"]
    assert all(body["messages"] == history[: len(body["messages"])] for body in bodies)
    read, edited = history[3]["content"], history[8]["content"]
    assert "given_" in edited
    assert edited.replace("given_", "").strip("`").removeprefix("python") in read


def test_agent_bench_fails_if_the_server_truncates_the_conversation() -> None:
    def respond(body: Body) -> Response:
        return fake.plain(body | {"messages": body["messages"][:2]})

    with fake_server(respond) as server:
        done = pxd("bench", "--agent", "--context", "2048", "--url", server.url)
    assert (done.exit_code, done.stdout) == (1, "")
    assert "turn 2: the server truncated the conversation" in done.stderr
