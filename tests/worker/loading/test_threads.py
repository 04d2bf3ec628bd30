"""How many threads compute on a busy machine."""

import itertools
import os
import subprocess
import sys
import time

import pytest

from pxd.worker.loading import threads
from pxd.worker.loading.threads import MAX_WAIT_RATIO, ThreadCount, read_run_queue_wait_s

BUSY, CALM = 2 * MAX_WAIT_RATIO, MAX_WAIT_RATIO / 2


def counts(max_threads: int, *windows: float) -> list[int]:
    count, found = ThreadCount(max_threads), []
    for seconds, waited in enumerate(itertools.accumulate(windows), 1):
        count.adjust(waited, seconds)
        found.append(count.num_threads)
    return found


@pytest.mark.parametrize(
    ("windows", "wanted"),
    [
        ([CALM] * 2, [8, 8]),
        ([BUSY] * 5, [8, 4, 2, 1, 1]),
        ([BUSY, CALM, BUSY, CALM], [8, 8, 8, 8]),
        # Each time that more were too many, it waits twice as long.
        (
            [BUSY, BUSY, CALM, CALM, BUSY, BUSY, *[CALM] * 4],
            [8, 4, 4, 8, 8, 4, 4, 4, 4, 8],
        ),
        # After three halvings, each doubling takes eight quiet windows.
        ([*[BUSY] * 4, *[CALM] * 24], [8, 4, 2, *[1] * 8, *[2] * 8, *[4] * 8, 8]),
    ],
)
def test_thread_count_halves_under_contention_and_regrows_with_backoff(
    windows: list[float], wanted: list[int]
) -> None:
    assert counts(8, *windows) == wanted


def test_adaptive_threads_adjusts_once_per_window_not_per_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    count = ThreadCount(2)
    count.adjust(0, 0)
    monkeypatch.setattr(threads, "read_run_queue_wait_s", lambda: BUSY * time.process_time())
    for step, wanted in enumerate([2] * 7 + [1], 1):
        monkeypatch.setattr(time, "process_time", lambda step=step: step * threads.WINDOW_S / 1.99)
        with threads.adaptive_threads(count, lambda _: None):
            pass
        assert count.num_threads == wanted


def test_a_health_check_on_a_busy_machine_does_not_slow_the_next_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    count, used = ThreadCount(8), list[int]()
    clock = itertools.count(10)
    monkeypatch.setattr(threads, "read_run_queue_wait_s", lambda: 10 * BUSY * next(clock))
    monkeypatch.setattr(time, "process_time", lambda: next(clock))
    with count.fixed():
        for _ in range(3):
            with threads.adaptive_threads(count, used.append):
                pass
    with threads.adaptive_threads(count, used.append):
        pass
    assert used == [4, 4, 4, 8]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
def test_read_run_queue_wait_s_grows_under_cpu_contention() -> None:
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    with subprocess.Popen(["sh", "-c", "while :; do :; done"]) as other:
        try:
            before, end = read_run_queue_wait_s(), time.thread_time() + 5
            while read_run_queue_wait_s() < before + 0.05:
                assert time.thread_time() < end
        finally:
            other.kill()
            os.sched_setaffinity(0, cores)
