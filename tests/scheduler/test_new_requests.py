"""What a `NewRequest` carries to the last stage."""

from collections import Counter

import pytest

from pxd import framing, request_options, wire
from pxd.bounds import MAX_CONTEXT
from pxd.request_options import Embed, Generate, History, SamplingParams
from pxd.scheduler.batch import MAX_NEW_REQUEST_BYTES, PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import EngineRequest, Generated
from pxd.scheduler.scheduler import Scheduler
from pxd.wire import Failure, Logprobs, SampledToken
from tests.scheduler.configs import scheduler_config

NEEDS_ANSWER = SamplingParams(temperature=0, repetition_penalty=1.2, grammar=b"{}")


def frame(step: PlannedStep) -> wire.Step:
    return wire.Step(
        pipeline="p" * 64,
        session=1,
        step=step.number,
        rows=step.rows,
        tensor=wire.Tensor("i32", (len(step.tokens),)),
        new_requests=step.new_requests,
        new_blocks=step.new_blocks,
        releases=step.releases,
    )


def test_history_of_resumed_request_separates_prompt_from_output() -> None:
    """Both one that was resubmitted by its ingress and one that was preempted."""
    config = scheduler_config(kv_tokens=3 * BLOCK_TOKENS, prefix_cache=False)
    scheduler = Scheduler(config)
    prompts = {0: [1, 1, 2], 1: [5, 6, 7, 8]}
    for number, generated in ((0, 0), (1, 2)):
        scheduler.add(
            EngineRequest(
                request_id=number,
                tokens=prompts[number],
                max_new=2 * BLOCK_TOKENS,
                generated=generated,
                sampling=NEEDS_ANSWER,
            )
        )
    answers = {0: [], 1: prompts[1][2:]}
    new_requests = Counter[int]()
    while (step := scheduler.schedule()) is not None:
        for new_request in step.new_requests:
            new_requests[new_request.request_id] += 1
            prompt = {0: (1, 1, 2), 1: (5, 6)}[new_request.request_id]
            assert new_request.history == History(prompt, tuple(answers[new_request.request_id]))
        sampled = [
            SampledToken(r.request_id, r.position + 1, r.position)
            for r in step.rows
            if r.num_samples
        ]
        for result in scheduler.step_done(step.number, sampled):
            answers[result.request_id] += result.tokens
    assert new_requests == {0: 2, 1: 1}
    assert {number: len(answer) for number, answer in answers.items()} == {0: 128, 1: 130}


@pytest.mark.slow
def test_new_requests_per_step_are_limited_by_frame_header_size() -> None:
    size = 20_000
    config = scheduler_config(kv_tokens=128 * size, prefill_chunk=16)
    scheduler = Scheduler(config)
    bias = tuple((token, 0.5) for token in range(100_000, 100_000 + request_options.MAX_BIASES))
    for number in range(80):
        scheduler.add(
            EngineRequest(
                request_id=number,
                tokens=range(7 * number, 7 * number + 7 * size, 7),
                max_new=10,
                sampling=SamplingParams(
                    presence_penalty=1, repetition_penalty=1.1, logit_bias=bias
                ),
            )
        )
    opened: list[int] = []
    while len(opened) < 80:
        step = scheduler.schedule()
        assert step is not None
        assert step.new_requests
        opened += [new_request.request_id for new_request in step.new_requests]
        framing.encode(frame(step), 4 * len(step.tokens))
        scheduler.step_done(step.number, [])
    assert opened == list(range(80))


