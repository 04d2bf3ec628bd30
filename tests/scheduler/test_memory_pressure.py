"""Steps that a stage has no memory for are tried again in smaller ones."""

import pytest

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.memory_pressure import MIN_STEP_TOKENS, RECOVERY_STEPS, MemoryPressure
from pxd.scheduler.scheduler import Scheduler
from tests.scheduler.configs import scheduler_config
from tests.scheduler.failed_steps import fail_step
from tests.scheduler.pipeline import Pipeline, answer, request


def make_scheduler(**options: int) -> Scheduler:
    return Scheduler(scheduler_config(kv_tokens=1 << 14, **options))


class Cramped:
    """A pipeline whose stages have memory for steps of `most` positions and `crowd` requests."""

    def __init__(self, most: int, crowd: int = 1000) -> None:
        self.most, self.crowd = most, crowd
        self.pipeline = Pipeline()
        self.answers: dict[int, list[int]] = {}
        self.failed: list[int] = []
        self.refused: list[PlannedStep] = []

    def has_memory(self, step: PlannedStep, scheduler: Scheduler) -> bool:
        return len(step.tokens) <= self.most and scheduler.num_running <= self.crowd

    def run(self, scheduler: Scheduler) -> None:
        while (step := scheduler.schedule()) is not None:
            sampled = self.pipeline.run(step)
            if not self.has_memory(step, scheduler):
                self.refused.append(step)
                self.failed += fail_step(scheduler, step.number, out_of_memory=True)
                continue
            for result in scheduler.step_done(step.number, sampled):
                self.answers.setdefault(result.request_id, []).extend(result.tokens)


def test_shrink_lowers_max_tokens_first_then_max_running() -> None:
    pressure = MemoryPressure(4096, 256)
    seen = []
    positions, running = 4096, 8
    while pressure.shrink(positions, running):
        seen.append((pressure.max_tokens, pressure.max_running))
        positions, running = min(positions, pressure.max_tokens), min(running, pressure.max_running)
    assert seen == [
        (1024, 256),
        (256, 256),
        (64, 256),
        (MIN_STEP_TOKENS, 256),
        (MIN_STEP_TOKENS, 4),
        (MIN_STEP_TOKENS, 2),
        (MIN_STEP_TOKENS, 1),
    ]


def test_two_oom_steps_of_the_same_size_shrink_max_tokens_once() -> None:
    pressure = MemoryPressure(4096, 256)
    assert pressure.shrink(4096, 8)
    assert pressure.shrink(4096, 8)
    assert pressure.max_tokens == 1024


def test_max_tokens_recovers_with_exponential_backoff() -> None:
    pressure = MemoryPressure(4096, 256)
    pressure.shrink(4096, 8)
    waits = []
    for _ in range(3):
        steps = 0
        while pressure.max_tokens < 4096:
            pressure.record_success()
            steps += 1
        waits.append(steps)
        pressure.shrink(4096, 8)
    assert waits == [4 * RECOVERY_STEPS, 8 * RECOVERY_STEPS, 16 * RECOVERY_STEPS]


@pytest.mark.parametrize("flights", [1, 3])
def test_all_requests_complete_correctly_after_oom_retries(flights: int) -> None:
    scheduler, cramped = make_scheduler(max_in_flight=flights), Cramped(70)
    prompts = {number: [number + 1] * (40 + 37 * number) for number in range(8)}
    for number, tokens in prompts.items():
        scheduler.add(request(number, tokens, 12))
    cramped.run(scheduler)
    assert cramped.failed == []
    assert cramped.answers == {n: answer(tokens, 12) for n, tokens in prompts.items()}
    assert scheduler.kv_cache.pool.num_used == 0
    assert len(cramped.refused) < 6


def test_concurrency_is_reduced_if_smaller_steps_still_hit_oom() -> None:
    scheduler, cramped = make_scheduler(), Cramped(4096, crowd=3)
    prompts = {number: [number + 1] * 30 for number in range(10)}
    for number, tokens in prompts.items():
        scheduler.add(request(number, tokens, 12))
    cramped.run(scheduler)
    assert cramped.failed == []
    assert cramped.answers == {n: answer(tokens, 12) for n, tokens in prompts.items()}


def test_a_request_that_never_fits_in_memory_fails_and_the_others_do_not() -> None:
    scheduler, cramped = make_scheduler(), Cramped(4096)
    prompts = {number: [number + 1] * 30 for number in range(4)}
    for number, tokens in prompts.items():
        scheduler.add(request(number, tokens, 12))
    cramped.has_memory = lambda step, _: all(row.request_id != 2 for row in step.rows)  # type: ignore[method-assign]
    cramped.run(scheduler)
    assert cramped.failed == [2]
    assert cramped.answers == {n: answer(tokens, 12) for n, tokens in prompts.items() if n != 2}
    assert scheduler.kv_cache.pool.num_used == 0


def test_schedule_after_oom_waits_for_all_in_flight_steps() -> None:
    scheduler = make_scheduler(max_in_flight=3, step_tokens=100, prefill_chunk=100)
    pipeline = Pipeline()
    scheduler.add(request(1, [3] * 290, 4))
    steps = [scheduler.schedule() for _ in range(3)]
    assert all(step is not None and step.rows[0].request_id == 1 for step in steps)
    results = [pipeline.run(step) for step in steps if step is not None]
    assert scheduler.step_done(0, results[0]) == []
    assert fail_step(scheduler, 1, out_of_memory=True) == []
    assert scheduler.schedule() is None
    # The stage does not know the request any more: that is no failure of its own.
    assert scheduler.step_failed(2, (1,)) == []
    again = scheduler.schedule()
    assert again is not None
    assert again.releases == [1]
    assert [new_request.request_id for new_request in again.new_requests] == [1]
    assert len(again.tokens) == 16


def test_reopened_request_restarts_if_step_with_its_release_fails() -> None:
    """A step that releases both fails, while the next one has opened one of them again."""
    scheduler, pipeline = make_scheduler(max_in_flight=2, step_tokens=64), Pipeline()
    prompts = {number: [number + 1] * 17 for number in range(2)}
    for number, tokens in prompts.items():
        scheduler.add(request(number, tokens, 3))
    answers: dict[int, list[int]] = {0: [], 1: []}
    first = scheduler.schedule()
    assert first is not None
    pipeline.run(first)
    assert fail_step(scheduler, first.number, out_of_memory=True) == []
    again, behind = scheduler.schedule(), scheduler.schedule()
    assert again is not None
    assert behind is not None
    assert set(again.releases) == {0, 1}
    assert len(behind.new_requests) == 1
    pipeline.run(again)
    sampled = pipeline.run(behind)
    assert fail_step(scheduler, again.number, out_of_memory=True) == []
    scheduler.step_done(behind.number, sampled)
    while (step := scheduler.schedule()) is not None:
        for result in scheduler.step_done(step.number, pipeline.run(step)):
            answers[result.request_id] += result.tokens
    assert answers == {number: answer(tokens, 3) for number, tokens in prompts.items()}
