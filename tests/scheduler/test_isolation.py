"""Suspects get steps of their own, and a failed step costs only the requests at fault."""

from msgspec.structs import replace

from pxd.scheduler.isolation import HEAD_START_S, MIN_TOKENS_PER_ATTEMPT, REJOIN_S
from pxd.scheduler.scheduler import Scheduler
from pxd.wire import ImageSpan
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import Pipeline, request


def start(*num_failures: int) -> Scheduler:
    """Return a scheduler with a request for each number of earlier failures."""
    scheduler = Scheduler(scheduler_config(kv_tokens=1 << 14))
    for number, count in enumerate(num_failures):
        scheduler.add(replace(request(number, [number], 100), num_engine_failures=count))
    return scheduler


def run(scheduler: Scheduler, pipeline: Pipeline, num_steps: int) -> list[set[int]]:
    """Return the requests of each step."""
    steps = []
    while len(steps) < num_steps and (step := scheduler.schedule()):
        scheduler.step_done(step.number, pipeline.run(step))
        steps.append({row.request_id for row in step.rows})
    return steps


def test_suspects_take_turns_with_the_others_until_they_are_cleared() -> None:
    scheduler, pipeline = start(0, 0, 1, 2), Pipeline()
    steps = run(scheduler, pipeline, 4 * (MIN_TOKENS_PER_ATTEMPT - 1))
    assert steps == [{0, 1}, {2}, {0, 1}, {3}] * (MIN_TOKENS_PER_ATTEMPT - 1)
    assert run(scheduler, pipeline, 10)[-1] == {0, 1, 2, 3}


def test_suspects_wait_for_less_suspect_requests_only_during_the_head_start() -> None:
    scheduler, pipeline = start(2, 1), Pipeline()
    scheduler.isolation.begin_head_start(0)
    assert (run(scheduler, pipeline, 3), scheduler.next_deadline) == ([], REJOIN_S)
    scheduler.expire(REJOIN_S)
    assert (run(scheduler, pipeline, 3), scheduler.next_deadline) == ([{1}] * 3, HEAD_START_S)
    scheduler.expire(HEAD_START_S)
    assert run(scheduler, pipeline, 2) == [{0}, {1}]


def test_requests_take_turns_within_the_limit_on_rows() -> None:
    scheduler = start(0, 0, 0, 0)
    scheduler.isolation.max_rows = 2
    assert run(scheduler, Pipeline(), 6) == [{0, 1}, {2, 3}] * 3


def test_an_image_goes_before_a_suspect_and_never_beside_it() -> None:
    scheduler, pipeline = start(1), Pipeline()
    step = scheduler.schedule()
    scheduler.add(request(1, [1] * 20, 1, images=(ImageSpan(0, 8, bytes(32)),)))
    assert scheduler.schedule() is None
    assert scheduler.next_image() is None
    scheduler.step_done(step.number, pipeline.run(step))
    assert run(scheduler, pipeline, 1) == []  # The head asks for steps first.
    assert scheduler.next_image().request.request_id == 1
    assert run(scheduler, pipeline, 1) == []
    scheduler.image_cache.finish_job(1)
    assert {0} in run(scheduler, pipeline, 2)
