"""Speculative decoding in the scheduler: what is proposed, accepted and rolled back."""

from collections.abc import Sequence

from pxd.request_options import SamplingParams
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import Generated
from pxd.wire import Logprobs, SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import EOS, LimitedScheduler, Pipeline, answer, next_token, request

PROMPT = [1, 2, 3]


class Fixed:
    """Proposes the right tokens, except for those at the positions `wrong`."""

    def __init__(self, wrong: Sequence[int] = ()) -> None:
        self.wrong = wrong

    def propose(self, tokens: Sequence[int], most: int) -> list[int]:
        right = answer(list(tokens), most)
        return [0 if len(tokens) + i in self.wrong else t for i, t in enumerate(right)]


class Run:
    """A scheduler and its pipeline, one step at a time."""

    def __init__(
        self,
        wrong: Sequence[int] = (),
        *,
        draft_tokens: int = 4,
        blocks: int = 8,
        in_flight: int = 1,
        step_tokens: int = 4096,
    ) -> None:
        self.proposer = Fixed(wrong)
        config = scheduler_config(
            kv_tokens=blocks * BLOCK_TOKENS,
            max_in_flight=in_flight,
            step_tokens=step_tokens,
        )
        self.scheduler = LimitedScheduler(config, lambda: self.proposer)
        self.scheduler.limit(max_draft_tokens=draft_tokens)
        self.pipeline = Pipeline()

    def send(self) -> tuple[PlannedStep, list[SampledToken]]:
        step = self.scheduler.schedule()
        assert step is not None
        return step, self.pipeline.run(step)

    def step(self) -> tuple[PlannedStep, list[Generated]]:
        step, sampled = self.send()
        return step, self.scheduler.step_done(step.number, sampled)

    def prefill(self) -> None:
        step, _ = self.step()
        assert all(row.num_samples == 0 for row in step.rows)


def test_accepted_draft_tokens_come_with_a_bonus_token() -> None:
    run = Run()
    run.scheduler.add(request(0, PROMPT, 20))
    run.prefill()
    step, (result,) = run.step()
    assert [(row.position, row.num_tokens, row.num_samples) for row in step.rows] == [(2, 5, 5)]
    assert list(result.tokens) == answer(PROMPT, 5)
    step, _ = run.step()
    assert step.rows[0].position == 7


def test_everything_from_the_first_rejected_token_is_rolled_back() -> None:
    run = Run(wrong=[5])
    run.scheduler.add(request(0, PROMPT, 20))
    run.prefill()
    _, (result,) = run.step()
    assert list(result.tokens) == answer(PROMPT, 3)
    step, (result,) = run.step()
    assert step.rows[0].position == 5
    assert step.tokens[0] == answer(PROMPT, 3)[-1]
    assert list(result.tokens) == answer(PROMPT, 8)[3:]


def test_draft_is_truncated_at_max_new_and_at_eos() -> None:
    run = Run(draft_tokens=16)
    run.scheduler.add(request(0, PROMPT, 4))
    run.prefill()
    step, (result,) = run.step()
    assert step.rows[0].num_samples == 4
    assert (list(result.tokens), result.finish) == (answer(PROMPT, 4), "length")

    run = Run(draft_tokens=16)
    end = answer(PROMPT, 3)[2]
    run.scheduler.add(request(0, PROMPT, 9, eos=frozenset({end})))
    run.prefill()
    step, (result,) = run.step()
    assert step.rows[0].num_samples == 3
    assert (list(result.tokens), result.finish) == (answer(PROMPT, 2), "stop")
    assert run.scheduler.kv_cache.pool.num_used == 0


def test_eos_among_draft_tokens_ends_the_request() -> None:
    run = Run()
    run.pipeline.ends[0] = len(PROMPT) + 2
    run.scheduler.add(request(0, PROMPT, 20, eos=frozenset({EOS})))
    run.prefill()
    _, (result,) = run.step()
    assert (list(result.tokens), result.finish) == (answer(PROMPT, 2), "stop")
    assert run.scheduler.request_ids == []


