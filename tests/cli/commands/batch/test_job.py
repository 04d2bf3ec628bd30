"""What `pxd batch` sends, what it retries, and what it writes."""

import json
import signal
import subprocess
import threading
from collections import Counter
from itertools import groupby

import msgspec
import openai
import pytest
import trio
from openai.types import Completion, CreateEmbeddingResponse
from openai.types.chat import ChatCompletion
from openai.types.responses import Response

from pxd.api_types.usage import RequestView
from pxd.bounds import BACKGROUND_PRIORITY
from pxd.cli.commands.batch import job as job_module
from pxd.cli.commands.batch import run, window
from pxd.cli.commands.cluster.requests import _format_state
from pxd.serving.requests.generation import (
    CannotLoad,
    ContextExceeded,
    Delta,
    GenerationFailed,
    ModelQuarantined,
)
from tests.api.access.key_requests import control, make, wait_for_requests
from tests.api.fakes import DEADLINE_S, LiveServer
from tests.bench.fake_server import fake_server, whole
from tests.cli.commands.batch.jobs import JobFiles, chat
from tests.cli.tools import command
from tests.e2e.daemons import wait_for
from tests.support.processes import free_port

pytestmark = pytest.mark.slow  # Jobs wait for their retries in real time.

OK = whole(200, {"model": "m"})
TEMPORARY = "x-pxd-cause: temporary\r\n"


def refusal(status: int, message: str = "no", header: str = ""):
    return whole(status, {"error": {"message": message, "code": "some_code"}}, header)


def text_of(body: dict) -> str:
    return body["messages"][0]["content"]


def test_sdk_parses_the_results_of_all_four_routes(job: JobFiles, server: LiveServer) -> None:
    job.write(
        chat("chat", "one two"),
        {"custom_id": "text", "url": "/v1/completions", "body": {"prompt": "x", "priority": 2}},
        {"custom_id": "response", "url": "/responses", "body": {"input": "x"}},
        {"custom_id": "vector", "url": "/v1/embeddings", "body": {"input": "x"}},
    )
    done = job.run(server.url)
    assert (done.exit_code, "4 succeeded, 0 failed" in done.stdout) == (0, True)
    results = job.results()
    assert all(
        line["error"] is None and line["response"]["request_id"] for line in results.values()
    )
    bodies = {name: line["response"]["body"] for name, line in results.items()}
    assert ChatCompletion.model_validate(bodies["chat"]).choices[0].message.content == "one two"
    assert Completion.model_validate(bodies["text"]).choices[0].text == "x"
    assert Response.model_validate(bodies["response"]).output_text == "x"
    assert CreateEmbeddingResponse.model_validate(bodies["vector"]).data[0].embedding
    priorities = sorted(generation.priority for *_, generation in server.daemon.ingress.calls)
    assert priorities == [BACKGROUND_PRIORITY] * 3 + [BACKGROUND_PRIORITY + 2]


def test_node_stores_only_the_responses_that_ask_for_it(job: JobFiles, server: LiveServer) -> None:
    bodies = {"default": {"input": "x"}, "stored": {"input": "x", "store": True}}
    job.write(*({"custom_id": n, "url": "/v1/responses", "body": bodies[n]} for n in bodies))
    assert job.run(server.url).exit_code == 0
    stored = {name: line["response"]["body"]["store"] for name, line in job.results().items()}
    assert stored == {"default": False, "stored": True}


def test_chats_go_on_if_there_is_no_default_model_for_embeddings(job: JobFiles) -> None:
    job.write(chat("a"), {"custom_id": "b", "url": "/v1/embeddings", "body": {"input": "x"}})
    with fake_server(lambda body: refusal(404) if "input" in body else OK) as server:
        assert job.run(server.url).exit_code == 3
    assert job.results().keys() == {"a", "b"}


def test_refused_request_gets_an_error_line_that_later_runs_keep(
    job: JobFiles, server: LiveServer
) -> None:
    job.write(chat("a"), chat("b", temperature=-1), chat("c", model="unheard-of"))
    for _ in range(2):
        done = job.run(server.url)
        assert (done.exit_code, "line 2: temperature" in done.stdout) == (3, True)
    results = job.results()
    assert [results[name]["response"]["status_code"] for name in "abc"] == [200, 400, 404]
    assert results["c"]["error"]["code"] == "model_not_found"
    assert len(server.daemon.ingress.calls) == 1


