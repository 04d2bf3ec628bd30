"""A draft beside a scheduler: who waits for whom, and what comes of rejected draft tokens."""

import random
from collections.abc import Callable

import pytest

from pxd.engine.batch import PlannedStep
from pxd.engine.blocks import BLOCK_TOKENS, BlockHashes
from pxd.engine.draft_model import DraftModel, StepCosts, best_count
from pxd.engine.requests import Sequence
from pxd.engine.scheduler_config import SchedulerConfig
from pxd.executors.block_tables import BlockTables
from pxd.wire import SampledToken

from .pipeline import EOS, LimitedScheduler, Pipeline, answer, next_token, request

SLOW_LINKS = StepCosts(plain=0.02, verify=0.0001, draft=0.001)
PROMPT = [1, 2, 3]


class Drafting:
    """What computes the draft: it holds tokens in place of KV, and samples with `draw`."""

    def __init__(self, draft: DraftModel, draw: Callable[[list[int]], int], blocks: int) -> None:
        self.draft, self.draw = draft, draw
        self.tables = BlockTables(blocks)
        self.known: dict[int, list[int]] = {}
        self.positions = 0

    def run(self, step: PlannedStep) -> list[SampledToken]:
        for number in step.releases:
            del self.known[number]
        self.tables.release(step.releases)
        self.known |= {new_request.request: [] for new_request in step.new_requests}
        [row] = step.rows
        end = row.position + row.count
        self.tables.check(step.new_requests, step.new_blocks, {row.request: end})
        self.tables.open(step.new_requests, step.new_blocks)
        known = self.known[row.request]
        assert row.position <= len(known)
        known[row.position :] = step.tokens
        self.positions += row.count
        return [SampledToken(row.request, end, self.draw(known))] if row.num_samples else []

    def advance(self) -> bool:
        """Run one step, if there is one."""
        step = self.draft.schedule()
        if step is not None:
            self.draft.step_done(self.run(step))
        return step is not None


class Run:
    def __init__(
        self, draw: Callable[[list[int]], int], *, costs: StepCosts = SLOW_LINKS, blocks: int = 64
    ) -> None:
        config = SchedulerConfig(kv_tokens=64 * BLOCK_TOKENS, max_in_flight=3)
        self.draft = DraftModel(blocks * BLOCK_TOKENS)
        self.draft.costs = costs
        self.scheduler, self.pipeline = LimitedScheduler(config), Pipeline()
        self.scheduler.limit(draft_model=self.draft)
        self.drafting = Drafting(self.draft, draw, blocks)
        self.waits: list[int] = []
        self.draft_tokens: list[int] = []

    def answer(self, number: int, prompt: list[int], count: int) -> list[int]:
        """Run a request alone; `waits` and `draft_tokens` have an entry for each of its passes."""
        self.scheduler.add(request(number, prompt, count, eos=frozenset({EOS})))
        self.waits, self.draft_tokens, said = [], [], []
        while self.scheduler.requests:
            waits = 0
            while (step := self.scheduler.schedule()) is None:
                assert self.drafting.advance(), "nobody waits for nothing"
                waits += 1
            sampled = self.pipeline.run(step)
            while self.drafting.advance():
                pass
            for result in self.scheduler.step_done(step.number, sampled):
                said += result.tokens
            if any(row.num_samples for row in step.rows):
                self.waits.append(waits)
                self.draft_tokens.append(step.rows[0].num_samples - 1)
        self.draft.release(number)
        return said


def wrong(known: list[int]) -> int:
    return next_token(known) + 1


def test_a_good_draft_saves_passes_and_goes_on_meanwhile() -> None:
    run = Run(next_token)
    assert run.answer(0, PROMPT, 200) == answer(PROMPT, 200)
    assert len(run.draft_tokens) < 20
    assert run.waits[0] > 0
    assert sum(run.waits[4:]) == 0


def test_a_wrong_draft_is_left_alone_but_for_a_trial_now_and_then() -> None:
    run = Run(wrong)
    assert run.answer(0, PROMPT, 400) == answer(PROMPT, 400)
    assert sum(run.draft_tokens[:40]) > 0
    assert sum(run.draft_tokens[40:]) == sum(run.waits[40:]) == 0
    before = run.drafting.positions
    run.answer(1, [5, *PROMPT], 400)
    assert run.drafting.positions - before < 3 * 400


