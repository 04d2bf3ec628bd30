"""Speculation against plain decoding in virtual time, on machines where it pays and where not."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest

from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.scheduler.speculation_policy import DraftPrices, SpeculationPolicy
from pxd.wire import MAX_DRAFT_TOKENS, Drafts, SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import request


@dataclass(frozen=True)
class Machine:
    """Milliseconds: a `plain` step; what any draft tokens add, and `each` of them; a pass of the
    `mtp` head; and what a step takes more after a rejection."""

    plain: float
    any: float
    each: float
    mtp: float
    rollback: float = 0.0

    def verify_ms(self, count: int) -> float:
        return self.plain + self.any + count * self.each if count else self.plain

    @property
    def prices(self) -> DraftPrices:
        steps = tuple(map(self.verify_ms, range(MAX_DRAFT_TOKENS + 1)))
        return DraftPrices(step_s=steps, drafter_s=self.mtp, reshape_s=0)


CPU = Machine(plain=75, any=0, each=27, mtp=15)
SLOW_LINKS = Machine(plain=200, any=0, each=20, mtp=15)
GPU = Machine(plain=30, any=8, each=0.3, mtp=2.5)
RECURRENT = replace(GPU, rollback=38)

Rate = Callable[[int], float]
"""The chance that a draft token is right, by its position."""


def bursts(position: int) -> float:
    return 1.0 if position // 6 % 2 else 0.1


class Simulation:
    def __init__(
        self, machine: Machine, *, lookup: bool = False, predicted: Machine | None = None
    ) -> None:
        self.machine = machine
        self.dice = random.Random(1)
        self.number = 0
        self.slow_steps = range(0)  # Another program triples their time.
        self.draft_lengths: list[int] = []
        config = scheduler_config(
            kv_tokens=16384,
            prefix_cache=False,
            has_mtp=not lookup,
            state_blocks=1 if machine.rollback else 0,
        )
        self.scheduler = Scheduler(config)
        self.policy = SpeculationPolicy((predicted or machine).prices)
        self.limits = StepLimits(speculation=self.policy, max_draft_tokens=MAX_DRAFT_TOKENS)
        self.lookup = lookup

    def speedup(self, rate: float | Rate, prompt: int = 100, output: int = 200) -> float:
        """Of one request, which ends unexpectedly. Draft tokens are right by chance. For lookup,
        the text repeats itself there, and has few different tokens elsewhere."""
        self.number += 1
        chance = rate if callable(rate) else lambda _: rate
        right = [self.dice.random() < chance(place) for place in range(prompt + output + 40)]
        text: list[int] = []
        for place, repeats in enumerate(right):
            other = self.dice.randrange(10, 30 if self.lookup else 9000)
            text.append(text[-50] if self.lookup and repeats and place >= 50 else other)
        self.scheduler.add(request(self.number, text[:prompt], 10_000))
        machine, spent, length, rejected = self.machine, 0.0, prompt, False
        while length < prompt + output:
            step = self.scheduler.schedule(self.limits)
            assert step is not None
            [row], count = step.rows, step.mtp_tokens or 0
            end, mtp_ms = row.position + row.count, count * machine.mtp
            samples = []
            for place in range(end - row.num_samples + 1, end + 1):
                ahead = range(place + 1, place + 1 + count)
                drafts = Drafts(tuple(text[at] * right[at] for at in ahead), 0)
                samples.append(SampledToken(self.number, place, text[place], drafts=drafts))
            for result in self.scheduler.step_done(step.number, samples):
                drafted, tokens = row.count - 1, len(result.tokens)
                ms = machine.verify_ms(drafted) + rejected * machine.rollback
                ms = ms * self.dice.uniform(0.95, 1.05) + mtp_ms
                slowdown = 3 if len(self.draft_lengths) in self.slow_steps else 1
                mtp = (count, mtp_ms * slowdown)
                self.policy.step_done(self.number, drafted, tokens, ms * slowdown, mtp)
                self.draft_lengths.append(drafted)
                spent, length, rejected = spent + ms, length + tokens, tokens <= drafted
        self.scheduler.cancel(self.number)
        return (length - prompt) * machine.plain / spent

    def overall(self, requests: int, rate: float | Rate, **lengths: int) -> float:
        return requests / sum(1 / self.speedup(rate, **lengths) for _ in range(requests))


@pytest.mark.parametrize("rate", [0.0, 0.5, 0.7, bursts])
@pytest.mark.parametrize("machine", [CPU, SLOW_LINKS, RECURRENT])
@pytest.mark.parametrize("lookup", [False, True])
@pytest.mark.slow
def test_it_loses_next_to_nothing(machine: Machine, rate: float | Rate, lookup: bool) -> None:
    assert Simulation(machine, lookup=lookup).overall(3, rate) >= 0.97


@pytest.mark.parametrize(("prompt", "output"), [(20, 12), (3000, 40), (3000, 300)])
@pytest.mark.parametrize("machine", [CPU, SLOW_LINKS])
def test_nor_with_long_prompts_or_short_answers(machine: Machine, prompt: int, output: int) -> None:
    run = Simulation(machine)
    assert run.overall(600 // output, 0.7, prompt=prompt, output=output) >= 0.975


@pytest.mark.parametrize(
    ("machine", "rate", "lookup", "least"),
    [(SLOW_LINKS, 0.7, False, 1.3), (GPU, 0.7, False, 1.5), (SLOW_LINKS, 0.97, True, 2.0)],
)
def test_it_gains_where_it_can(machine: Machine, rate: float, lookup: bool, least: float) -> None:
    assert Simulation(machine, lookup=lookup).overall(3, rate) >= least


@pytest.mark.parametrize("start", [0, 3, 25, 537])
@pytest.mark.parametrize("length", [10, 17, 300])
@pytest.mark.slow
def test_a_disturbance_costs_few_drafts(start: int, length: int) -> None:
    run = Simulation(GPU)
    run.slow_steps = range(start, start + length)
    run.speedup(0.8, output=2500)
    assert run.draft_lengths.count(0) < 0.06 * len(run.draft_lengths)


def test_a_wrong_drafter_is_paused_until_it_is_right() -> None:
    run = Simulation(GPU)
    assert run.speedup(0.0, output=500) > 0.97
    assert run.speedup(0.9, output=500) > 1.5


def test_drafts_that_barely_pay_resume_after_a_harder_text() -> None:
    run = Simulation(CPU)
    run.speedup(0.3, output=1000)
    run.speedup(0.85, output=500)
    assert run.draft_lengths[-100:].count(0) < 10


@pytest.mark.parametrize(
    "machine",
    [replace(GPU, each=30), replace(GPU, any=80), replace(GPU, mtp=40)],
    ids=["each-token", "any-draft", "drafter"],
)
def test_the_clock_pauses_drafts_while_they_cost_more_than_predicted(machine: Machine) -> None:
    run = Simulation(machine, predicted=GPU)
    assert run.speedup(0.7, output=2000) > 0.9
    run.machine = GPU
    assert run.speedup(0.7, output=500) > 1.4


def test_a_slow_start_does_not_hide_costly_drafts_for_long() -> None:
    run = Simulation(replace(GPU, each=30), predicted=GPU)
    run.slow_steps = range(4)
    run.speedup(0.7, output=150)
    assert run.speedup(0.7, output=500) > 0.9


@pytest.mark.parametrize(
    ("drafted", "expected"),
    [((21, 22, 23), list(range(21, 29))), ((21, 99, 23), [21, 99, 23])],
    ids=["agrees", "differs"],
)
def test_lookup_extends_only_a_draft_that_agrees(
    drafted: tuple[int, ...], expected: list[int]
) -> None:
    # A hybrid on llama.cpp with room for only one request drafts, too.
    config = scheduler_config(
        kv_tokens=1024, has_mtp=True, state_blocks=1, batch=512, max_requests=1
    )
    scheduler = Scheduler(config)
    scheduler.add(request(1, [*range(10, 40), 18, 19], 100))
    limits = StepLimits(max_draft_tokens=8)
    sample = SampledToken(1, 32, 20, drafts=Drafts(drafted, 0))
    while (step := scheduler.schedule(limits)) and step.rows[0].position < 32:
        scheduler.step_done(step.number, [sample])
    assert step is not None
    assert step.tokens == [20, *expected]
