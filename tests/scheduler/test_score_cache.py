"""Prompts that are scored compute a shared prefix once, and still report every token's score."""

import itertools

import pytest

from pxd.request_options import SamplingParams, Score
from pxd.scheduler import score_cache
from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.scheduler.driver import make
from tests.scheduler.pipeline import SharingPipeline, request, score

EXAMPLES = [*range(100, 250)]


class Evaluation:
    def __init__(self, kv_tokens=100 * BLOCK_TOKENS, **options):
        self.scheduler = make(kv_tokens, shares_blocks=True, **options)
        self.pipeline = SharingPipeline(kv_tokens // BLOCK_TOKENS)
        self.numbers = itertools.count()
        self.progress = []

    def run(self, *prompts, num_top=1, max_new=1, **more):
        """Score prompts together. Returns how many tokens were computed, and how many scored."""
        sampling = SamplingParams(temperature=0, logprobs=num_top)
        asked = {next(self.numbers): prompt for prompt in prompts}
        for number, prompt in asked.items():
            task = Score(tuple(prompt[1:]))
            count = len(task.tokens) + max_new
            self.scheduler.add(
                request(number, prompt[:1], count, sampling=sampling, task=task, **more)
            )
        scores = {number: [] for number in asked}
        num_computed = num_scored = 0
        while step := self.scheduler.schedule():
            num_computed += len(step.tokens)
            num_scored += step.num_scored
            for result in self.scheduler.step_done(step.number, self.pipeline.run(step)):
                scores[result.request_id] += zip(result.tokens, result.logprobs, strict=True)
            self.progress += map(self.scheduler.num_prefilled_tokens, asked)
        for number, prompt in asked.items():
            expected = [(prompt[end - 1], score(prompt[:end])) for end in range(2, len(prompt) + 1)]
            assert scores[number][: len(expected)] == expected
            assert len(scores[number]) == len(expected) + max_new
        return num_computed, num_scored


@pytest.mark.parametrize("length", [1, 2, 63, 64, 65, 66, 128, 150])
def test_a_later_choice_computes_only_from_the_last_shared_token(length):
    evaluation = Evaluation()
    assert evaluation.run([*EXAMPLES[:length], 1, 2]) == (length + 2,) * 2
    assert evaluation.run([*EXAMPLES[:length], 3, 4]) == (3, 3)


@pytest.mark.parametrize("max_new", [0, 1])
def test_a_repeated_prompt_returns_every_score(max_new):
    evaluation = Evaluation()
    evaluation.run(EXAMPLES, max_new=max_new)
    assert evaluation.run(EXAMPLES, max_new=max_new)[0] <= 2


def test_prompts_that_come_together_wait_for_their_shared_blocks():
    num_computed, _ = Evaluation().run(*([*EXAMPLES, choice] for choice in range(8)))
    assert num_computed <= len(EXAMPLES) + 8 * (len(EXAMPLES) % BLOCK_TOKENS + 2)


@pytest.mark.parametrize("other", [{"cache_salt": b"other"}, {"num_top": 2}], ids=str)
def test_scores_reach_no_other_caller_and_no_other_number_of_alternatives(other):
    evaluation = Evaluation()
    evaluation.run(EXAMPLES)
    assert evaluation.run(EXAMPLES, **other) == (len(EXAMPLES),) * 2


def test_scores_without_their_kv_cost_only_a_prefill():
    evaluation = Evaluation(kv_tokens=4 * BLOCK_TOKENS)
    evaluation.run(EXAMPLES)
    evaluation.run([*range(1000, 1250)])
    assert not any(evaluation.progress)
    assert evaluation.run(EXAMPLES) == (len(EXAMPLES), 2)
    # The ingress gets no token meanwhile, so it must hear that the prefill advances.
    assert max(evaluation.progress) == len(EXAMPLES) - 2


def test_a_full_cache_forgets_the_scores_that_were_used_longest_ago(monkeypatch):
    monkeypatch.setattr(score_cache, "MAX_LOGPROBS", 2 * 3 * len(EXAMPLES))
    evaluation = Evaluation()
    others = [[*range(start, start + len(EXAMPLES))] for start in range(1000, 9000, 1000)]
    for other in others:
        evaluation.run(EXAMPLES)
        evaluation.run(other)
    assert evaluation.run(EXAMPLES)[1] == 2
    assert evaluation.run(others[0])[1] > BLOCK_TOKENS


def test_no_score_is_kept_without_the_prefix_cache():
    evaluation = Evaluation(prefix_cache=False)
    assert evaluation.run(EXAMPLES) == evaluation.run(EXAMPLES)
