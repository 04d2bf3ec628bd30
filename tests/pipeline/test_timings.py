"""Running statistics: what counts as a sample, and when a stage counts as slow."""

import math
import random
import statistics
from collections.abc import Sequence

import msgspec
import pytest

from pxd.cluster.records import MAX_LINKS, NodeRecord
from pxd.cluster.reports import StageReport
from pxd.pipeline.running_median import RunningMedian
from pxd.pipeline.timings import MAX_STALLED_S, STALLED_FACTOR, STALLED_S, PipelineTimings
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.requests import Generated
from pxd.stages.stage_timings import StageTimings
from pxd.wire import Row

DECODE = (Row(1, 7, 1, 1),)


def prefill(count: int, request: int = 1) -> Row:
    return Row(request, 0, count, 0)


def decode(request: int) -> Row:
    return Row(request, 7, 1, 1)


def median(
    samples: Sequence[float], *, warm_up: int = 0, needed: int = 1, window: int = 5
) -> float:
    running = RunningMedian(num_warmup=warm_up, min_samples=needed, window=window)
    for sample in samples:
        running.add(sample)
    return running.value


def test_running_median_returns_lower_median_of_samples() -> None:
    assert median([3, 1, 2]) == 2
    assert median([1, 1, 1, 900, 900]) == 1
    assert median([4, 2]) == 2


def test_running_median_drops_samples_outside_window() -> None:
    assert median([1] * 5 + [8] * 3) == 8


def test_running_median_skips_warmup_and_is_zero_below_min_samples() -> None:
    assert median([9, 9, 1, 1], warm_up=2, needed=3) == 0
    assert median([9, 9, 1, 1, 1], warm_up=2, needed=3) == 1


@pytest.mark.parametrize(
    ("rows", "decode_s", "prefill_s"),
    [
        (DECODE, 0.512, 0),
        ((Row(1, 7, 1, 0),), 0, 0),
        ((decode(1), decode(2)), 0, 0),
        ((prefill(63),), 0, 0),
        ((prefill(64),), 0, 0.008),
        ((prefill(500), *(decode(i) for i in range(12))), 0, 0.001),
        ((prefill(64), *(decode(i) for i in range(17))), 0, 0),
        ((prefill(64, 1), prefill(64, 2)), 0, 0),
        ((), 0, 0),
    ],
)
def test_stage_speeds_sample_only_single_decodes_and_large_prefills(
    rows: tuple[Row, ...], decode_s: float, prefill_s: float
) -> None:
    timings = StageTimings()
    for _ in range(40):
        timings.record_step(rows, 0.512)
    assert timings.speeds.decode_s == decode_s
    assert timings.speeds.prefill_s == prefill_s


class Session:
    """A pipeline whose steps take as long as the test says."""

    def __init__(self) -> None:
        self.timings = PipelineTimings(PassCost(overhead=0))
        self.now = 100.0
        self.step = 0

    def run(self, rows: tuple[Row, ...], seconds: float, *tokens_of: int) -> None:
        """One step, alone in flight, that brings a token for each request of `tokens_of`."""
        self.timings.on_step_sent(self.step, rows, self.now)
        self.now += seconds
        results = [Generated(request, (5,), None) for request in tokens_of]
        self.timings.on_step_returned(self.step, results, self.now)
        self.step += 1


def test_estimate_work_follows_completion_rate_of_prefill_steps() -> None:
    session = Session()
    for _ in range(5):
        session.run((prefill(8), *(decode(number) for number in range(40))), 4.0)
        session.run((Row(1, 7, 32, 32),), 4.0)  # draft tokens
    assert session.timings.estimate_work(1.0) == 0
    for _ in range(4):
        session.run((prefill(100),), 0.5)
    assert session.timings.estimate_work(0.25) == pytest.approx(50)
    # Steps that follow each other closely were under way at the same time.
    first = session.step
    for step in range(first, first + 12):
        session.timings.on_step_sent(step, (prefill(100),), session.now)
    for step in range(first, first + 12):
        session.now += 0.1
        session.timings.on_step_returned(step, [], session.now)
    assert session.timings.estimate_work(0.25) == pytest.approx(250)


