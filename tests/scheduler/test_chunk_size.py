"""A prompt that runs alone, in virtual time, on stages whose steps take a + b * tokens."""

from collections import deque
from typing import Any

import pytest

from pxd.pipeline.step_limits import compute_step_limits
from pxd.pipeline.timings import PipelineTimings
from pxd.request_options import Generate, Score, Task
from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHashes
from pxd.scheduler.chunk_size import MAX_STEP_S, PassCost
from pxd.scheduler.chunked_prefill import choose_prefill_work
from pxd.scheduler.requests import Sequence
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.wire import SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import request

pytestmark = pytest.mark.slow

MAX_CHUNK = 2048
MACHINES = {
    "cpu": (0.1, 12e-3),
    "mac": (0.15, 8e-3),
    "mac with experts": (0.4, 1.5e-3),
    "4090": (0.2, 0.5e-3),
    "spark": (1.25, 1.44e-3),
}
"""Seconds for a step of the whole model, and for each of its tokens."""


class Simulation:
    """A head's scheduler, timings and limits, in a session that has just begun."""

    def __init__(
        self, machine: str, stages: int, slow_step: int | None = None, **cache: Any
    ) -> None:
        self.a, self.b = MACHINES[machine]
        self.slow_step = slow_step
        config = scheduler_config(
            kv_tokens=1 << 16,
            stages=stages,
            max_in_flight=stages,
            pass_cost=PassCost(self.a / self.b, doubling_context=1e9),
            **{"prefix_cache": False} | cache,
        )
        self.scheduler, self.timings = Scheduler(config), PipelineTimings(config.pass_cost)
        self.free_at, self.in_flight = [0.0] * stages, deque()
        self.now = self.longest = 0.0
        self.chunks: list[int] = []

    def until_token_of(self, number: int) -> list[int]:
        """Returns the requests that got tokens meanwhile, once for each."""
        served: list[int] = []
        while number not in served:
            while step := self.scheduler.schedule(
                compute_step_limits(
                    self.timings,
                    self.scheduler,
                    speculate="off",
                    stores="all",
                )
            ):
                self.chunks += (row.num_tokens for row in step.rows)
                self.timings.on_step_sent(step.number, step.rows, self.now)
                seconds, done = bool(step.rows) * self.a + self.b * len(step.tokens), self.now
                seconds *= 3 if step.number == self.slow_step else 1
                self.longest = max(self.longest, seconds)
                for stage, free_at in enumerate(self.free_at):
                    self.free_at[stage] = done = max(done, free_at) + seconds / len(self.free_at)
                self.in_flight.append((step, done))
            step, self.now = self.in_flight.popleft()
            rows = (row for row in step.rows if row.num_samples)
            sampled = [
                SampledToken(row.request_id, row.position + row.num_tokens, 1) for row in rows
            ]
            seconds = self.timings.get_step_seconds(step.number, self.now)
            results = self.scheduler.step_done(step.number, sampled, seconds)
            self.timings.on_step_returned(
                step.number, results, self.now, running=self.scheduler.num_running
            )
            served += (result.request_id for result in results)
        return served

    def prompt_s(self, tokens: int) -> float:
        self.scheduler.add(request(0, range(tokens), 1))
        self.until_token_of(0)
        return self.now


def with_fixed_chunks(machine: str, stages: int, prompt: int, chunk: int) -> float:
    """The time to the first token: the prompt but its last token, and then that."""
    (a, b), free_at = MACHINES[machine], [0.0] * stages
    for count in (*(min(chunk, prompt - 1 - at) for at in range(0, prompt - 1, chunk)), 1):
        done = 0.0
        for stage in range(stages):
            free_at[stage] = done = max(done, free_at[stage]) + (a + b * count) / stages
    return done


@pytest.mark.parametrize("stages", [1, 2, 3])
@pytest.mark.parametrize("machine", MACHINES)
def test_adaptive_chunking_is_within_10_percent_of_best_fixed_chunk(
    machine: str, stages: int
) -> None:
    run, chunks = Simulation(machine, stages), range(64, MAX_CHUNK + 1, 64)
    best = min(with_fixed_chunks(machine, stages, 30_000, chunk) for chunk in chunks)
    assert run.prompt_s(30_000) <= 1.1 * best
    assert run.longest <= MAX_STEP_S


@pytest.mark.parametrize("stages", [1, 2, 3])
@pytest.mark.parametrize("machine", MACHINES)
def test_one_slow_step_does_not_keep_chunks_small(machine: str, stages: int) -> None:
    usual = Simulation(machine, stages).prompt_s(30_000)
    for number in range(6):
        run = Simulation(machine, stages, slow_step=number)
        assert run.prompt_s(30_000) - run.longest <= 1.5 * usual


@pytest.mark.parametrize("stages", [1, 3])
@pytest.mark.parametrize("machine", MACHINES)
def test_decode_keeps_about_half_its_speed_during_another_users_prefill(
    machine: str, stages: int
) -> None:
    run = Simulation(machine, stages)
    run.scheduler.add(request(1, range(9), 10_000, tenant="second"))
    for _ in range(30):
        run.until_token_of(1)
    began = run.now
    run.scheduler.add(request(0, range(30_000), 1, tenant="first"))
    tokens = run.until_token_of(0).count(1)
    assert tokens * (run.a + run.b) >= 0.45 * (run.now - began)


def test_prompt_just_over_one_block_is_one_chunk_on_slow_machine() -> None:
    run = Simulation("cpu", 1)
    run.b = 0.2
    for number in range(6):
        began = run.now
        run.scheduler.add(request(number, range(70), 1))
        run.until_token_of(number)
        # The other step samples from the prompt's last token.
        assert run.now - began == pytest.approx(2 * run.a + 70 * run.b)


