"""When a stage is checked, what ends its process, and when its KV cache changes."""

import math

import pytest
from msgspec.structs import replace

from pxd.cluster.cache import Cache
from pxd.cluster.reports import StageReport
from pxd.executors.protocol import CacheTarget, ValidationResults
from pxd.planning.model import NO_LAYOUT
from pxd.stages.assignment import list_assignments
from pxd.stages.cache_policy import GROW_POLL_S, CachePolicy
from pxd.stages.stage_life import CHECK_EVERY_S, FaultyStage, StageLife
from tests.serving.harness import ServingCluster

[ASSIGNMENT] = list_assignments(ServingCluster("a").make_plan("a"), "a")
REPORT = StageReport(model="", pipeline="", device=0, start=0, end=2, state="ready")
FIXED = Cache(100, 100)


def load():
    life = StageLife(ASSIGNMENT)
    life.on_load_started()
    life.on_loaded(0)
    return life


def test_only_a_stage_in_use_is_checked_and_one_check_runs_at_a_time():
    life = load()
    assert not life.start_check_if_due(10 * CHECK_EVERY_S)
    life.on_step()
    assert not life.start_check_if_due(CHECK_EVERY_S - 1)
    assert life.start_check_if_due(CHECK_EVERY_S)
    life.on_step()
    assert not life.start_check_if_due(10 * CHECK_EVERY_S)
    life.on_checked("", 100, has_raised=False)
    assert life.start_check_if_due(100 + CHECK_EVERY_S)


@pytest.mark.parametrize(
    ("problem", "has_raised", "kind"),
    [("", False, None), ("CUDA error", True, "error"), ("wrong result", False, "health-check")],
)
def test_health_check_decides_whether_a_failed_step_ends_the_process(problem, has_raised, kind):
    life = load()
    life.on_step_failed(FaultyStage("error", "illegal address"), is_final=False)
    assert life.fault is None
    assert life.start_check_if_due(0)
    life.on_checked(problem, 1, has_raised=has_raised)
    assert (life.fault and life.fault.kind) == kind


def test_validations_are_repeated_until_a_load_has_passed_after_a_corruption():
    life, last = load(), ValidationResults(outcomes={"split": b"ok"})
    life.request_reload("because its files were damaged", corrupt=True)
    life.request_reload("with another KV cache", corrupt=False)
    life.on_process_ended()
    life.on_load_started()
    assert life.choose_reusable(last) == ValidationResults()
    life.on_loaded(1)
    assert (life.choose_reusable(last), life.reload_reason) == (last, None)


def test_cache_that_may_have_grown_is_awaited_when_the_plan_takes_that_back():
    life = load()
    for kv_bytes in (10, 20):
        life.on_cache_fits()
        life.resize(ASSIGNMENT.stage.with_kv_bytes(kv_bytes), 0)
    life.resize(ASSIGNMENT.stage.with_kv_bytes(10), 0)
    assert life.is_over_budget
    life.on_process_ended()
    assert not life.is_over_budget


def test_another_number_of_requests_needs_a_reload():
    layout = replace(NO_LAYOUT, min_requests=4)
    assignment = replace(ASSIGNMENT, stage=replace(ASSIGNMENT.stage, layout=layout))
    assert CachePolicy().decide_resize(assignment, REPORT, {}, 0) == "reload"


def test_fixed_cache_takes_a_larger_layout_or_more_checkpoints_only_when_idle():
    report = replace(REPORT, asked=FIXED, built=FIXED)
    policy = CachePolicy()
    policy.on_building(CacheTarget(host_bytes=10))
    roomy = CacheTarget(host_bytes=30)
    assert policy.decide_rebuild(FIXED, roomy, report, None, 0) == "keep"
    assert policy.next_deadline == math.inf
    assert policy.decide_rebuild(FIXED, roomy, report, 20, 0) == "keep"
    assert policy.decide_rebuild(FIXED, roomy, report, 20, GROW_POLL_S) == "offload-if-idle"
    larger = CacheTarget(layout=replace(NO_LAYOUT, batch=NO_LAYOUT.batch + 1))
    assert policy.decide_rebuild(FIXED, larger, report, None, 0) == "offload-if-idle"