def test_a_draft_that_improves_is_used_again() -> None:
    run = Run(lambda known: wrong(known) if len(known) < 100 else next_token(known))
    run.answer(0, PROMPT, 400)
    assert sum(run.draft_tokens[50:90]) == 0
    assert len(run.draft_tokens) < 250


def test_requests_that_do_not_fit_go_on_without() -> None:
    run = Run(next_token, blocks=2)
    assert run.answer(0, PROMPT, 3 * BLOCK_TOKENS) == answer(PROMPT, 3 * BLOCK_TOKENS)
    assert run.draft_tokens[-5:] == [0] * 5
    assert run.answer(1, PROMPT, 20) == answer(PROMPT, 20)
    assert sum(run.draft_tokens) > 0


def test_nobody_waits_for_a_late_draft_nor_for_one_that_failed() -> None:
    for fail in (True, False):
        run = Run(next_token)
        run.scheduler.add(request(0, PROMPT, 20))
        prompt = run.scheduler.schedule()
        assert prompt is not None
        run.scheduler.step_done(prompt.number, run.pipeline.run(prompt))
        assert run.scheduler.schedule() is None
        assert run.draft.schedule() is not None
        assert run.scheduler.schedule() is None
        if fail:
            run.draft.step_failed()
        else:
            run.draft.late = True
        step = run.scheduler.schedule()
        assert step is not None
        assert step.rows[0].num_samples == 1


def test_who_waits_comes_before_others_with_long_texts() -> None:
    draft = DraftModel(64 * BLOCK_TOKENS)
    draft.costs = SLOW_LINKS
    long, short = (
        Sequence(request(number, prompt, 20), BlockHashes(b"", BLOCK_TOKENS))
        for number, prompt in enumerate([[*range(1000)], PROMPT])
    )
    assert draft.propose(long, 8) == []
    assert draft.propose(short, 8) is None
    served = []
    for position in range(len(PROMPT), len(PROMPT) + 3):
        step = draft.schedule()
        assert step is not None
        served.append(step.rows[0].request)
        draft.step_done([SampledToken(served[-1], position, 5)])
    assert served == [short.number] * 3


@pytest.mark.parametrize(
    ("rate", "costs", "ready", "count"),
    [
        (0.9, StepCosts(0.02, 0.0, 0.0), 0, 16),  # draft tokens cost nothing
        (0.0, StepCosts(0.02, 0.0, 0.001), 16, 0),  # and gain nothing
        (0.6, StepCosts(0.02, 0.0, 0.02), 0, 0),  # the draft takes as long as the model
        (0.6, StepCosts(0.02, 0.001, 0.02), 3, 3),  # but these are there already
    ],
)
def test_how_many_draft_tokens_pay(rate: float, costs: StepCosts, ready: int, count: int) -> None:
    assert best_count(rate, costs, 16, ready) == count


def test_answers_are_those_without_a_draft() -> None:
    """Several requests at once, a draft that is right now and then, in any order of events."""
    for seed in range(60):
        dice = random.Random(seed)
        right = dice.random()

        def draw(known: list[int], right: float = right, dice: random.Random = dice) -> int:
            return next_token(known) if dice.random() < right else dice.choice([EOS, 5])

        run = Run(draw, blocks=dice.choice([1, 4, 64]))
        prompts = {n: [n, *range(dice.randint(1, 90))] for n in range(dice.randint(1, 6))}
        for number, prompt in prompts.items():
            run.scheduler.add(request(number, prompt, 40, eos=frozenset({EOS})))
        said: dict[int, list[int]] = {number: [] for number in prompts}
        flying: list[tuple[int, list[SampledToken]]] = []
        drafted: list[list[SampledToken]] = []
        while run.scheduler.requests:
            event = dice.randrange(5)
            if event == 0 and drafted:
                run.draft.step_done(drafted.pop())
            elif event == 1 and (draft := run.draft.schedule()):
                drafted.append(run.drafting.run(draft))
            elif event == 2 and flying:
                for result in run.scheduler.step_done(*flying.pop(0)):
                    said[result.request] += result.tokens
                    if result.finish:
                        run.draft.release(result.request)
            elif event == 3 and (step := run.scheduler.schedule()):
                flying.append((step.number, run.pipeline.run(step)))
            elif event == 4:
                run.draft.costs = dice.choice([None, *[SLOW_LINKS] * 9])
        assert said == {number: answer(prompt, 40) for number, prompt in prompts.items()}