@pytest.mark.parametrize(
    "response",
    [
        [],
        [b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\n{"],
        refusal(429),
        refusal(503, header="x-should-retry: false\r\n"),
        whole(502, "a proxy's page"),
        refusal(400, header=TEMPORARY),
        refusal(502, header=f"x-should-retry: false\r\n{TEMPORARY}"),
        refusal(402, header="x-pxd-budget-renews-in: 50000\r\nx-pxd-cause: temporary\r\n"),
    ],
    ids=["closed", "cut-off", "429", "503", "proxy", "laptop", "quarantine", "budget"],
)
def test_passing_refusal_is_retried_and_writes_no_line(job: JobFiles, response) -> None:
    job.write(chat("a"), chat("b"))
    with fake_server(lambda _: OK if len(server.bodies) > 10 else response) as server:
        assert job.run(server.url).exit_code == 0
    assert job.results().keys() == {"a", "b"}


@pytest.mark.parametrize(
    ("header", "attempts"),
    [
        ("x-pxd-cause: request\r\n", 3),
        ("x-pxd-cause: request\r\nx-should-retry: false\r\n", 1),
        ("x-pxd-cause: unknown\r\n", 2),
        ("", 2),
    ],
)
def test_failure_on_the_node_becomes_a_result(job: JobFiles, header: str, attempts: int) -> None:
    job.write(chat("a"))
    with fake_server(lambda _: refusal(502, "it crashed", header)) as server:
        assert job.run(server.url).exit_code == 3
    assert len(server.bodies) == attempts
    assert job.results()["a"]["error"] == {"code": "some_code", "message": "it crashed"}


@pytest.mark.parametrize(
    ("response", "words"),
    [
        (refusal(401), "PXD_API_KEY"),
        (refusal(403, "not for this key"), "not for this key"),
        (refusal(404, "no such model"), "no such model"),
        (refusal(503, "it does not fit", "x-pxd-cause: permanent\r\n"), "it does not fit"),
        (whole(200, "a page"), "is that pxd's address?"),
        (whole(404, "a page"), "is that pxd's address?"),
    ],
)
def test_error_that_all_requests_would_get_stops_the_job(
    job: JobFiles, response, words: str
) -> None:
    job.write(*(chat(str(number)) for number in range(200)))
    with fake_server(lambda _: response) as server:
        done = job.run(server.url)
    assert (done.exit_code, words in done.stderr, job.results()) == (1, True, {})
    assert len(server.bodies) <= window.FIRST_WINDOW


@pytest.mark.parametrize(("status", "model"), [(429, "b"), (503, "b"), (503, "a")])
def test_requests_that_are_always_refused_hold_up_no_other(
    job: JobFiles, monkeypatch: pytest.MonkeyPatch, status: int, model: str
) -> None:
    monkeypatch.setattr(run, "MAX_UNATTENDED_OUTAGE_S", 1.0)
    job.write(*(chat(f"bad{n}", model=model) for n in range(20)), chat("good", model="b"))
    with fake_server(
        lambda body: OK if text_of(body) == "good" else refusal(status, "it is full")
    ) as server:
        done = job.run(server.url)
    assert (done.exit_code, job.results().keys()) == (1, {"good"})
    assert "it is full" in done.stderr
    assert "1 of 21 requests done" in done.stderr


def test_address_that_never_responds_is_given_up_on(
    job: JobFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_module, "FIRST_CONTACT_S", 0.05)
    job.write(chat("a"))
    done = job.run(f"http://127.0.0.1:{free_port()}")
    assert (done.exit_code, "cannot connect" in done.stderr) == (1, True)


def test_requests_are_sent_by_model_and_by_prefix(
    job: JobFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(window, "FIRST_WINDOW", 1)
    texts = ("rules " * 500 + f"document{n % 3} " * 100 + f"question {n}" for n in range(18))
    job.write(*(chat(str(n), text, model="ab"[n % 2]) for n, text in enumerate(texts)))
    with fake_server(lambda _: OK) as server:
        job.run(server.url)
    groups = groupby(server.bodies, key=lambda body: (body["model"], text_of(body).split()[500]))
    assert Counter(model for (model, _), _ in groups) == {"a": 3, "b": 3}


@pytest.mark.parametrize("change", ["input", "output", "output-in-place", "output-moved"])
def test_file_that_changes_during_the_job_stops_it(
    job: JobFiles, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    monkeypatch.setattr(window, "FIRST_WINDOW", 1)
    job.write(chat("a"), chat("b"))

    def respond(_):
        if change == "input":
            job.write(chat("a"), chat("b", "c"))
        elif change == "output":
            job.output.unlink()
        elif change == "output-moved":
            job.output.rename(job.output.with_suffix(".bak"))
            job.output.touch()
        else:
            job.output.write_text("\n")
        return OK

    with fake_server(respond) as server:
        done = job.run(server.url)
    assert (done.exit_code, len(server.bodies)) == (1, 1)
    assert str(getattr(job, change.partition("-")[0])) in done.stderr


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_signal_cancels_the_requests_and_the_job_continues(
    job: JobFiles, server: LiveServer, number: int, code: int
) -> None:
    job.write(*map(chat, "abc"))
    ingress = server.daemon.ingress
    ingress.scripts.append([trio.Event()])
    arguments = command("batch", str(job.input), "-o", str(job.output), "--node", server.url)
    with subprocess.Popen(arguments, stderr=subprocess.PIPE, text=True) as process:
        try:
            while not (job.output.exists() and job.output.read_bytes().count(b"\n") == 2):
                with pytest.raises(subprocess.TimeoutExpired):
                    process.wait(0.05)
        finally:
            process.send_signal(number)
        assert "Traceback" not in process.communicate(timeout=DEADLINE_S)[1]
    assert (process.returncode, ingress.answers[0].cancelled) == (code, True)
    assert job.run(server.url).exit_code == 0
    assert (len(job.results()), len(ingress.calls)) == (3, 4)


@pytest.mark.parametrize("num_signals", [1, 2])
def test_first_ctrl_c_lets_running_requests_finish(job: JobFiles, num_signals: int) -> None:
    job.write(*(chat(str(number)) for number in range(window.FIRST_WINDOW + 5)))
    may_answer = threading.Event()
    with fake_server(lambda _: may_answer.wait(DEADLINE_S) and OK) as server:
        arguments = command("batch", str(job.input), "-o", str(job.output), "--node", server.url)
        with subprocess.Popen(arguments, stderr=subprocess.PIPE, text=True) as process:
            try:
                wait_for(lambda: len(server.bodies) == window.FIRST_WINDOW, "it sends", DEADLINE_S)
                process.send_signal(signal.SIGINT)
                assert any("Ctrl-C again" in line for line in process.stderr)
                if num_signals == 2:
                    process.send_signal(signal.SIGINT)
                    process.wait(DEADLINE_S)
            finally:
                may_answer.set()
            assert process.wait(DEADLINE_S) == 130
    assert len(job.results()) == (window.FIRST_WINDOW if num_signals == 1 else 0)
    assert len(server.bodies) == window.FIRST_WINDOW


def test_greedy_output_that_violates_its_schema_is_not_generated_again(job: JobFiles) -> None:
    job.write(chat("greedy", temperature=0), chat("random", temperature=1))
    with fake_server(lambda _: refusal(502, header="x-pxd-cause: request\r\n")) as server:
        assert job.run(server.url).exit_code == 3
    assert Counter(map(text_of, server.bodies)) == {"greedy": 1, "random": 3}


def test_daemon_tells_the_job_which_errors_are_final(job: JobFiles, server: LiveServer) -> None:
    too_long = ContextExceeded(9, 8, "", None)
    server.daemon.ingress.scripts += [
        [ContextExceeded(9, 8, "ben is offline", None).caused_by("temporary")],
        [ModelQuarantined("it keeps crashing")],
        *[[Delta("a", 1), GenerationFailed("ben has left")]] * 4,
        [CannotLoad("it does not fit").caused_by("permanent")],
        [too_long],
    ]
    job.write(chat("a"))
    stopped = job.run(server.url)
    assert (stopped.exit_code, "does not fit" in stopped.stderr, job.results()) == (1, True, {})
    assert job.run(server.url).exit_code == 3
    assert job.results()["a"]["error"]["message"] == str(too_long)


def test_key_for_another_model_stops_the_job_without_a_line(job, server, monkeypatch):
    monkeypatch.setenv("PXD_API_KEY", make(server, "ci", "other"))
    job.write(chat("a", model="demo"))
    done = job.run(server.url)
    assert (done.exit_code, "is for other only" in done.stderr, job.results()) == (1, True, {})


def test_job_waits_for_its_keys_budget_and_then_goes_on(job, server, monkeypatch):
    limits = {"name": "ci", "tokens_per_day": 8, "parallel": 1}
    monkeypatch.setenv("PXD_API_KEY", control(server, "api-keys/create", limits)["key"])
    refusals = []
    wait = job_module.Job._wait_for

    def raise_budget(self, client, refusal):
        refusals.append(str(refusal))
        control(server, "api-keys/set", {"name": "ci", "tokens_per_day": 9000})
        wait(self, client, refusal)

    monkeypatch.setattr(job_module.Job, "_wait_for", raise_budget)
    job.write(*(chat(str(number), model="demo") for number in range(8)))
    assert job.run(server.url).exit_code == 0
    assert len(job.results()) == 8
    assert "may go on at" in refusals[0]


def test_model_that_has_answered_in_an_earlier_run_stops_the_job_if_it_is_gone(
    job: JobFiles,
) -> None:
    lines = [chat("a", model="small"), chat("b", model="large")]
    job.write(*lines)
    with fake_server(lambda _: OK) as server:
        job.run(server.url)
    job.write(*lines, chat("c", model="large"))
    with fake_server(lambda _: refusal(404)) as server:
        assert (job.run(server.url).exit_code, job.results().keys()) == (1, {"a", "b"})


def test_lines_without_a_model_all_get_the_first_that_answers(job: JobFiles) -> None:
    def respond(body: dict):
        return whole(200, {"model": body.get("model") or f"default for {text_of(body)}"})

    lines = [chat("null", model=None), *(chat(str(number)) for number in range(20))]
    with fake_server(respond) as server:
        for count in (10, 21):
            job.write(*lines[:count])
            assert job.run(server.url).exit_code == 0
    assert len({line["response"]["body"]["model"] for line in job.results().values()}) == 1


def test_job_that_gets_one_error_stops_early_unless_it_is_continued(job: JobFiles) -> None:
    job.write(*(chat(str(number)) for number in range(200)))
    with fake_server(lambda body: refusal(400, f"{text_of(body)} tokens")) as server:
        done = job.run(server.url)
        assert (done.exit_code, "the same error" in done.stderr) == (1, True)
        assert len(server.bodies) < 100
        assert (job.run(server.url).exit_code, len(job.results())) == (3, 200)


def test_bad_requests_that_are_sent_first_do_not_stop_the_job(job: JobFiles) -> None:
    job.write(*(chat(str(number), "empty" if number < 120 else "good") for number in range(140)))
    with fake_server(lambda body: OK if text_of(body) == "good" else refusal(400)) as server:
        done = job.run(server.url)
    assert (done.exit_code, "20 succeeded, 120 failed" in done.stdout) == (3, True)


@pytest.mark.parametrize("header", ["", TEMPORARY, "x-pxd-cause: unknown\r\n"])
def test_one_requests_retry_neither_pauses_the_others_nor_shrinks_the_window(
    job: JobFiles, monkeypatch: pytest.MonkeyPatch, header: str
) -> None:
    send_window = window.SendWindow()
    monkeypatch.setattr(job_module, "SendWindow", lambda: send_window)
    job.write(*(chat(str(number)) for number in range(200)))
    responses = iter([refusal(502, header=header)])
    with fake_server(lambda _: next(responses, OK)) as server:
        assert job.run(server.url).exit_code == 0
    assert (send_window.size, send_window.paused_until) == (window.FIRST_WINDOW, float("-inf"))


def test_summary_counts_answers_that_were_cut_off(job: JobFiles, server: LiveServer) -> None:
    server.daemon.ingress.scripts += [[Delta("a", 1, "length")]] * 2
    job.write(chat("a"), {"custom_id": "b", "url": "/v1/responses", "body": {"input": "x"}})
    job.run(server.url)
    with job.input.open("a") as file:
        print(json.dumps(chat("c")), file=file)
    assert "2 answers were cut off by `max_tokens`" in job.run(server.url).stdout


def test_openais_batch_api_names_the_command(server: LiveServer) -> None:
    client = openai.OpenAI(base_url=f"{server.url}/v1", api_key="unused")
    with pytest.raises(openai.NotFoundError, match="pxd batch"):
        client.files.create(file=b"{}", purpose="batch")
    with pytest.raises(openai.NotFoundError, match="pxd batch"):
        client.batches.retrieve("batch_1")


def test_list_of_requests_marks_a_jobs(job: JobFiles, server: LiveServer) -> None:
    job.write(chat("a", model="demo"))
    server.daemon.ingress.scripts.append([Delta("a", 1), trio.Event()])
    arguments = command("batch", str(job.input), "-o", str(job.output), "--node", server.url)
    with subprocess.Popen(arguments, stderr=subprocess.DEVNULL) as process:
        try:
            [request] = wait_for_requests(server, "running")
        finally:
            process.kill()
    assert _format_state(msgspec.convert(request, RequestView), "") == "job, running"
