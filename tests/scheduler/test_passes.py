"""Rows share a pass of llama.cpp only where that is cheaper than another pass."""

import pytest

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