def test_the_largest_new_request_fits_into_a_header_that_is_full_otherwise() -> None:
    half = (1 << 30,) * (MAX_CONTEXT // 2)
    sampling = SamplingParams(
        logit_bias=tuple(
            (token, 0.5) for token in range(1 << 30, (1 << 30) + request_options.MAX_BIASES)
        ),
        suppressed=tuple(range(1 << 30, (1 << 30) + request_options.MAX_EOS_TOKENS)),
        grammar=bytes(request_options.MAX_GRAMMAR),
    )
    task = request_options.Score(half[: request_options.MAX_PROMPT_LOGPROBS])
    new_requests = [
        wire.NewRequest(
            1, sampling, 0, (), History(prompt=(127,) * MAX_NEW_REQUEST_BYTES), task=task
        ),
        wire.NewRequest(2, sampling, 0, (1 << 40,) * 16384, History(half, half), task=task),
    ]
    rows = [wire.Row(request, 100_000, 1, 1) for request in range(256)]
    step = PlannedStep(1, rows, [1] * 256, new_requests)
    framing.encode(frame(step), 1024)


def test_sampling_failure_ends_only_the_affected_request() -> None:
    scheduler = Scheduler(scheduler_config(kv_tokens=1024))
    for number in range(2):
        scheduler.add(
            EngineRequest(request_id=number, tokens=[1], max_new=2, sampling=NEEDS_ANSWER)
        )
    step = scheduler.schedule()
    assert step is not None
    failure = Failure.from_detail("constraint", "why")
    sampled = [SampledToken(0, 1, 0, failure=failure), SampledToken(1, 1, 7)]
    failed, other = scheduler.step_done(step.number, sampled)
    assert failed == Generated(0, (), None, failure=failure)
    assert other == Generated(1, (7,), None)
    step = scheduler.schedule()
    assert step is not None
    assert [row.request_id for row in step.rows] == [1]
    assert step.releases == [0]


def test_step_done_returns_logprobs_with_token_but_not_for_eos() -> None:
    scheduler = Scheduler(scheduler_config(kv_tokens=1024))
    scheduler.add(
        EngineRequest(
            request_id=0,
            tokens=[1],
            max_new=2,
            sampling=SamplingParams(logprobs=1),
            eos=frozenset({9}),
        )
    )
    scores = Logprobs(-0.5, ((4, -0.5),))
    for token, expected in (
        (4, Generated(0, (4,), None, (scores,))),
        (9, Generated(0, (), "stop")),
    ):
        step = scheduler.schedule()
        assert step is not None
        position = step.rows[0].position + 1
        sampled = [SampledToken(0, position, token, scores)]
        assert scheduler.step_done(step.number, sampled) == [expected]


def test_mean_pooling_skips_prefix_cache_and_vectors_per_step_are_capped() -> None:
    """Their hidden states are not in the blocks that an earlier request has left."""
    scheduler = Scheduler(scheduler_config(kv_tokens=1 << 15, shares_blocks=True))
    tokens, cached = range(BLOCK_TOKENS + 1), {}
    poolings = ["mean", None, "lasttoken", *["mean"] * (2 * wire.MAX_VECTORS)]
    most = 0
    for number, pooling in enumerate(poolings):
        sampling = SamplingParams(temperature=0)
        task = Embed(pooling) if pooling else Generate()
        scheduler.add(
            EngineRequest(request_id=number, tokens=tokens, max_new=1, sampling=sampling, task=task)
        )
        if number > 2:
            continue
        while (step := scheduler.schedule()) is not None:
            cached |= {
                new_request.request_id: new_request.num_cached_tokens
                for new_request in step.new_requests
            }
            scheduler.step_done(step.number, [SampledToken(number, len(tokens), 0)])
    assert cached == {0: 0, 1: BLOCK_TOKENS, 2: BLOCK_TOKENS}
    while (step := scheduler.schedule()) is not None:
        assert not any(new_request.num_cached_tokens for new_request in step.new_requests)
        vector = bytes(wire.MAX_VECTOR_BYTES)
        sampled = [
            SampledToken(row.request_id, len(tokens), 0, vector=vector)
            for row in step.rows
            if row.num_samples
        ]
        framing.encode(
            wire.Sampled(pipeline="p", session=1, step=step.number, tokens=tuple(sampled))
        )
        results = scheduler.step_done(step.number, sampled)
        assert all(result.vector == vector for result in results)
        most = max(most, len(results))
    assert most == wire.MAX_VECTORS
    assert not scheduler.request_ids


def test_an_encoder_gets_each_prompt_in_one_row() -> None:
    scheduler = Scheduler(scheduler_config(kv_tokens=8192, prefix_cache=False, step_tokens=64))
    for number, size in enumerate((3000, 1, 40, 30, 20)):
        sampling, task = SamplingParams(), request_options.EncoderPass()
        scheduler.add(
            EngineRequest(
                request_id=number, tokens=[5] * size, max_new=1, sampling=sampling, task=task
            )
        )
    steps = []
    while (step := scheduler.schedule()) is not None:
        assert all((row.position, row.num_samples) == (0, 1) for row in step.rows)
        steps.append([row.num_tokens for row in step.rows])
        scheduler.step_done(
            step.number, [SampledToken(r.request_id, r.num_tokens, 0) for r in step.rows]
        )
    assert steps == [[3000], [1, 40, 20], [30], []]
    assert not scheduler.request_ids
