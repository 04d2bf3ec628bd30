"""Rows share a pass of llama.cpp only where that is cheaper than another pass."""

from collections import deque

import pytest

from pxd.bounds import BACKGROUND_PRIORITY
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.passes import find_pass_starts
from pxd.scheduler.scheduler_config import StepLimits
from pxd.wire import Row
from tests.scheduler.driver import make
from tests.scheduler.pipeline import Pipeline, request

CPU = PassCost(overhead=6, doubling_context=2000)
GPU = PassCost(overhead=150, doubling_context=10_000)


def decodes(count, position):
    return [Row(number, position, 1, 1) for number in range(count)]


def chunk(position, num_tokens):
    return Row(99, position, num_tokens, 0)


@pytest.mark.parametrize(
    ("rows", "cost", "starts"),
    [
        pytest.param([*decodes(8, 250), chunk(0, 64)], CPU, (8,), id="crowd-on-cpu"),
        pytest.param([*decodes(8, 250), chunk(0, 64)], GPU, (), id="crowd-on-gpu"),
        pytest.param([*decodes(1, 500), chunk(30_000, 512)], GPU, (), id="chat-beside-agent"),
        pytest.param([*decodes(1, 30_000), chunk(0, 512)], GPU, (1,), id="agent-decodes"),
        pytest.param([*decodes(16, 30_000), chunk(0, 2)], GPU, (16,), id="decodes-keep-lists"),
        pytest.param(decodes(16, 30_000), CPU, (), id="equal-rows"),
        pytest.param([chunk(4000, 64), chunk(0, 128), chunk(0, 128)], CPU, (1,), id="prompts"),
    ],
)
def test_where_passes_start(rows, cost, starts):
    assert find_pass_starts(rows, cost) == starts


@pytest.mark.parametrize(
    ("batch", "starts", "num_tokens"),
    [pytest.param(512, (1,), 128, id="llama.cpp"), pytest.param(0, (), 127, id="other-engines")],
)
def test_a_chunk_with_its_own_pass_has_whole_tiles(batch, starts, num_tokens):
    scheduler, pipeline = make(batch=batch, pass_cost=CPU), Pipeline()
    scheduler.add(request(0, [1] * 500, 100))
    for _ in range(3):
        step = scheduler.schedule()
        scheduler.step_done(step.number, pipeline.run(step))
    scheduler.add(request(1, [2] * 1000, 1))
    frame, _ = scheduler.schedule(StepLimits(work_budget=150)).to_frame("pipeline", 1)
    assert frame.pass_starts == starts
    assert [row.num_tokens for row in frame.rows] == [1, num_tokens]


def start_crowd(**options):
    """Return a scheduler of two stages, with eight decodes in two steps in flight, and those."""
    scheduler, pipeline = make(in_flight=2, stages=2, **options), Pipeline()
    for number in range(8):
        scheduler.add(request(number, [number + 1] * 250, 1000))
    flying = deque()
    for _ in range(100):
        flying.extend(iter(scheduler.schedule, None))
        step = flying.popleft()
        scheduler.step_done(step.number, pipeline.run(step))
    flying.extend(iter(scheduler.schedule, None))
    assert [len(step.tokens) for step in flying] == [4, 4]
    return scheduler, pipeline, flying


def test_chunks_with_passes_of_their_own_get_steps_and_a_window_of_their_own():
    scheduler, pipeline, flying = start_crowd(batch=512, pass_cost=CPU)
    scheduler.add(request(8, [9] * 256, 1))
    chunks = list(iter(scheduler.schedule, None))
    assert [[row.request_id for row in step.rows] for step in chunks] == [[8], [8]]
    # Decodes that come back go out again at once, although three steps are still in flight.
    scheduler.step_done(flying[0].number, pipeline.run(flying[0]))
    [step] = iter(scheduler.schedule, None)
    assert [row.num_tokens for row in step.rows] == [1] * 4


@pytest.mark.parametrize(
    ("batch", "cost"),
    [pytest.param(512, GPU, id="llama.cpp-on-gpu"), pytest.param(0, CPU, id="other-engines")],
)
def test_a_chunk_that_can_share_the_decodes_pass_waits_for_their_step(batch, cost):
    scheduler, pipeline, flying = start_crowd(batch=batch, pass_cost=cost)
    scheduler.add(request(8, [9] * 2000, 1))
    assert scheduler.schedule() is None
    scheduler.step_done(flying[0].number, pipeline.run(flying[0]))
    [step] = iter(scheduler.schedule, None)
    assert [row.num_tokens > 1 for row in step.rows] == [False] * 4 + [True]


@pytest.mark.parametrize(("num_responses", "is_apart"), [(1, False), (3, False), (4, True)])
def test_a_few_responses_keep_their_steps_with_the_chunks(num_responses, is_apart):
    scheduler, pipeline, flying = start_crowd(batch=512, pass_cost=CPU)
    for number in range(num_responses, 8):
        scheduler.cancel(number)
    for step in flying:
        scheduler.step_done(step.number, pipeline.run(step))
    scheduler.add(request(8, [9] * 2000, 1))
    steps = list(iter(scheduler.schedule, None))
    assert [step.is_apart for step in steps] == [False] * 2 + [True] * 2 * is_apart


def test_chunks_that_run_apart_still_count_once_the_crowd_has_shrunk():
    scheduler, pipeline, flying = start_crowd(batch=512, pass_cost=CPU)
    scheduler.add(request(8, [9] * 2000, 1))
    assert len(list(iter(scheduler.schedule, None))) == 2
    for number in range(3, 8):
        scheduler.cancel(number)
    for step in flying:
        scheduler.step_done(step.number, pipeline.run(step))
    rows = [row for step in iter(scheduler.schedule, None) for row in step.rows]
    assert sorted(row.request_id for row in rows) == [0, 1, 2]


@pytest.mark.parametrize(("num_chats", "is_apart"), [(0, True), (1, False), (4, True)])
def test_a_batch_job_does_not_make_a_lone_chat_part_of_a_crowd(num_chats, is_apart):
    scheduler, pipeline = make(in_flight=2, stages=2, batch=512, pass_cost=CPU), Pipeline()
    for number in range(8):
        priority = 0 if number < num_chats else BACKGROUND_PRIORITY
        scheduler.add(request(number, [number + 1] * 250, 1000, priority=priority))
    for _ in range(200):
        for step in list(iter(scheduler.schedule, None)):
            scheduler.step_done(step.number, pipeline.run(step))
    scheduler.add(request(8, [9] * 2000, 1))
    assert any(step.is_apart for step in iter(scheduler.schedule, None)) == is_apart
