"""The daemon's output never blocks it."""

import os

import pytest

from pxd.machine.process.background_stream import MAX_PENDING_BYTES, BackgroundStream

DEADLINE_S = 60


@pytest.mark.parametrize("is_blocking", [True, False])
def test_an_unread_pipe_loses_whole_lines_and_says_how_many(is_blocking):
    lines = [f"{number:999}\n" for number in range(3 * MAX_PENDING_BYTES // 1000)]
    reading, writing = os.pipe()
    # With room in the pipe, the thread could catch up after a line was lost, and leave two gaps.
    os.set_blocking(writing, False)
    num_filler_bytes = os.write(writing, bytes(MAX_PENDING_BYTES))
    os.set_blocking(writing, is_blocking)
    with open(reading) as reader, open(writing, "w") as writer:
        stream = BackgroundStream(writer)
        for line in lines:
            stream.write(line)
        kept = lines[: -stream._num_dropped_lines]
        reader.read(num_filler_bytes)
        assert [reader.readline() for _ in kept] == kept
        assert stream.wait_until_written(DEADLINE_S)
        print("again", file=stream, flush=True)
        assert reader.readline().startswith(f"[{len(lines) - len(kept)} lines not shown")
        assert reader.readline() == "again\n"


def test_a_reader_that_is_gone_is_no_error():
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "w") as writer:
        stream = BackgroundStream(writer)
        print("welcome", file=stream, flush=True)
        assert stream.wait_until_written(DEADLINE_S)
