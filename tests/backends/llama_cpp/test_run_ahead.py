"""A hybrid model gives the same answers and checkpoints, whether or not steps are sent ahead."""

import itertools

import pytest

pytest.importorskip("llama_cpp")

from pxd.request_options import SamplingParams
from pxd.worker.mtp import MtpDrafter
from tests.backends.llama_cpp.answers import Reference, message
from tests.backends.llama_cpp.tiny_mtp import SPLIT, WHOLE, start, with_head
from tests.backends.scheduled import Proposer
from tests.models.gguf_files import directory_of

SAMPLING = SamplingParams(temperature=1.5, seed=7, presence_penalty=0.5, logprobs=0)
PROMPTS = [message(index, 70 + 31 * index) for index in range(3)]


@pytest.mark.parametrize("drafts", [0, 3], ids=["plain", "drafts"])
def test_answers_end_and_are_cached_at_the_same_token(tmp_path, drafts):
    path = directory_of(with_head(tmp_path, "qwen35"), tmp_path)
    pipeline = start(path, WHOLE)
    [endless] = pipeline.run(PROMPTS[:1], 200, sampling=SAMPLING)
    eos = frozenset([token for token in endless.tokens if endless.tokens.index(token) > 140][:2])

    def converse(**config):
        pipeline.start(**config)
        options = {"sampling": SAMPLING, "drafts": drafts, "eos": eos}
        first = pipeline.run(PROMPTS, 200, arrivals=[0, 30, 9], **options)
        next_turn = [*PROMPTS[0], *first[0].tokens, *message(9, 20)]
        [second] = pipeline.run([next_turn], 30, **options)
        Reference(path).check(next_turn, second)
        return [output.tokens for output in (*first, second)], second.cached

    tokens, num_cached = converse(runs_ahead=True, has_mtp=False)
    assert sum(step.is_ahead for step in pipeline.steps) > 50
    assert num_cached == len(PROMPTS[0]) + len(tokens[0]) < len(PROMPTS[0]) + 200
    assert (tokens, num_cached) == converse(runs_ahead=False, has_mtp=False)
    assert (tokens, num_cached) == converse(runs_ahead=True)


@pytest.mark.parametrize("fails_at", [None, 5], ids=["healthy", "failing drafter"])
@pytest.mark.parametrize("arrivals", [[0], [0, 30, 9]], ids=["alone", "together"])
@pytest.mark.parametrize("bounds", [WHOLE, SPLIT], ids=["whole", "split"])
def test_kept_drafts_give_the_tokens_of_plain_decoding(
    card, tmp_path, monkeypatch, bounds, arrivals, fails_at
):
    pipeline = start(directory_of(with_head(tmp_path, "qwen35"), tmp_path), bounds)
    prompts = PROMPTS[: len(arrivals)]
    sampling = SamplingParams(temperature=1.5, seed=7)
    plain = [output.tokens for output in pipeline.run(prompts, 60, sampling=sampling)]
    add = MtpDrafter.add
    num_rows = itertools.count()

    def add_or_fail(*arguments):
        # It fails within a step that verifies its drafts.
        assert next(num_rows) != fails_at
        add(*arguments)

    monkeypatch.setattr(MtpDrafter, "add", add_or_fail)
    # The proposer is often right where the head is wrong, and so disagrees with it.
    pipeline.start(lambda: Proposer([*prompts[0], *plain[0]]))
    outputs = pipeline.run(prompts, 60, sampling=sampling, drafts=7, arrivals=arrivals)
    assert [output.tokens for output in outputs] == plain
    assert any(step.keeps_drafts and step.num_mtp_tokens for step in pipeline.steps)
    assert fails_at or len(pipeline.steps) < 55 * len(arrivals)
