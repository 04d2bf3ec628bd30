"""The window fills a pipeline of any size, and keeps its queue short."""

import random
from collections import deque

import pytest

from pxd.cli.commands.batch.window import (
    FIRST_WINDOW,
    MAX_PAUSE_S,
    MIN_WINDOW,
    OUTAGE_GAP_S,
    SendWindow,
)


@pytest.mark.parametrize("slots", [1, 3, 16, 40, 255, 765])
@pytest.mark.parametrize("delay", [0, 2], ids=["fresh", "stale"])
def test_window_fills_any_number_of_slots(slots: int, delay: int) -> None:
    rng = random.Random(slots)
    window = SendWindow()
    in_flight = 0
    reports = deque([(0, 0)] * delay)
    for second in range(200):
        in_flight = max(window.size, in_flight - rng.randint(1, slots))
        running = min(in_flight, slots)
        reports.append((running, in_flight - running))
        window.on_queue(*reports.popleft(), in_flight)
        assert running == slots or second < 7
        assert in_flight <= max(4 * slots, MIN_WINDOW) or second < 100


def test_burst_of_429s_halves_the_window_once_and_results_restore_it() -> None:
    window = SendWindow()
    for _ in range(FIRST_WINDOW):
        window.on_refusal(100.0, 5.0, 1000, is_429=True)
    assert (window.size, window.paused_until) == (FIRST_WINDOW // 2, 105.0)
    for _ in range(FIRST_WINDOW**2):
        window.on_result()
    assert window.size == FIRST_WINDOW


def test_refusals_pause_the_job_only_if_a_whole_window_gets_them() -> None:
    window = SendWindow()
    for _ in range(10):
        window.on_result()
        for _ in range(FIRST_WINDOW - 1):
            window.on_refusal(100.0, 5.0, 1000, is_429=False)
    assert (window.size, window.paused_until < 100) == (FIRST_WINDOW, True)
    window.on_refusal(100.0, 5.0, 1000, is_429=False)
    assert (window.size, window.paused_until) == (MIN_WINDOW, 105.0)


def test_hours_without_a_budget_leave_the_window_able_to_grow() -> None:
    window = SendWindow()
    for minute in range(600):
        window.on_refusal(60.0 * minute, 36_000 - 59.0 * minute, 1000, is_429=True)
        assert window.paused_until == 60.0 * (minute + 1)
    window.on_queue(MIN_WINDOW, 0, MIN_WINDOW)
    assert window.size == 2 * MIN_WINDOW


def test_pauses_grow_during_an_outage_which_a_result_or_a_quiet_time_ends() -> None:
    window = SendWindow()
    now = 0.0
    for _ in range(20):
        assert window.extend_outage(now) == now
        window.on_refusal(now, 0.0, 1, is_429=False)
        pause_s = window.paused_until - now
        now += pause_s
    assert pause_s == MAX_PAUSE_S
    window.on_result()
    assert window.extend_outage(now) == 0
    assert window.extend_outage(now + OUTAGE_GAP_S + 1) == 0
