"""Speculation against plain decoding in virtual time, on machines where it pays and where not."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest

from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.scheduler.speculation_policy import SpeculationPolicy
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


CPU = Machine(plain=75, any=0, each=27, mtp=15)
SLOW_LINKS = Machine(plain=200, any=0, each=20, mtp=15)
GPU = Machine(plain=30, any=8, each=0.3, mtp=2.5)
RECURRENT = replace(GPU, rollback=45)

Rate = Callable[[int], float]
"""The chance that a draft token is right, by its position."""


def bursts(position: int) -> float:
    return 1.0 if position // 6 % 2 else 0.1


class Simulation:
    def __init__(self, machine: Machine, *, lookup: bool = False) -> None:
        self.machine, self.dice, self.number = machine, random.Random(1), 0
        config = scheduler_config(kv_tokens=16384, prefix_cache=False, has_mtp=not lookup)
        self.scheduler, self.policy = Scheduler(config), SpeculationPolicy()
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
                ms = machine.plain + bool(drafted) * machine.any + drafted * machine.each
                ms = (ms + rejected * machine.rollback) * self.dice.uniform(0.95, 1.05) + mtp_ms
                self.policy.step_done(self.number, drafted, tokens, ms, (count, mtp_ms))
                spent, length, rejected = spent + ms, length + tokens, tokens <= drafted
        self.scheduler.cancel(self.number)
        return (length - prompt) * machine.plain / spent

    def overall(self, requests: int, rate: float | Rate, **lengths: int) -> float:
        return requests / sum(1 / self.speedup(rate, **lengths) for _ in range(requests))


@pytest.mark.parametrize("rate", [0.0, 0.5, 0.7, bursts])
@pytest.mark.parametrize("machine", [CPU, SLOW_LINKS, RECURRENT])
@pytest.mark.parametrize("lookup", [False, True])
def test_it_loses_next_to_nothing(machine: Machine, rate: float | Rate, lookup: bool) -> None:
    assert Simulation(machine, lookup=lookup).overall(3, rate) >= 0.975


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


def test_gains_are_not_spent_on_a_text_where_there_are_none() -> None:
    run = Simulation(SLOW_LINKS)
    assert run.speedup(0.95) > 1.5
    assert run.speedup(0.0) >= 0.96


def test_where_it_clearly_pays_an_earlier_loss_does_not_stop_it() -> None:
    run = Simulation(replace(CPU, each=90))
    assert run.speedup(0.7, output=20) < 0.9  # the first trial
    run.machine = replace(run.machine, plain=600)
    assert run.speedup(0.7, output=60) > 1.3


def test_it_resumes_when_the_text_or_the_machine_changes() -> None:
    run = Simulation(GPU)
    run.overall(2, 0.0)
    assert run.speedup(0.9, output=800) > 1.3
    run = Simulation(replace(GPU, mtp=100))
    assert run.speedup(0.9, output=2100) < 1.01
    run.machine = GPU
    assert run.speedup(0.9) > 1.5
