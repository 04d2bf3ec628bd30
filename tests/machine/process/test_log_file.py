"""The log file is bounded, and a reader misses nothing while it is rotated."""

import logging
from pathlib import Path

import pytest

from pxd.machine.process import log_file
from pxd.machine.process.log_file import LogFileHandler, LogQuery, read_log


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(log_file, "MAX_BYTES", 200)
    monkeypatch.setattr(log_file, "CHUNK_BYTES", 32)
    return tmp_path / "pxd.log"


def write(handler: LogFileHandler, numbers: range) -> list[str]:
    lines = [f"line {number:03}" for number in numbers]
    for line in lines:
        handler.handle(logging.makeLogRecord({"msg": line}))
    return lines


def read(path: Path, query: LogQuery) -> tuple[list[str], LogQuery]:
    lines: list[str] = []
    while True:
        chunk = read_log(path, query)
        lines, query = lines + chunk.text.splitlines(), LogQuery(after=chunk.end)
        if not chunk.more:
            return lines, query


@pytest.mark.parametrize("last", [0, 1, 12, 13, 20, 34, 1000])
def test_read_log_tail_spans_the_current_and_rotated_files(path: Path, last: int) -> None:
    written = write(LogFileHandler(path), range(100))
    assert [file.stat().st_size for file in sorted(path.parent.iterdir())] == [12 * 9, 22 * 9]
    assert path.stat().st_mode & 0o777 == 0o600
    assert read(path, LogQuery(last))[0] == written[100 - min(last, 34) :]


@pytest.mark.parametrize("step", [1, 7, 22])
def test_a_follower_gets_each_line_once_across_rotations_and_restarts(
    path: Path, step: int
) -> None:
    seen, query = read(path, LogQuery(10))
    written: list[str] = []
    for first in range(0, 100, step):
        written += write(LogFileHandler(path), range(first, first + step))
        new, query = read(path, query)
        seen += new
    assert seen == written


def test_redirected_stderr_still_reaches_the_log_after_rotation(path: Path) -> None:
    with path.open("ab", buffering=0) as stderr:
        write(LogFileHandler(path), range(30))
        stderr.write(b"Segmentation")
        assert read(path, LogQuery(1))[0] == ["line 029"], "half a line waits"
        stderr.write(b" fault\n")
    assert read(path, LogQuery(2))[0] == ["line 029", "Segmentation fault"]


def test_lines_that_cannot_be_written_are_counted(
    path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    handler = LogFileHandler(path)
    path.mkdir()
    write(handler, range(3))
    path.rmdir()
    write(handler, range(3, 4))
    assert path.read_text() == "3 lines could not be written to this file\nline 003\n"
    assert capsys.readouterr().err == ""
