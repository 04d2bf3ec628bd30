"""When a node leaves a model to others."""

from hypothesis import given
from hypothesis import strategies as st

from pxd.serving.pipeline.crash_loop import (
    FAILED_LOADS,
    FAILURES,
    PAUSES_S,
    RESET_AFTER_S,
    WITHIN_S,
    CrashLoopBackoff,
)


def fail(backoff: CrashLoopBackoff, times: int, start: float, every: float = 1.0) -> float:
    """Returns when it failed last."""
    for number in range(times):
        backoff.failed("m", start + number * every, "killed")
    return start + (times - 1) * every


def models(backoff: CrashLoopBackoff, now: float) -> list[str]:
    return [each.model for each in backoff.quarantined(now)]


def test_failures_that_are_close_together_count() -> None:
    backoff = CrashLoopBackoff()
    now = fail(backoff, FAILURES - 1, 0.0)
    backoff.failed("other", now, "killed")
    assert models(backoff, now) == []
    backoff.failed("m", now, "killed")
    assert models(backoff, now) == ["m"]
    [quarantined] = backoff.quarantined(now)
    assert quarantined.reason == "it keeps failing: killed; paused for 1 min"


def test_failures_that_are_far_apart_do_not() -> None:
    backoff = CrashLoopBackoff()
    assert models(backoff, fail(backoff, 50, 0.0, every=WITHIN_S / (FAILURES - 1) + 1)) == []


def test_fewer_loads_are_enough_since_each_may_take_minutes_to_fail() -> None:
    backoff = CrashLoopBackoff()
    for number in range(FAILED_LOADS):
        now = number * 0.4 * WITHIN_S
        assert models(backoff, now) == []
        backoff.failed("m", now, "no such file", FAILED_LOADS)
    assert models(backoff, now) == ["m"]


def test_the_pause_grows_and_begins_anew_after_a_good_time() -> None:
    backoff, now, pauses = CrashLoopBackoff(), 0.0, []
    for _ in range(6):
        began = fail(backoff, FAILURES, now)
        now = began
        while models(backoff, now):
            now += 1.0
        pauses.append(now - began)
    assert pauses == [*PAUSES_S, PAUSES_S[-1], PAUSES_S[-1]]
    now = fail(backoff, FAILURES, now + RESET_AFTER_S + 1)
    assert models(backoff, now + PAUSES_S[0] - 1) == ["m"]
    assert models(backoff, now + PAUSES_S[0]) == []


def test_failures_during_the_pause_do_not_make_it_longer() -> None:
    backoff = CrashLoopBackoff()
    now = fail(backoff, FAILURES, 0.0)
    fail(backoff, 20, now)
    assert models(backoff, now + PAUSES_S[0]) == []


def test_a_person_may_end_the_pause() -> None:
    backoff = CrashLoopBackoff()
    now = fail(backoff, FAILURES, 0.0)
    backoff.reset()
    assert models(backoff, now) == []
    fail(backoff, FAILURES - 1, now)
    assert models(backoff, now + FAILURES) == []


@given(st.lists(st.floats(0, 2000), min_size=1, max_size=400))
def test_however_it_fails_the_plan_changes_seldom(gaps: list[float]) -> None:
    backoff, now, changes, before = CrashLoopBackoff(), 0.0, 0, False
    for gap in gaps:
        now += gap
        if not backoff.quarantined(now):
            backoff.failed("m", now, "x" * 5000)
        quarantined = bool(backoff.quarantined(now))
        changes += quarantined and not before
        before = quarantined
        assert all(len(each.reason) <= 300 for each in backoff.quarantined(now))
    assert changes <= len(PAUSES_S) + now / PAUSES_S[1]


def test_a_machine_that_returns_ends_only_the_pauses_for_missing_files() -> None:
    backoff = CrashLoopBackoff()
    backoff.failed("elsewhere", 0, "no other node offers it", threshold=1, lacks_files=True)
    backoff.failed("crashing", 0, "its engine died", threshold=1)
    assert len(backoff.quarantined(1)) == 2
    backoff.member_joined()
    assert [entry.model for entry in backoff.quarantined(1)] == ["crashing"]