def test_estimate_work_is_unaffected_by_outlier_or_long_context_step() -> None:
    session = Session()
    for position, seconds in ((0, 1.0), (0, 1.0), (0, 9.0), (0, 1.0), (4096, 2.0)):
        session.run((Row(1, position, 100, 0),), seconds)
    assert session.timings.estimate_work(1.0) == pytest.approx(100)


def test_decode_step_time_samples_single_request_steps_after_warmup() -> None:
    session = Session()
    for _ in range(4):
        session.run(DECODE, 30.0, 1)
    for _ in range(15):
        session.run(DECODE, 0.5, 1)
        session.run((decode(1), decode(2)), 3.0, 1, 2)
    assert session.timings.decode_step_time.value == 0
    session.run(DECODE, 0.5, 1)
    assert session.timings.decode_step_time.value == 0.5


def test_decode_step_time_ignores_speculative_and_overlapping_steps() -> None:
    timings = PipelineTimings(PassCost(overhead=0))
    for step in range(0, 90, 3):
        timings.on_step_sent(step, (Row(1, 8, 5, 5),), step)
        timings.on_step_returned(step, [], step + 0.5)
        timings.on_step_sent(step + 1, DECODE, step + 1.0)
        timings.on_step_sent(step + 2, DECODE, step + 1.0)
        timings.on_step_returned(step + 1, [], step + 2.0)
        timings.on_step_returned(step + 2, [], step + 3.0)
    assert timings.decode_step_time.value == 0


def test_ttft_is_not_sampled_from_concurrent_requests() -> None:
    session = Session()
    for request in range(0, 20, 2):
        session.timings.on_request_submitted(request, 100, session.now, alone=True)
        session.timings.on_request_submitted(request + 1, 100, session.now, alone=False)
        session.run((decode(request), decode(request + 1)), 1.0, request, request + 1)
    assert session.timings.speed.summarize().ttft_s == 0


def test_tokens_per_s_excludes_idle_time() -> None:
    session = Session()
    for _ in range(30):
        session.run(DECODE, 0.5, 1)
        session.now += 3600
    assert session.timings.speed.summarize().tokens_per_s == pytest.approx(2.0)


def test_tokens_per_s_counts_time_of_overlapping_steps_once() -> None:
    timings = PipelineTimings(PassCost(overhead=0))
    timings.on_step_sent(0, DECODE, 0.0)
    for step in range(40):
        timings.on_step_sent(step + 1, DECODE, step + 0.5)
        timings.on_step_returned(step, [Generated(step, (5, 6), None)], step + 1.0)
    assert timings.speed.summarize().tokens_per_s == pytest.approx(2.0)


def learned() -> PipelineTimings:
    timings = PipelineTimings(PassCost(overhead=0))
    for step, (rows, seconds) in enumerate(((DECODE, 0.1), ((prefill(1024),), 2.0))):
        timings.on_step_sent(step, rows, step * 10.0)
        timings.on_step_returned(step, [], step * 10.0 + seconds)
    return timings


def test_first_step_is_stalled_only_after_max_stalled_s() -> None:
    timings = PipelineTimings(PassCost(overhead=0))
    assert not timings.is_stalled(1000.0)
    timings.on_step_sent(0, DECODE, 0.0)
    assert not timings.is_stalled(MAX_STALLED_S)
    assert timings.is_stalled(MAX_STALLED_S + 1)


def test_is_stalled_threshold_scales_with_measured_step_time() -> None:
    for rows, limit in ((DECODE, STALLED_S), ((prefill(1024),), 2.0 * STALLED_FACTOR)):
        timings = learned()
        timings.on_step_sent(7, rows, 100.0)
        assert not timings.is_stalled(100.0 + 0.9 * limit)
        assert timings.is_stalled(100.0 + 1.1 * limit)
        timings.on_step_failed(7)
        assert not timings.is_stalled(1000.0)


