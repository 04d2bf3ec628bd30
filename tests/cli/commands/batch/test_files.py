"""`pxd batch` checks its input first, continues its own output, and touches no other."""

import fcntl
import io
import json
import os
import random
import resource
import shutil
import subprocess
import threading
from pathlib import Path

import msgspec
import pytest

from pxd.cli.commands.batch import requests_file
from pxd.cli.commands.batch.results_file import Result, ResultError, ResultResponse, open_results
from pxd.text import encode_json_line
from tests.api.fakes import DEADLINE_S, LiveServer
from tests.bench.fake_server import fake_server, whole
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
        "a string or a whole number": chat("c") | {"custom_id": 7.5},
        "NaN, which is not JSON": chat("i", temperature=float("nan")),
        "\\ud83d, which is half of a character": chat("j", "Thanks \ud83d"),
        "\\ude00, which is half of a character": chat("\ude00 and more"),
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
    assert (done.exit_code, "15 faults" in last) == (2, True)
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
    [
        (b"\n\n", "has no requests"),
        ('{"a": 1}\n'.encode("utf-16"), "save it as UTF-8"),
        (json.dumps([chat("a")], indent=2).encode("utf-8-sig"), "JSON array"),
        (b"\n" + json.dumps([chat("a")]).encode(), "JSON array"),
        (json.dumps(chat("a"), indent=2).encode(), "indented JSON"),
    ],
    ids=["empty", "utf-16", "indented-array", "array", "indented"],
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


@pytest.mark.slow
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


def test_whole_numbers_are_ids_and_come_back_as_given(job: JobFiles, server: LiveServer) -> None:
    ids = [0, -1, 2**70, 7.0, "8"]
    job.write(*(chat("a") | {"custom_id": each} for each in ids))
    for _ in range(2):
        assert job.run(server.url).exit_code == 0
    assert sorted(map(repr, job.results())) == sorted(map(repr, ids))
    assert len(server.daemon.ingress.calls) == len(ids)
    job.write(chat("7"), chat("a") | {"custom_id": 7})
    assert "already on line 1" in job.run(server.url).stderr


def test_zeros_anywhere_cost_only_the_lines_that_they_touch(job: JobFiles) -> None:
    response = ResultResponse(200, "r", msgspec.Raw(b"{}"))
    lines = [encode_json_line(Result(f"batch_req_{n}", n, response, None)) for n in range(4)]
    data = b"".join(lines)
    rng = random.Random(0)
    holes = [(0, len(data)), (0, len(lines[0])), (0, len(data) - 30)]
    holes += [sorted(rng.sample(range(len(data) - 30), 2)) for _ in range(40)]
    for start, end in holes:
        damaged = data[:start] + bytes(end - start + rng.choice([0, 200_000])) + data[end:]
        job.output.write_bytes(damaged)
        with open_results(job.output) as results:
            found = [result.custom_id for _, result in results.iter_results()]
            results.repair()
            results.sync()
        kept = [line for line in io.BytesIO(damaged) if line in lines]
        assert (job.output.read_bytes(), found) == (b"".join(kept), list(map(lines.index, kept)))


def test_retry_runs_the_failed_requests_as_they_are_now(
    job: JobFiles, server: LiveServer, tmp_path: Path
) -> None:
    target = tmp_path / "target"
    target.touch(0o640)
    job.output.symlink_to(target)
    job.write(chat("good"), *(chat(name, temperature=-1) for name in ("mended", "bad", "dropped")))
    assert job.run(server.url).exit_code == 3
    job.write(chat("good"), chat("mended"), chat("bad", temperature=-1))
    refused = job.run(server.url)
    assert (refused.exit_code, "--retry-failed" in refused.stderr) == (2, True)
    assert job.run(server.url, "--retry-failed").exit_code == 3
    has_failed = {name: bool(line["error"]) for name, line in job.results().items()}
    assert has_failed == {"good": False, "mended": False, "bad": True}
    assert len(server.daemon.ingress.calls) == 2
    assert (job.output.is_symlink(), target.stat().st_mode & 0o777) == (True, 0o640)
    assert not list(tmp_path.glob(".pxd-batch-*"))

    before = target.read_bytes()
    job.write(chat("another"))
    assert job.run(server.url, "--retry-failed").exit_code == 2
    assert target.read_bytes() == before


def test_output_of_e93a67d5_is_continued(job: JobFiles) -> None:
    """That commit wrote the output for the input's first five lines, the last with an error."""
    recorded = Path(__file__).with_name("e93a67d5")
    shutil.copy(recorded / "requests.jsonl", job.input)
    shutil.copy(recorded / "results.jsonl", job.output)
    with fake_server(lambda _: whole(200, {"model": "demo"})) as server:
        done = job.run(server.url)
    assert (done.exit_code, "5 succeeded, 1 failed" in done.stdout) == (3, True)
    assert job.output.read_bytes().startswith((recorded / "results.jsonl").read_bytes())
    assert [body["model"] for body in server.bodies] == ["demo"], "it has answered the others"


def test_line_may_be_torn_at_any_byte(job: JobFiles) -> None:
    response = ResultResponse(200, "r", msgspec.Raw(b'{"a":[-1.5e3,true,"\\n\\u0001"]}'))
    for error in (None, ResultError("code", "é😀")):
        line = msgspec.json.encode(Result("batch_req_1", "é", response, error))
        for size in range(len(line)):
            job.output.write_bytes(line[:size])
            with open_results(job.output) as results:
                assert not list(results.iter_results())
                results.repair()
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
        b"\0\0\0 ftypmp42\0\0",
        '{"a": 1}\n'.encode("utf-16-be"),
        b"x" * 200_000,
        b'{"id":"batch_req_1","response":null}',
    ],
    ids=["text", "json", "video", "utf-16", "long", "another-programs-result"],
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


@pytest.mark.slow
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
