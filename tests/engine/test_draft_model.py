"""A draft beside a scheduler: who waits for whom, and what comes of rejected draft tokens."""

import random
from collections.abc import Callable

from pxd.engine.batch import PlannedStep
from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.draft_model import DraftModel
from pxd.engine.speculation_policy import SpeculationPolicy
from pxd.executors.block_tables import BlockTables
from pxd.wire import SampledToken
from tests.engine.configs import scheduler_config

from .pipeline import EOS, LimitedScheduler, Pipeline, answer, next_token, request

PROMPT = [1, 2, 3]


class AlwaysPays(SpeculationPolicy):
    """Has four draft tokens verified, whatever comes of them."""

    def __init__(self) -> None:
        super().__init__()
        for size in (1, 1, 256, 256):
            self.verify.add(size, 0.0)
            self.draft.add(size, 0.0)

    def allows(self, request: int) -> bool:
        return True

    def best(self, rate: float, max_tokens: int, draft_s: float = 0.0) -> tuple[int, float]:
        return (min(max_tokens, 4), 1.0) if max_tokens > 0 else (0, 0.0)


class Drafting:
    """What computes the draft: it holds tokens in place of KV, and samples with `draw`."""

    def __init__(self, draft: DraftModel, draw: Callable[[list[int]], int], blocks: int) -> None:
        self.draft, self.draw = draft, draw
        self.tables = BlockTables(blocks)
        self.known: dict[int, list[int]] = {}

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
        places = range(end - row.num_samples + 1, end + 1)
        return [SampledToken(row.request, place, self.draw(known[:place])) for place in places]

    def advance(self) -> bool:
        """Run one step, if there is one."""
        step = self.draft.schedule()
        if step is not None:
            self.draft.step_done(self.run(step))
        return step is not None


class Run:
    def __init__(self, draw: Callable[[list[int]], int], *, blocks: int = 64) -> None:
        config = scheduler_config(kv_tokens=64 * BLOCK_TOKENS, max_in_flight=3)
        self.draft = DraftModel(blocks * BLOCK_TOKENS)
        self.scheduler, self.pipeline = LimitedScheduler(config), Pipeline()
        self.scheduler.limit(draft_model=self.draft, speculation=AlwaysPays())
        self.drafting = Drafting(self.draft, draw, blocks)
        self.draft_tokens: list[int] = []

    def answer(self, number: int, prompt: list[int], count: int) -> list[int]:
        """Run a request alone; `draft_tokens` has an entry for each of its passes."""
        self.scheduler.add(request(number, prompt, count, eos=frozenset({EOS})))
        self.draft_tokens, said = [], []
        while self.scheduler.requests:
            while (step := self.scheduler.schedule()) is None:
                assert self.drafting.advance(), "nobody waits for nothing"
            assert not self.drafting.advance(), "it would compete with the first stage"
            for result in self.scheduler.step_done(step.number, self.pipeline.run(step)):
                said += result.tokens
            if any(row.num_samples for row in step.rows):
                self.draft_tokens.append(step.rows[0].num_samples - 1)
        self.draft.release(number)
        return said


def test_a_good_draft_saves_passes() -> None:
    run = Run(next_token)
    assert run.answer(0, [*range(300)], 60) == answer(range(300), 60)
    assert len(run.draft_tokens) <= 13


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
                run.draft.late = dice.random() < 0.2
        assert said == {number: answer(prompt, 40) for number, prompt in prompts.items()}
