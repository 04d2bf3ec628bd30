"""When a node leaves a model to others."""

from hypothesis import given
from hypothesis import strategies as st

from pxd.serving.pipeline.crash_loop import (
    FAILURE_WINDOW_S,
    MAX_CRASHES,
    MAX_FAILED_LOADS,
    QUARANTINE_DURATIONS_S,
    RESET_AFTER_S,
    CrashLoopBackoff,
)


def fail(backoff: CrashLoopBackoff, times: int, start: float, every: float = 1.0) -> float:
    """Returns when it failed last."""
    for number in range(times):
        backoff.record_failure("m", start + number * every, "killed")
    return start + (times - 1) * every


def models(backoff: CrashLoopBackoff, now: float) -> list[str]:
    return [each.model for each in backoff.get_quarantines(now)]


def test_max_crashes_within_window_quarantine_the_model() -> None:
    backoff = CrashLoopBackoff()
    now = fail(backoff, MAX_CRASHES - 1, 0.0)
    backoff.record_failure("other", now, "killed")
    assert models(backoff, now) == []
    backoff.record_failure("m", now, "killed")
    assert models(backoff, now) == ["m"]
    [quarantined] = backoff.get_quarantines(now)
    assert quarantined.reason == "it keeps failing: killed; paused for 1 min"


def test_failures_spread_beyond_window_do_not_quarantine() -> None:
    backoff = CrashLoopBackoff()
    assert (
        models(backoff, fail(backoff, 50, 0.0, every=FAILURE_WINDOW_S / (MAX_CRASHES - 1) + 1))
        == []
    )


def test_max_failed_loads_within_window_quarantine_the_model() -> None:
    backoff = CrashLoopBackoff()
    for number in range(MAX_FAILED_LOADS):
        now = number * 0.4 * FAILURE_WINDOW_S
        assert models(backoff, now) == []
        backoff.record_failure("m", now, "no such file", MAX_FAILED_LOADS)
    assert models(backoff, now) == ["m"]


def test_quarantine_duration_grows_and_resets_after_healthy_period() -> None:
    backoff, now, pauses = CrashLoopBackoff(), 0.0, []
    for _ in range(6):
        began = fail(backoff, MAX_CRASHES, now)
        now = began
        while models(backoff, now):
            now += 1.0
        pauses.append(now - began)
    assert pauses == [
        *QUARANTINE_DURATIONS_S,
        QUARANTINE_DURATIONS_S[-1],
        QUARANTINE_DURATIONS_S[-1],
    ]
    now = fail(backoff, MAX_CRASHES, now + RESET_AFTER_S + 1)
    assert models(backoff, now + QUARANTINE_DURATIONS_S[0] - 1) == ["m"]
    assert models(backoff, now + QUARANTINE_DURATIONS_S[0]) == []


def test_failures_during_quarantine_do_not_extend_it() -> None:
    backoff = CrashLoopBackoff()
    now = fail(backoff, MAX_CRASHES, 0.0)
    fail(backoff, 20, now)
    assert models(backoff, now + QUARANTINE_DURATIONS_S[0]) == []


def test_reset_clears_quarantine_and_failure_count() -> None:
    backoff = CrashLoopBackoff()
    now = fail(backoff, MAX_CRASHES, 0.0)
    backoff.reset()
    assert models(backoff, now) == []
    fail(backoff, MAX_CRASHES - 1, now)
    assert models(backoff, now + MAX_CRASHES) == []


@given(st.lists(st.floats(0, 2000), min_size=1, max_size=400))
def test_quarantine_rate_is_bounded_for_any_failure_timing(gaps: list[float]) -> None:
    backoff, now, changes, before = CrashLoopBackoff(), 0.0, 0, False
    for gap in gaps:
        now += gap
        if not backoff.get_quarantines(now):
            backoff.record_failure("m", now, "x" * 5000)
        quarantined = bool(backoff.get_quarantines(now))
        changes += quarantined and not before
        before = quarantined
        assert all(len(each.reason) <= 300 for each in backoff.get_quarantines(now))
    assert changes <= len(QUARANTINE_DURATIONS_S) + now / QUARANTINE_DURATIONS_S[1]


def test_on_member_joined_lifts_only_quarantines_for_missing_files() -> None:
    backoff = CrashLoopBackoff()
    backoff.record_failure("elsewhere", 0, "no other node offers it", threshold=1, lacks_files=True)
    backoff.record_failure("crashing", 0, "its engine died", threshold=1)
    assert len(backoff.get_quarantines(1)) == 2
    backoff.on_member_joined()
    assert [entry.model for entry in backoff.get_quarantines(1)] == ["crashing"]
