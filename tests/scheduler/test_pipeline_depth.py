"""A pipeline has enough steps in flight for its stages and its links, and no more."""

import itertools
import math

import pytest

from pxd.request_options import Score
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.pipeline_depth import has_room_for_step
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.wire import MAX_SCORED, Row, SampledToken
from tests.scheduler.driver import make
from tests.scheduler.pipeline import Pipeline, request

STAGES = 4
CHUNK = 512


def make_scheduler(link: float) -> Scheduler:
    """A chunk takes `link` times as long on a link as in a stage."""
    cost = PassCost(overhead=0, doubling_context=math.inf, link=link)
    return make(1 << 17, STAGES, stages=STAGES, pass_cost=cost, prefill_chunk=CHUNK)


def fill(scheduler: Scheduler) -> list[int]:
    """Send steps until the pipeline is full, and return the tokens of each."""
    limits = StepLimits(measured_overhead=CHUNK)
    return [len(step.tokens) for step in iter(lambda: scheduler.schedule(limits), None)]


def time_chunks(link: float, window: int) -> float:
    """Return the time of 200 chunks, of which `window` are in flight. A stage needs 1 for each."""
    durations = [1, link] * (STAGES - 1) + [1]
    free_at = [0.0] * len(durations)
    returned_at = [0.0] * window
    for index in range(200):
        now = returned_at[index]
        for place, duration in enumerate(durations):
            now = free_at[place] = max(now, free_at[place]) + duration
        returned_at.append(now)
    return returned_at[-1]


@pytest.mark.parametrize("link", [0, 0.1, 0.5, 1, 2, 10])
def test_long_prompt_has_the_fewest_chunks_in_flight_that_reach_full_speed(link: float) -> None:
    scheduler = make_scheduler(link)
    scheduler.add(request(0, range(100_000), 1))
    best_time = time_chunks(link, window=200)
    windows = (size for size in itertools.count(1) if time_chunks(link, size) < best_time + 1e-6)
    assert fill(scheduler) == [CHUNK] * next(windows)


def test_step_that_is_hardly_needed_is_not_sent_ahead_of_a_decode() -> None:
    scheduler = make_scheduler(link=0.1)
    scheduler.add(request(1, [1], 100))
    step = scheduler.schedule()
    assert step is not None
    scheduler.step_done(step.number, Pipeline().run(step))
    scheduler.add(request(0, range(100_000), 1))
    assert len(fill(scheduler)) == STAGES


@pytest.mark.parametrize(("is_decoding", "num_small"), [(False, 12), (True, 3)])
def test_smaller_chunks_count_as_fractions_of_a_step_only_while_nobody_decodes(
    is_decoding: bool, num_small: int
) -> None:
    """Chunks shrink when a response begins, and its next token would wait for a pile of them."""

    def make_step(num_tokens: int) -> PlannedStep:
        rows = [Row(0, 0, num_tokens, 0)]
        return PlannedStep(0, rows, [1] * num_tokens, prompt_work={"owner": num_tokens})

    config = make_scheduler(link=0).config
    steps = [make_step(512), *[make_step(128)] * num_small]
    assert has_room_for_step(steps[:-1], config, is_decoding=is_decoding)
    assert not has_room_for_step(steps, config, is_decoding=is_decoding)


@pytest.mark.parametrize("step_samples", [32, MAX_SCORED])
def test_prompt_with_logprobs_is_not_divided_for_the_stages_to_overlap(step_samples: int) -> None:
    """Each of its chunks waits for the one before, so smaller ones only add round trips."""
    scheduler = make(in_flight=STAGES, stages=STAGES, step_samples=step_samples)
    scheduler.add(request(0, [1], 1000, task=Score((2,) * 999)))
    for _ in range(3):
        step = scheduler.schedule()
        assert step is not None
        assert scheduler.schedule() is None
        [row] = step.rows
        assert row.num_tokens == step_samples
        positions = range(row.position + 1, row.position + 1 + row.num_tokens)
        scheduler.step_done(step.number, [SampledToken(0, at, 2) for at in positions])
