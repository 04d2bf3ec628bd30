"""What the planner promises of a pipeline, against the head on it, in virtual time."""

import heapq
from collections.abc import Sequence

import pytest

from pxd.planning.estimate import estimate_pipeline
from pxd.planning.links import Link
from pxd.planning.model import DeviceOffer, ModelCost
from pxd.planning.problem import Problem
from pxd.planning.result import PlanInputs, RequestMix
from pxd.planning.workload import WorkloadTimer
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.scheduler import NO_LIMITS, Scheduler
from pxd.wire import SampledToken
from tests.pipeline.driven_head import DrivenHead
from tests.planning.clusters import SETTINGS
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import Pipeline, request

pytestmark = pytest.mark.slow

GIB = 1 << 30
LAYERS = 24
PROMPT, OUTPUT = 64, 200


def problem(stages: int, rtt: float, speeds: Sequence[float]) -> Problem:
    nodes = [f"n{place}" for place in range(stages)]
    offers = [
        DeviceOffer(id=node, memory=4 * GIB, tflops=speed, bandwidth=20 * speed)
        for node, speed in zip(nodes, speeds, strict=True)
    ]
    links = [Link(a, b, rtt=rtt) for a in nodes for b in nodes if a != b]
    model = ModelCost(
        layer_bytes=(20_000_000,) * LAYERS,
        embedding_bytes=100_000_000,
        lm_head_bytes=100_000_000,
        tied=False,
        kv_bytes_per_token=(1024,) * LAYERS,
        hidden_size=1024,
        splits=tuple(range(1, LAYERS)),
    )
    request_mix = RequestMix(prompt=PROMPT, output=OUTPUT, max_requests=48)
    inputs = PlanInputs(
        model=model,
        offers=tuple(offers),
        settings=SETTINGS,
        links=tuple(links),
        request_mix=request_mix,
    )
    return Problem(inputs)


def tokens_per_s(problem: Problem, order: Sequence[int], ends: Sequence[int], count: int) -> float:
    """Of `count` requests, from when all decode until the first of them ends."""
    hops = problem.hop_seconds(order)
    scheduler = Scheduler(
        scheduler_config(kv_tokens=100_000, max_in_flight=len(order), prefix_cache=False)
    )
    head, model = DrivenHead(scheduler, lambda _: NO_LIMITS).begin(), Pipeline()
    for number in range(count):
        head.add(request(number, range(PROMPT), OUTPUT))
    head.advance()
    free = [0.0] * len(order)
    arrivals: list[tuple[float, int, list[SampledToken]]] = []
    told: list[float] = []
    while True:
        while head.sent:
            step = head.sent.popleft().planned
            arrival = _arrival(problem, order, ends, hops, free, head.now, step)
            heapq.heappush(arrivals, (arrival, step.number, model.run(step)))
        head.now, number, tokens = heapq.heappop(arrivals)
        outputs = head.complete(number, tokens)
        if len(head.answers) == count:
            told += [head.now] * len(outputs)
        if any(output.finish for output in outputs):
            return len(told) / (told[-1] - told[0])


def _arrival(
    problem: Problem,
    order: Sequence[int],
    ends: Sequence[int],
    hops: Sequence[float],
    free: list[float],
    now: float,
    step: PlannedStep,
) -> float:
    """When the tokens of a step that is sent now are back at the head."""
    rows = max(1, len(step.rows))
    for stage, seconds in enumerate(problem.stage_seconds(problem.decode_times(rows), order, ends)):
        now = free[stage] = max(now, free[stage]) + float(seconds)
        now += hops[stage]
    return now


@pytest.mark.parametrize("rtt", [0.0002, 0.02, 0.16])
@pytest.mark.parametrize("speeds", [(1.0,), (1.0, 1.0), (2.0, 1.0, 1.0), (1.0, 1.0, 3.0, 1.0)])
def test_simulated_throughput_is_within_5_percent_of_planner_estimate(
    speeds: tuple[float, ...], rtt: float
) -> None:
    given = problem(len(speeds), rtt, speeds)
    order = range(len(speeds))
    ends = [LAYERS * (place + 1) // len(speeds) for place in order]
    ends = [given.cut_index[end] for end in ends]
    timer = WorkloadTimer(given)
    promised = estimate_pipeline(given, timer, timer.time_pipeline(order, ends))
    reached = tokens_per_s(given, order, ends, promised.requests)
    assert reached == pytest.approx(promised.tokens_per_s, rel=0.05)