def test_pipelined_chunk_does_not_lower_stall_threshold_of_lone_chunk() -> None:
    timings = PipelineTimings(PassCost(overhead=0))
    timings.on_step_sent(0, (prefill(1024),), 0.0)
    timings.on_step_sent(1, (prefill(400),), 0.0)
    timings.on_step_returned(0, [], 12.0)
    timings.on_step_returned(1, [], 12.5)
    timings.on_step_sent(2, (prefill(400),), 100.0)
    assert not timings.is_stalled(106.0)


def test_stall_timer_restarts_when_previous_step_returns() -> None:
    timings = learned()
    for step in (7, 8):
        timings.on_step_sent(step, DECODE, 100.0)
    timings.on_step_returned(7, [], 100.0 + 0.9 * STALLED_S)
    assert not timings.is_stalled(100.0 + 1.8 * STALLED_S)
    assert timings.num_in_flight == 1


def work(timings: StageTimings, factor: float, seconds: float = 60.0) -> None:
    """Decode steps that usually take 50 ms."""
    for _ in range(int(seconds / 0.05 / factor)):
        timings.record_step(DECODE, 0.05 * factor)


def test_a_stage_is_slow_while_steps_take_far_longer_than_usual() -> None:
    timings = StageTimings()
    work(timings, 1.0)
    work(timings, 1.5)
    assert timings.slowdown == 0
    work(timings, 6.0)
    assert timings.slowdown == pytest.approx(4.0, rel=0.3)
    # It is well again only when it is nearly as fast as before, and nobody gets used to it.
    work(timings, 2.5)
    assert timings.slowdown > 0
    work(timings, 20.0, 86400)
    assert timings.slowdown > 3
    assert timings.speeds.decode_s < 0.11
    work(timings, 1.1)
    assert timings.slowdown == 0


def test_slowdown_ignores_a_single_long_step() -> None:
    timings = StageTimings()
    work(timings, 1.0)
    for pause in (5.0, 25.0, 300.0):
        timings.record_step(DECODE, pause)
        work(timings, 1.0, 30)
        assert timings.slowdown == 0


def test_larger_steps_and_longer_contexts_do_not_count_as_slowdown() -> None:
    timings = StageTimings()
    work(timings, 1.0)
    for position in range(0, 200_000, 2000):
        for _ in range(10):
            timings.record_step((Row(1, position, 1, 1),), 0.05 + position / 40_000)
            timings.record_step((Row(1, position, 2048, 0),), 2.0)
    assert timings.slowdown == 0


def test_node_record_without_links_or_speeds_decodes_with_defaults() -> None:
    stage = {"model": "m", "pipeline": "p", "start": 0, "end": 1, "state": "ready"}
    old = msgspec.msgpack.encode({"id": "a", "name": "a", "stages": [stage]})
    record = msgspec.msgpack.decode(old, type=NodeRecord)
    assert record.links == ()
    assert record.stages == (StageReport(model="m", pipeline="p", start=0, end=1, state="ready"),)


@pytest.mark.parametrize(
    "rtts", [[["b", 0.1]] * (MAX_LINKS + 1), [["b", -1.0]], [["b", math.nan]], [["", 0.1]]]
)
def test_node_record_rejects_invalid_or_too_many_links(rtts: list[list[object]]) -> None:
    data = msgspec.msgpack.encode({"id": "a", "name": "a", "links": rtts})
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(data, type=NodeRecord)


def test_running_median_is_that_of_its_latest_samples():
    rng = random.Random(0)
    median, samples = RunningMedian(num_warmup=0, min_samples=1, window=8), []
    for _ in range(200):
        samples.append(rng.randrange(10))
        median.add(samples[-1])
        assert median.value == statistics.median_low(samples[-8:])
