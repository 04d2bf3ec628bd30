"""`pxd batch` checks its input first, continues its own output, and touches no other."""

import fcntl
import json
import os
import resource
import subprocess
import threading
from pathlib import Path

import msgspec
import pytest

from pxd.cli.commands.batch import requests_file
from pxd.cli.commands.batch.results_file import Result, ResultError, ResultResponse, open_results
from tests.api.fakes import DEADLINE_S, LiveServer
from tests.cli.commands.batch.jobs import JobFiles, chat
from tests.cli.tools import command, pxd


def test_every_fault_is_named_by_its_line_and_nothing_is_sent(
    job: JobFiles, server: LiveServer
) -> None:
    faults = {
        "already on line 1": chat("a", "again"),
        "truncated": '{"custom_id": "b"',
        "not a JSON object": "[]",
        "`custom_id`": {"url": "/v1/completions", "body": {}},
        "Expected `str`, got `int`": chat("c") | {"custom_id": 7},
        "`method` must be POST": chat("d") | {"method": "GET"},
        "`url` must be": chat("e") | {"url": "/v1/../cluster/stop"},
        "`body`: Expected `object`": chat("f") | {"body": "hi"},
        "unknown field `model`": chat("h") | {"model": "outside the body"},
        "cannot stream": chat("g", stream=True),
        "nested too deeply": '{"body": ' + "[" * 1_000_000,
    }
    job.write(chat("a"), "", *faults.values())
    with job.input.open("ab") as file:
        file.write('{"custom_id": "é"}'.encode("cp1252"))
    done = job.run(server.url)
    *reported, last = done.stderr.splitlines()
    for number, (line, words) in enumerate(zip(reported, [*faults, "not UTF-8"], strict=True), 3):
        assert line.startswith(f"! line {number}: ")
        assert words in line
    assert (done.exit_code, "12 faults" in last) == (2, True)
    assert not server.daemon.ingress.calls
    assert not job.output.exists()


def test_line_beyond_the_apis_limit_is_refused_but_images_do_not_count_as_text(
    job: JobFiles, server: LiveServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests_file, "MAX_TEXT_BYTES", 1000)
    monkeypatch.setattr(requests_file, "MAX_LINE_BYTES", 5000)
    image = [{"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 2000}}]
    job.write(chat("a", "x" * 20_000), chat("b", image), chat("c", "x" * 2000))
    lines = job.run(server.url).stderr.splitlines()[:-1]
    assert [line.partition(" the request is larger")[0] for line in lines] == [
        "! line 1:",
        "! line 3:",
    ]


@pytest.mark.parametrize(
    ("content", "words"),
    [(b"\n\n", "has no requests"), ('{"a": 1}\n'.encode("utf-16"), "save it as UTF-8")],
    ids=["empty", "utf-16"],
)
def test_file_without_requests_is_refused(job: JobFiles, content: bytes, words: str) -> None:
    job.input.write_bytes(content)
    done = job.run("http://unused")
    assert (done.exit_code, words in done.stderr) == (2, True)


def test_input_that_was_saved_again_and_extended_continues(
    job: JobFiles, server: LiveServer
) -> None:
    job.write(chat("a"), chat("b"))
    assert job.run(server.url).exit_code == 0
    lines = [json.dumps(chat(name), separators=(",", ":")) for name in "cba"]
    job.input.write_text("\ufeff" + "\r\n\r\n".join(lines))
    done = job.run(server.url)
    assert (done.exit_code, job.results().keys()) == (0, {"a", "b", "c"})
    assert len(server.daemon.ingress.calls) == 3


@pytest.mark.parametrize(
    ("num_kept", "padding"),
    [(3, b""), (200, b""), (-1, b""), (0, b"\0" * 50), (200, b"\0" * 50)],
    ids=["start", "middle", "only-newline-missing", "only-zeros", "zeros"],
)
def test_torn_last_line_is_repaired(
    job: JobFiles, server: LiveServer, num_kept: int, padding: bytes
) -> None:
    job.write(*map(chat, "abc"))
    job.run(server.url)
    first, second, _ = job.output.read_bytes().splitlines(keepends=True)
    job.output.write_bytes(first + second[:num_kept] + padding)
    assert job.run(server.url).exit_code == 0
    assert job.results().keys() == {"a", "b", "c"}
    assert len(server.daemon.ingress.calls) == (4 if num_kept == -1 else 5)


def test_line_may_be_torn_at_any_byte(job: JobFiles) -> None:
    response = ResultResponse(200, "r", msgspec.Raw(b'{"a":[-1.5e3,true,"\\n\\u0001"]}'))
    for error in (None, ResultError("code", "é😀")):
        line = msgspec.json.encode(Result("batch_req_1", "é", response, error))
        for size in range(len(line)):
            job.output.write_bytes(line[:size])
            with open_results(job.output) as results:
                assert not list(results.iter_results())
            assert not job.output.read_bytes()


@pytest.mark.parametrize(
    "lines", [[chat("a", "other text")], [chat("z")]], ids=["same-id", "other-id"]
)
def test_output_of_another_input_is_refused_and_kept(
    job: JobFiles, server: LiveServer, lines: list[dict]
) -> None:
    job.write(chat("a"))
    job.run(server.url)
    before = job.output.read_bytes() + b'{"id":"batch_req_'
    job.output.write_bytes(before)
    job.write(*lines)
    done = job.run(server.url)
    assert (done.exit_code, "does not belong to this input" in done.stderr) == (2, True)
    assert job.output.read_bytes() == before


@pytest.mark.parametrize(
    "content",
    [
        b"my notes",
        b'{"a": 1}\n',
        b"\0" * 9,
        b"x" * 200_000,
        b'{"id":"batch_req_1","response":null}',
    ],
    ids=["text", "json", "zeros", "long", "another-programs-result"],
)
def test_other_file_is_never_overwritten(job: JobFiles, content: bytes) -> None:
    job.write(chat("a"))
    job.output.write_bytes(content)
    assert job.run("http://unused").exit_code == 2
    assert job.output.read_bytes() == content


def test_output_must_be_an_unlocked_file_of_its_own(job: JobFiles, tmp_path: Path) -> None:
    job.write(chat("a"))
    (tmp_path / "link").hardlink_to(job.input)
    outputs = {
        tmp_path / "link": "another file than the input",
        tmp_path: "must be a file",
        tmp_path / "absent" / "out": "No such file",
        job.output: "another `pxd batch` is writing",
    }
    with job.output.open("w") as locked:
        fcntl.flock(locked, fcntl.LOCK_EX)
        for output, words in outputs.items():
            done = pxd("batch", str(job.input), "-o", str(output))
            assert (done.exit_code, words in done.stderr) == (2, True)


def test_pipe_is_read_as_input(job: JobFiles, server: LiveServer) -> None:
    os.mkfifo(job.input)
    writer = threading.Thread(target=job.write, args=(chat("a"), chat("b")), daemon=True)
    writer.start()
    assert job.run(server.url).exit_code == 0
    assert job.results().keys() == {"a", "b"}


def test_full_disk_leaves_whole_lines_and_the_job_continues(
    job: JobFiles, server: LiveServer
) -> None:
    job.write(*map(chat, "abcdefgh"))
    done = subprocess.run(
        command("batch", str(job.input), "-o", str(job.output), "--node", server.url),
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (2000, 2000)),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        env=os.environ | {"PYTHONDONTWRITEBYTECODE": "1"},
    )
    assert (done.returncode, "cannot write" in done.stderr) == (1, True)
    assert 0 < len(job.results()) < 8
    assert job.run(server.url).exit_code == 0
    assert len(job.results()) == 8
