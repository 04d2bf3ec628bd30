"""An engine with rows of several samples: what it samples, rolls back, and refuses."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from pxd.executors.protocol import LoadSpec, StepRejected, TokenWithLogprobs
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import build_sampling_history
from pxd.wire import MAX_DRAFT_TOKENS, MAX_SAMPLES, NewRequest, Row, Step, Tensor
from pxd.worker.backend import Backend
from pxd.worker.engine import Engine
from tests.backends.contract.loading import in_format_of, needs_safetensors
from tests.backends.pipeline import GREEDY, Pipeline, allocated, new_engine
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.support.tiny_models import make_tiny_model

LAYERS = 6
PROMPT = list(range(30, 50))

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("models") / "qwen3"
    return make_tiny_model("qwen3", directory, dtype="float32")


@pytest.fixture(scope="module")
def model(kind: str, original: Path) -> Path:
    return in_format_of(kind, original)


@pytest.mark.parametrize("cuts", [(), (3,), (2, 4)])
@pytest.mark.parametrize("temperature", [0.0, 0.9])
def test_multi_sample_row_matches_stepwise_decoding_across_rollbacks(
    kind: str, model: Path, cuts: Sequence[int], temperature: float
) -> None:
    sampling = {1: SamplingParams(temperature=temperature, seed=7)}
    pipeline = Pipeline.load(model, LAYERS, cuts, kinds=[kind])
    pipeline.prefill(1, PROMPT, samplings=sampling)
    text = list(PROMPT)
    for _ in range(20):
        text += pipeline.step([(1, len(text) - 1, text[-1:], 1)])
    pipeline.release([1])

    pipeline.prefill(1, PROMPT, samplings=sampling)
    begin = len(PROMPT) - 1
    sampled = pipeline.step([(1, begin, text[begin : begin + 9], 9)])
    assert list(sampled) == text[begin + 1 : begin + 10]
    # The third draft token is wrong: the samples up to it are right, and it is rolled back.
    draft_tokens = text[begin + 9 : begin + 15]
    draft_tokens[3] = (draft_tokens[3] + 1) % 200
    sampled = pipeline.step([(1, begin + 9, draft_tokens, 6)])
    assert list(sampled[:3]) == text[begin + 10 : begin + 13]
    sampled = pipeline.step([(1, begin + 12, text[begin + 12 : begin + 15], 3)])
    assert list(sampled) == text[begin + 13 : begin + 16]
    # All of them may be rolled back, too, by a row without draft tokens.
    assert pipeline.step([(1, begin + 13, text[begin + 13 : begin + 14], 1)]) == (text[begin + 14],)


def test_rows_with_and_without_draft_tokens_share_a_step(kind: str, model: Path) -> None:
    pipeline = Pipeline.load(model, LAYERS, (3,), kinds=[kind])
    prompts = [[5, 6, 7, 8], [9, 8, 7, 6, 5, 4], [3, 1, 4, 1, 5]]
    texts = [p + pipeline.generate(p, 12, request=10 + n) for n, p in enumerate(prompts)]
    at = [len(prompt) - 1 for prompt in prompts]
    for number, prompt in enumerate(prompts):
        pipeline.prefill(number, prompt)
    # Together at first, so that the one with draft tokens must be taken out of the batch.
    for num_samples in ((1, 1, 1), (1, 4, 1), (2, 1, 1), (1, 1, 5)):
        rows = [
            (n, at[n], texts[n][at[n] : at[n] + num_samples[n]], num_samples[n])
            for n in range(len(prompts))
        ]
        wanted = [t for n in range(3) for t in texts[n][at[n] + 1 : at[n] + 1 + num_samples[n]]]
        assert list(pipeline.step(rows)) == wanted
        at = [place + count for place, count in zip(at, num_samples, strict=True)]


def test_multi_sample_row_has_the_logprobs_of_stepwise_decoding(kind: str, model: Path) -> None:
    pipeline = Pipeline.load(model, LAYERS, kinds=[kind])
    sampling = {1: SamplingParams(temperature=0, logprobs=2)}
    pipeline.prefill(1, PROMPT, samplings=sampling)
    text, scores = list(PROMPT), []
    for _ in range(3):
        (sampled,) = pipeline.step([(1, len(text) - 1, text[-1:], 1)])
        text.append(sampled.token)
        scores.append(sampled)
    pipeline.release([1])
    pipeline.prefill(1, PROMPT, samplings=sampling)
    together = pipeline.step([(1, len(PROMPT) - 1, text[len(PROMPT) - 1 : -1], 3)])
    assert all(isinstance(sampled, TokenWithLogprobs) for sampled in together)
    assert [sampled.token for sampled in together] == [sampled.token for sampled in scores]
    for one, other in zip(together, scores, strict=True):
        assert one.logprobs.token == pytest.approx(other.logprobs.token, abs=1e-3)


def loaded(kind: str, path: Path) -> tuple[Engine, bool]:
    engine = new_engine(kind)
    info = engine.load(LoadSpec(path=str(path), start=0, end=LAYERS), lambda _: None)
    return engine, info.capabilities.can_rollback


def run(engine: Engine, rows: Sequence[Row], new_requests: Sequence[NewRequest] = ()) -> object:
    count = sum(row.num_tokens for row in rows)
    step = Step(
        pipeline="p",
        session=0,
        step=0,
        rows=tuple(rows),
        tensor=Tensor("i32", (count,)),
        new_requests=tuple(new_requests),
        new_blocks=tuple(allocated(new_request.request_id) for new_request in new_requests),
    )
    return engine.step(step, np.ones(count, "<i4").tobytes())


def refused(engine: Engine, rows: Sequence[Row], new_requests: Sequence[NewRequest] = ()) -> str:
    with pytest.raises(StepRejected) as caught:
        run(engine, rows, new_requests)
    assert caught.value.code == "bad-step"
    return str(caught.value)


def test_only_draft_tokens_are_rolled_back_and_only_once(kind: str, model: Path) -> None:
    engine, can_rollback = loaded(kind, model)
    assert can_rollback
    run(engine, [Row(1, 0, 4, 0)], [NewRequest(1, GREEDY)])
    assert "begins at 3" in refused(engine, [Row(1, 3, 1, 1)])
    run(engine, [Row(1, 4, 4, 3)])
    assert "begins at 5" in refused(engine, [Row(1, 5, 1, 1)])
    run(engine, [Row(1, 6, 1, 1)])
    assert "begins at 6" in refused(engine, [Row(1, 6, 1, 1)])
    run(engine, [Row(1, 7, 1, 1)])


def test_too_many_samples_are_refused(kind: str, model: Path) -> None:
    engine, _ = loaded(kind, model)
    num_samples = 1 + MAX_DRAFT_TOKENS
    count = MAX_SAMPLES // num_samples + 1
    rows = [Row(number, 0, num_samples, num_samples) for number in range(count)]
    reason = refused(engine, rows, [NewRequest(number, GREEDY) for number in range(count)])
    assert f"{count * num_samples} samples" in reason


def test_positions_rolled_back_do_not_count_as_capacity(kind: str, model: Path) -> None:
    engine = new_engine(kind)
    per_token = sum(Backend(kind).describe(model).kv_bytes_per_token)
    kv_bytes = 2 * BLOCK_TOKENS * per_token
    spec = LoadSpec(path=str(model), start=0, end=LAYERS, kv_bytes=kv_bytes)
    info = engine.load(spec, lambda _: None)
    assert info.capabilities.kv_tokens == 2 * BLOCK_TOKENS == 128
    run(engine, [Row(0, 0, 126, 4)], [NewRequest(0, GREEDY)])
    assert "129 positions" in refused(engine, [Row(0, 126, 3, 1)])
    run(engine, [Row(0, 123, 5, 5)])
    assert "129 positions" in refused(engine, [Row(0, 124, 5, 5)])


def test_sliding_window_model_accepts_drafts_only_if_it_can_rollback(
    kind: str, tmp_path: Path
) -> None:
    if kind == "toy":
        pytest.skip("it runs no model with sliding windows")
    needs_safetensors(kind)
    if kind == "sglang":
        pytest.skip("it refuses Gemma; tests/sglang rolls back the windows of gpt-oss")
    engine, can_rollback = loaded(
        kind, make_tiny_model("gemma3_text", tmp_path / "gemma3", dtype="float32")
    )
    if can_rollback:
        run(engine, [Row(1, 0, 30, 9)], [NewRequest(1, GREEDY)])
        run(engine, [Row(1, 25, 2, 1)])
    else:
        assert "roll back draft tokens" in refused(
            engine, [Row(1, 0, 2, 2)], [NewRequest(1, GREEDY)]
        )
        run(engine, [Row(1, 0, 2, 1)], [NewRequest(1, GREEDY)])


def test_draft_row_with_penalties_is_rejected_without_token_ids(kind: str, model: Path) -> None:
    engine, _ = loaded(kind, model)
    sampling = SamplingParams(presence_penalty=1.0)
    new_request = NewRequest(1, sampling, history=build_sampling_history(sampling, [1, 2], 1))
    assert "token ids" in refused(engine, [Row(1, 0, 2, 2)], [new_request])


@pytest.mark.parametrize("temperature", [0.0, 0.9])
def test_only_accepted_tokens_count_for_penalties(
    kind: str, model: Path, temperature: float
) -> None:
    if kind in ("toy", "sglang"):
        pytest.skip("the sampler is the same for all")
    pipeline = ScheduledPipeline.load(model, (0, 3, LAYERS), [kind])
    sampling = SamplingParams(temperature=temperature, seed=3, frequency_penalty=2, top_k=4)
    pipeline.start()
    [plain] = pipeline.run([PROMPT], 50, sampling=sampling)
    pipeline.start(lambda: Proposer([*PROMPT, *plain.tokens]))
    assert pipeline.run([PROMPT], 50, drafts=5, sampling=sampling)[0].tokens == plain.tokens
    assert sum(bool(step.rows) for step in pipeline.steps) < 25
