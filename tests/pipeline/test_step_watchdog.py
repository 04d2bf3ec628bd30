"""How long a worker may be silent."""

from hypothesis import given
from hypothesis import strategies as st

from pxd.pipeline.step_watchdog import MAX_TIMEOUT_S, MIN_TIMEOUT_S, TIMEOUT_FACTOR, StepWatchdog

steps = st.lists(st.tuples(st.integers(0, 1 << 20), st.floats(0, 1000)), max_size=30)


def test_timeout_is_max_before_any_step_is_recorded() -> None:
    assert StepWatchdog().timeout_s(1) == MAX_TIMEOUT_S
    assert StepWatchdog().timeout_s(4096) == MAX_TIMEOUT_S


def test_timeout_grows_with_step_size() -> None:
    watchdog = StepWatchdog()
    watchdog.record(1, 0.05)
    assert watchdog.timeout_s(1) == MIN_TIMEOUT_S
    assert watchdog.timeout_s(40) == 0.05 * 32 * TIMEOUT_FACTOR
    assert watchdog.timeout_s(4096) == MAX_TIMEOUT_S


def test_timeout_prefers_durations_recorded_for_the_same_step_size() -> None:
    watchdog = StepWatchdog()
    watchdog.record(1, 0.05)
    watchdog.record(2048, 4.0)
    assert watchdog.timeout_s(2048) == 4.0 * TIMEOUT_FACTOR
    assert watchdog.timeout_s(4096) == 8.0 * TIMEOUT_FACTOR
    assert watchdog.timeout_s(1) == MIN_TIMEOUT_S


def test_timeout_jumps_after_a_slow_step_and_decays_after_fast_ones() -> None:
    watchdog = StepWatchdog()
    watchdog.record(1, 0.01)
    watchdog.record(1, 5.0)
    assert watchdog.timeout_s(1) == 100.0
    for _ in range(1000):
        watchdog.record(1, 0.01)
    assert watchdog.timeout_s(1) == MIN_TIMEOUT_S


def test_recording_an_empty_step_does_not_change_the_timeout() -> None:
    watchdog = StepWatchdog()
    watchdog.record(0, 0.0001)
    assert watchdog.timeout_s(1) == MAX_TIMEOUT_S


@given(steps, st.integers(0, 1 << 20))
def test_timeout_is_bounded_and_covers_the_last_step_of_that_size(
    known: list[tuple[int, float]], positions: int
) -> None:
    watchdog = StepWatchdog()
    for size, seconds in known:
        watchdog.record(size, seconds)
    limit = watchdog.timeout_s(positions)
    assert MIN_TIMEOUT_S <= limit <= MAX_TIMEOUT_S
    latest = {size.bit_length(): seconds for size, seconds in known if size}
    usual = latest.get(max(1, positions).bit_length(), 0.0)
    assert limit >= min(usual * TIMEOUT_FACTOR, MAX_TIMEOUT_S)


@given(steps, st.integers(1, 1 << 20), st.integers(1, 1 << 20))
def test_extrapolated_timeout_is_monotonic_in_step_size(
    known: list[tuple[int, float]], one: int, other: int
) -> None:
    watchdog = StepWatchdog()
    sizes = {one.bit_length(), other.bit_length()}
    for size, seconds in known:
        if size.bit_length() not in sizes and size.bit_length() < min(sizes):
            watchdog.record(size, seconds)
    small, large = sorted((one, other))
    assert watchdog.timeout_s(small) <= watchdog.timeout_s(large)
