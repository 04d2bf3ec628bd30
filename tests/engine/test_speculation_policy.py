"""Speculation against plain decoding in virtual time, on machines where it pays and where not."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest

from pxd.engine.draft_model import DraftModel
from pxd.engine.scheduler import Scheduler
from pxd.engine.scheduler_config import StepLimits
from pxd.engine.speculation_policy import SpeculationPolicy
from pxd.wire import MAX_DRAFT_TOKENS, Row, SampledToken
from tests.engine.configs import scheduler_config

from .pipeline import request


@dataclass(frozen=True)
class Machine:
    """Milliseconds: a `plain` step; what any draft tokens add, and `each` of them; a `draft` step,
    and each further token in it; and what a step takes more after a rejection."""

    plain: float
    any: float
    each: float
    draft: float
    prefill: float
    rollback: float = 0.0


CPU = Machine(plain=75, any=0, each=27, draft=25, prefill=3)
SLOW_LINKS = Machine(plain=200, any=0, each=20, draft=15, prefill=2)
GPU = Machine(plain=30, any=8, each=0.3, draft=2.5, prefill=0.05)
RECURRENT = replace(GPU, rollback=45)

Rate = Callable[[int], float]
"""The chance that a draft token is right, by its position."""


def bursts(position: int) -> float:
    return 1.0 if position // 6 % 2 else 0.1


class Simulation:
    def __init__(self, machine: Machine, *, lookup: bool = False) -> None:
        self.machine, self.dice, self.number = machine, random.Random(1), 0
        self.scheduler = Scheduler(scheduler_config(kv_tokens=16384, prefix_cache=False))
        self.policy, self.draft = SpeculationPolicy(), DraftModel(16384)
        self.limits = StepLimits(
            speculation=self.policy,
            draft_model=None if lookup else self.draft,
            max_lookup_tokens=MAX_DRAFT_TOKENS if lookup else 0,
        )

    def speedup(self, rate: float | Rate, prompt: int = 100, output: int = 200) -> float:
        """Of one request, which ends unexpectedly. Its text repeats itself where the draft model is
        right, and has few different tokens elsewhere, so that lookups find something."""
        self.number += 1
        chance = rate if callable(rate) else lambda _: rate
        right = [self.dice.random() < chance(place) for place in range(prompt + output + 40)]
        text: list[int] = []
        for place, repeats in enumerate(right):
            text.append(text[-50] if repeats and place >= 50 else self.dice.randrange(10, 30))
        self.scheduler.add(request(self.number, text[:prompt], 10_000))
        machine, spent, length, rejected = self.machine, 0.0, prompt, False
        while length < prompt + output:
            if (step := self.scheduler.schedule(self.limits)) is None:
                spent += self._run_draft(lambda place: text[place] if right[place] else 0)
                continue
            [row] = step.rows
            for result in self.scheduler.step_done(step.number, _samples(row, text.__getitem__)):
                drafted, tokens = row.count - 1, len(result.tokens)
                ms = machine.plain + bool(drafted) * machine.any + drafted * machine.each
                ms = (ms + rejected * machine.rollback) * self.dice.uniform(0.95, 1.05)
                self.policy.step_done(self.number, drafted, tokens, ms / 1000)
                spent, length, rejected = spent + ms, length + tokens, tokens <= drafted
        self.scheduler.cancel(self.number)
        self.draft.release(self.number)
        return (length - prompt) * machine.plain / spent

    def _run_draft(self, token_at: Callable[[int], int]) -> float:
        step = self.draft.schedule()
        assert step is not None
        [row] = step.rows
        ms = self.machine.draft + (row.count - 1) * self.machine.prefill
        self.policy.draft_step_done(row.count, ms / 1000)
        self.draft.step_done(_samples(row, token_at))
        return ms

    def overall(self, requests: int, rate: float | Rate, **lengths: int) -> float:
        return requests / sum(1 / self.speedup(rate, **lengths) for _ in range(requests))


def _samples(row: Row, token_at: Callable[[int], int]) -> list[SampledToken]:
    end = row.position + row.count
    places = range(end - row.num_samples + 1, end + 1)
    return [SampledToken(row.request, place, token_at(place)) for place in places]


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


def test_a_long_prompt_is_worth_a_long_answer() -> None:
    assert Simulation(GPU).speedup(0.8, prompt=8000, output=500) >= 1.5


def test_gains_are_not_spent_on_a_text_where_there_are_none() -> None:
    run = Simulation(SLOW_LINKS)
    assert run.speedup(0.95) > 1.5
    assert run.speedup(0.0) >= 0.97


def test_where_it_clearly_pays_an_earlier_loss_does_not_stop_it() -> None:
    run = Simulation(replace(CPU, each=90))
    assert run.speedup(0.7, output=20) < 0.9  # the first trial
    run.machine = replace(run.machine, plain=600)
    assert run.speedup(0.7, output=60) > 1.3


def test_it_resumes_when_the_text_or_the_machine_changes() -> None:
    run = Simulation(GPU)
    run.overall(2, 0.0)
    assert run.speedup(0.9, output=800) > 1.3
    run = Simulation(replace(GPU, draft=100))
    assert run.speedup(0.9, output=2100) < 1.01
    run.machine = GPU
    assert run.speedup(0.9) > 1.5