def test_logprobs_are_returned_only_for_accepted_tokens() -> None:
    run = Run(wrong=[4])
    run.scheduler.add(request(0, PROMPT, 20))
    run.prefill()
    step, sampled = run.send()
    scored = [
        SampledToken(d.request_id, d.position, d.token, Logprobs(-d.position)) for d in sampled
    ]
    (result,) = run.scheduler.step_done(step.number, scored)
    assert [scores.token for scores in result.logprobs] == [-3, -4]
    assert len(result.tokens) == 2


def test_step_frame_carries_draft_token_ids_when_penalties_are_set() -> None:
    run = Run()
    run.scheduler.add(
        request(0, PROMPT, 20, sampling=SamplingParams(temperature=0, presence_penalty=0.5))
    )
    run.prefill()
    step, _ = run.step()
    assert step.to_frame("p", 0)[0].token_ids == (PROMPT[-1], *answer(PROMPT, 4))


def test_only_a_lone_request_gets_the_proposers_drafts() -> None:
    run = Run(in_flight=2)
    for number in range(3):
        run.scheduler.add(request(number, [number, 2, 3], 20))
    run.prefill()
    for _ in range(4):
        step, _ = run.step()
        assert [row.num_samples for row in step.rows] == [1, 1]
    run.scheduler.cancel(0)
    run.scheduler.cancel(1)
    step, _ = run.step()
    assert [row.num_samples for row in step.rows] == [5]


def test_draft_tokens_stay_within_the_step_and_the_free_blocks() -> None:
    run = Run(draft_tokens=16, step_tokens=4)
    run.scheduler.add(request(0, PROMPT, 60))
    run.prefill()
    step, _ = run.step()
    assert len(step.tokens) == 4

    prompt = list(range(BLOCK_TOKENS - 3))
    for blocks, count in ((1, 3), (2, 17)):
        run = Run(draft_tokens=16, blocks=blocks)
        run.scheduler.add(request(0, prompt, 60))
        run.prefill()
        step, _ = run.step()
        assert (step.rows[0].position, step.rows[0].num_tokens) == (BLOCK_TOKENS - 4, count)


def test_blocks_are_cached_only_as_far_as_draft_tokens_were_accepted() -> None:
    """The draft tokens fill a block, but one of them is wrong."""
    prompt = list(range(BLOCK_TOKENS - 2))
    known = [*prompt, *answer(prompt, 2), 5]
    run = Run(wrong=[BLOCK_TOKENS - 1])
    run.scheduler.add(request(0, prompt, 20))
    run.prefill()
    run.step()
    assert run.scheduler.kv_cache.pool.num_cached == 0
    run.scheduler.add(request(1, known, 5))
    step, _ = run.step()
    assert [new_request.num_cached_tokens for new_request in step.new_requests] == [0]
    run.scheduler.cancel(1)
    run.step()
    assert run.scheduler.kv_cache.pool.num_cached == 1
    run.scheduler.add(request(2, known, 5))
    step, _ = run.step()
    assert [new_request.num_cached_tokens for new_request in step.new_requests] == [BLOCK_TOKENS]


def test_step_done_ignores_duplicate_and_out_of_order_sampled_tokens() -> None:
    """The last stage may err; what it sent in order still counts."""
    run = Run()
    run.scheduler.add(request(0, PROMPT, 20))
    run.prefill()
    step, sampled = run.send()
    strange = [
        SampledToken(0, 99, 5),
        SampledToken(9, 3, 5),
        *sampled[:2],
        *sampled[:2],
        sampled[3],
    ]
    (result,) = run.scheduler.step_done(step.number, strange)
    assert list(result.tokens) == answer(PROMPT, 2)
    step, (result,) = run.step()
    assert result.tokens[0] == next_token([*PROMPT, *answer(PROMPT, 2)])