def test_a_short_prompt_keeps_both_stages_busy() -> None:
    assert Simulation("cpu", 2).prompt_s(2000) < 0.6 * Simulation("cpu", 1).prompt_s(2000)


@pytest.mark.parametrize(
    "state",
    [
        pytest.param({}, id="attention"),
        pytest.param({"state_blocks": 2, "host_checkpoints": 8}, id="hybrid"),
        pytest.param(
            {"state_blocks": 2, "host_checkpoints": 8, "whole_checkpoints": True}, id="unpaged"
        ),
    ],
)
def test_the_first_chunk_of_a_turn_is_sized_by_its_uncached_tokens(state: dict[str, Any]) -> None:
    run = Simulation("mac", 3, prefix_cache=True, **state)
    run.prompt_s(30_000)
    run.chunks.clear()
    run.scheduler.add(request(1, range(31_000), 1))
    run.until_token_of(1)
    assert sum(run.chunks) < 1100
    assert run.chunks[0] == run.chunks[1] < 256


@pytest.mark.parametrize("prompt", range(1000, 1512, 73))
def test_the_last_chunk_has_at_least_a_block(prompt: int) -> None:
    scheduler, counts = Scheduler(scheduler_config(kv_tokens=4096)), []
    scheduler.add(request(0, range(prompt), 1))
    while sum(counts) < prompt - 1:
        step = scheduler.schedule(StepLimits(work_budget=300))
        assert step is not None
        counts.append(len(step.tokens))
        scheduler.step_done(step.number, [])
    assert min(counts) >= BLOCK_TOKENS


def test_cpu_prefill_stalls_another_users_decode_for_at_most_two_blocks() -> None:
    run = Simulation("cpu", 1)
    run.b /= 10
    run.scheduler.add(request(1, range(9), 10_000, tenant="second"))
    run.until_token_of(1)
    run.prompt_s(2000)
    assert run.longest <= run.a + 2 * BLOCK_TOKENS * run.b


def list_chunks(num_tokens: int, stages: int, cost: PassCost) -> list[int]:
    """Return the rows of a lone prompt, with no longer pause than the smallest worthwhile chunk."""
    config = scheduler_config(
        kv_tokens=4096, stages=stages, pass_cost=cost, samples_with_prefill=True
    )
    scheduler, counts = Scheduler(config), []
    scheduler.add(request(0, range(num_tokens), 1))
    while sum(counts) < num_tokens:
        step = scheduler.schedule(StepLimits(work_budget=0))
        counts.append(len(step.tokens))
        scheduler.step_done(step.number, [])
    return counts


def test_less_than_a_block_is_divided_only_among_stages_with_cheap_passes() -> None:
    assert list_chunks(36, 2, PassCost()) == [20, 16]
    assert list_chunks(36, 1, PassCost()) == [36]
    assert list_chunks(36, 2, PassCost(overhead=200)) == [36]


def test_a_prompt_of_little_more_than_the_optimal_chunk_stays_whole() -> None:
    assert list_chunks(1100, 2, PassCost(overhead=700)) == [1100]


@pytest.mark.parametrize(
    ("num_tokens", "stages", "chunks"),
    [
        pytest.param(190, 2, [62, 64, 64], id="remainder-leads"),
        pytest.param(192, 2, [64, 64, 64], id="last-token-fills-the-tile"),
        pytest.param(200, 2, [64, 64, 72], id="not-worth-a-pass"),
        pytest.param(190, 1, [64, 126], id="no-stage-would-idle"),
    ],
)
def test_a_split_keeps_its_chunks_even(num_tokens: int, stages: int, chunks: list[int]) -> None:
    assert list_chunks(num_tokens, stages, PassCost()) == chunks


@pytest.mark.parametrize(
    ("num_decoding", "task", "is_divided"),
    [
        (0, Generate(), True),
        (1, Generate(), False),
        (2, Generate(), True),
        (2, Score((2,) * 1000), False),
    ],
)
def test_only_chunks_that_overlap_get_less_than_the_smallest_worthwhile_size(
    num_decoding: int, task: Task, is_divided: bool
) -> None:
    cost = PassCost(overhead=300)
    config = scheduler_config(kv_tokens=4096, stages=4, max_in_flight=4, pass_cost=cost)
    prompt = Sequence(request(0, range(900), 1, task=task), BlockHashes(b"", BLOCK_TOKENS, b"", ()))
    work = choose_prefill_work([prompt], 0, num_decoding, StepLimits(), config)
    assert (work < cost.min_chunk(0)) == is_divided


@pytest.mark.parametrize("token_s", [(1, 1), (1, 0.1), (0.2, 1, 0.5), (1, 1, 1, 0.3)])
def test_the_optimal_chunk_is_near_the_best_one_on_unequal_stages(token_s: tuple[float]) -> None:
    overhead, total = 50, 8000

    def time_prompt(chunk: int) -> float:
        ends = [0.0] * len(token_s)
        for start in range(0, total, chunk):
            ready = 0.0
            for stage, seconds in enumerate(token_s):
                ready = max(ready, ends[stage]) + seconds * (overhead + min(chunk, total - start))
                ends[stage] = ready
        return ends[-1]

    cost = PassCost(overhead, balance=(sum(token_s) - 1) / (len(token_s) - 1))
    optimal = round(cost.fastest_chunk(total, 0, len(token_s)))
    assert time_prompt(optimal) <= 1.02 * min(map(time_prompt, range(50, total, 50)))
