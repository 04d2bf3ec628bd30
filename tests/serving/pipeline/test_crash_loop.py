"""When a node loads a model again after failures, and when it leaves the model to others."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.cluster.engine_failure import EngineFailure, LoadOrder
from pxd.serving.pipeline.crash_loop import MAX_FAILURES, STABLE_AFTER_S, CrashLoopBackoff

CRASH = EngineFailure("crashed", "ben", "llama.cpp", 0, 4, "it was killed by SIGABRT")
NO_MEMORY = replace(CRASH, kind="out-of-memory")
DAY_S = 86_400.0


def fail(
    backoff: CrashLoopBackoff, now: float, failure: EngineFailure = CRASH, **flags: bool
) -> float:
    """Record a failure of the model "m". Return when it may load again."""
    backoff.record_failure("m", LoadOrder("files"), failure, 0, now, **flags)
    return backoff.get_retry_time("m")


def quarantined(backoff: CrashLoopBackoff, now: float) -> list[str]:
    return [quarantine.model for quarantine in backoff.get_quarantines(now)]


@given(st.lists(st.tuples(st.floats(0, 2 * DAY_S), st.floats(0, 590)), min_size=10, max_size=10))
def test_fifth_failure_and_each_later_one_quarantine_however_long_loads_take(
    cycles: list[tuple[float, float]],
) -> None:
    backoff = CrashLoopBackoff()
    now = 0.0
    pauses = []
    for number, (load_s, serving_s) in enumerate(cycles, 1):
        backoff.observe_stages(ready=(), unready=["m"], now=now)
        now += load_s
        backoff.observe_stages(ready=["m"], unready=(), now=now)
        now += serving_s
        backoff.observe_stages(ready=["m"], unready=(), now=now)
        retry_at = fail(backoff, now)
        assert quarantined(backoff, now) == (["m"] if number >= MAX_FAILURES else [])
        assert quarantined(backoff, retry_at) == []
        pauses.append(round(retry_at - now))
        now = retry_at
    assert pauses[MAX_FAILURES - 1 :] == [60, 300, 900, 3600, 3600, 3600]


def test_stages_that_load_together_count_as_one_failure() -> None:
    backoff = CrashLoopBackoff()
    for number in range(MAX_FAILURES - 1):
        for device in range(8):
            backoff.record_failure("m", LoadOrder(), CRASH, device, 0, num_earlier_failures=number)
    assert backoff.count_failures("m") == MAX_FAILURES - 1


@given(st.booleans())
def test_engine_that_is_killed_once_a_day_is_never_quarantined(is_on_demand: bool) -> None:
    backoff = CrashLoopBackoff()
    for day in range(30):
        now = day * DAY_S
        fail(backoff, now, replace(CRASH, kind="killed"))
        assert quarantined(backoff, now) == []
        backoff.observe_stages(ready=["m"], unready=(), now=now + 10)
        if is_on_demand:  # It is unloaded before it has served for ten minutes.
            backoff.observe_stages(ready=(), unready=(), now=now + 310)
        else:
            backoff.observe_stages(ready=["m"], unready=(), now=now + 10 + STABLE_AFTER_S)


def test_healthy_stage_does_not_reset_the_count_of_another_on_the_same_node() -> None:
    backoff = CrashLoopBackoff()
    for number in range(MAX_FAILURES):
        now = number * 2 * STABLE_AFTER_S
        backoff.observe_stages(ready=["m"], unready=["m"], now=now - STABLE_AFTER_S)
        backoff.observe_stages(ready=["m"], unready=["m"], now=now)
        fail(backoff, now)
    assert quarantined(backoff, now) == ["m"]


def test_failures_during_a_quarantine_do_not_extend_it() -> None:
    backoff = CrashLoopBackoff()
    assert fail(backoff, 0, is_final=True) == fail(backoff, 30) == 60


def test_quarantine_reports_the_original_failure_rather_than_a_fallbacks() -> None:
    backoff = CrashLoopBackoff()
    fail(backoff, 0)
    fail(backoff, 1, NO_MEMORY, used_fallback=True, is_final=True)
    assert [quarantine.failure for quarantine in backoff.get_quarantines(1)] == [CRASH]


def test_freed_memory_allows_one_more_load_only_if_memory_ran_out() -> None:
    for failure, after_the_game in ((NO_MEMORY, []), (CRASH, ["m"])):
        backoff = CrashLoopBackoff()
        fail(backoff, 0, failure, is_final=True)
        for now, free_share in enumerate((0.9, 0.4, 0.41, 0.39)):
            backoff.observe_memory("m", [free_share], now)
            assert quarantined(backoff, now) == ["m"]
        backoff.observe_memory("m", [0.9], 10)
        assert quarantined(backoff, 10) == after_the_game
        fail(backoff, 11, failure)
        backoff.observe_memory("m", [0.9], 12)
        assert quarantined(backoff, 12) == ["m"]


def test_other_files_begin_a_new_series() -> None:
    backoff = CrashLoopBackoff()
    fail(backoff, 0, is_final=True)
    backoff.forget_superseded(lambda _, order: order.revision != "files")
    assert quarantined(backoff, 1) == ["m"]
    backoff.forget_superseded(lambda _, order: order.revision != "new files")
    assert (quarantined(backoff, 1), backoff.count_failures("m")) == ([], 0)
