"""MLX waits once for each step and stage, and a whole model has started its next token by then.
Whatever happens instead of that token, the output is that of plain decoding."""

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from pxd.backends.mlx import runner
from pxd.cluster.reports import FastPath
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler_config import StepLimits
from pxd.worker import async_decode
from pxd.worker.async_decode import FAST_PATH, FORCE_ENV_VAR
from pxd.worker.sampling.sampler import Sampler
from tests.backends.mlx.mlx_counts import as_on_a_gpu, counting_waits
from tests.backends.pipeline import GREEDY, Pipeline
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.support.tiny_models import make_in_process

pytestmark = pytest.mark.slow

LAYERS = 6
TEXT = random.Random(1).choices(range(5, 90), k=200)
USUAL = SamplingParams(temperature=0.7, top_k=20, top_p=0.8, seed=1)
NUCLEUS = SamplingParams(temperature=1, top_p=0.95, seed=2)


@pytest.fixture(scope="module", params=["qwen3_5", "gpt_oss"])
def path(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Both have full attention beside their recurrent layers or windows."""
    return make_in_process(request.param, tmp_path_factory.mktemp("async") / "model")


@pytest.fixture(scope="module")
def whole(path: Path) -> ScheduledPipeline:
    with as_on_a_gpu():
        return ScheduledPipeline.load(path, (0, LAYERS))


def waits_of_decodes(pipeline: Pipeline, samplings: Sequence[SamplingParams]) -> list[Any]:
    """The waits of the last of some decode steps, with a request for each of `samplings`."""
    texts = {request: TEXT[: 7 + request] for request in range(len(samplings))}
    for request, text in texts.items():
        pipeline.prefill(request, text, samplings={request: samplings[request]})

    def decode() -> None:
        rows = [(request, len(text) - 1, text[-1:], 1) for request, text in texts.items()]
        for text, token in zip(texts.values(), pipeline.step(rows), strict=True):
            text.append(token)

    decode()
    with counting_waits() as waits:
        for _ in range(3):
            waits.clear()
            decode()
    pipeline.release([*texts])
    return waits


def test_each_stage_syncs_with_the_device_once_per_decode_step(path: Path) -> None:
    with as_on_a_gpu():
        pipeline = Pipeline.load(path, LAYERS, (2, 4))
    for samplings in ([GREEDY], [USUAL], [GREEDY, USUAL, NUCLEUS]):
        waits = waits_of_decodes(pipeline, samplings)
        assert len(waits) == 3, waits


def test_unsplit_model_queues_the_next_token_before_syncing(
    whole: ScheduledPipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert FastPath(FAST_PATH) in whole.infos[0].fast_paths
    monkeypatch.setattr(async_decode, "MAX_PAUSE_STEPS", 0)
    pipeline = Pipeline(whole.engines)
    for samplings in ([GREEDY], [USUAL], [GREEDY, USUAL, NUCLEUS]):
        [wait] = waits_of_decodes(pipeline, samplings)
        assert wait.queued > 20 * LAYERS


def eventful_run(pipeline: ScheduledPipeline) -> dict[int, Any]:
    """Every result of a session in which requests come, end, speculate and are preempted."""
    pipeline.start(lambda: Proposer(TEXT), kv_tokens=(3 + pipeline.state_blocks) * BLOCK_TOKENS)
    scheduler, [engine], head = pipeline.scheduler, pipeline.engines, pipeline.head

    def add(number: int, prompt: Sequence[int], count: int, **sampling: Any) -> None:
        params = SamplingParams(logprobs=2, seed=number, **sampling)
        head.add(EngineRequest(request_id=number, tokens=prompt, max_new=count, sampling=params))

    def run(steps: int, drafts: int = 0) -> None:
        pipeline.limits = StepLimits(max_draft_tokens=drafts, may_run_ahead=False)
        for _ in range(steps):
            pipeline.turn()

    add(1, TEXT[:3], 100, temperature=0)
    for _ in range(3):  # before the window is full, when it is, and after
        run(3)
        run(1, drafts=2)
    run(3)
    engine.probe()
    run(2)
    add(2, TEXT[:56], 14, temperature=0.7, top_k=20, top_p=0.8, repetition_penalty=1.3)
    run(5)
    engine.resize(1 << 26)
    run(3)
    add(3, TEXT[:5], 100, temperature=1, top_p=0.3)
    run(10)
    head.drop(1)
    run(4)
    scheduler._requests.preempt(scheduler._running[3])
    run(5)
    add(4, [*TEXT[:56], *head.answers[2].tokens], 3)
    run(7)
    return head.answers


def test_async_decode_output_is_bit_identical_to_plain_decoding(
    whole: ScheduledPipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(async_decode, "MAX_PAUSE_STEPS", 0)
    started = []
    right = Sampler.device_tokens

    def sometimes_wrong(sampler: Sampler, pending: Any) -> Any:
        started.append(True)
        return right(sampler, pending) ^ int(len(started) % 7 == 0)

    monkeypatch.setattr(Sampler, "device_tokens", sometimes_wrong)
    found = eventful_run(whole)
    assert len(started) > 20
    monkeypatch.setattr(whole.engines[0], "_async_decoder", None)
    assert found == eventful_run(whole)
    assert found.keys() == {1, 2, 3, 4}


def test_async_decode_backs_off_after_mispredicted_tokens(whole: ScheduledPipeline) -> None:
    pipeline = Pipeline(whole.engines)
    with counting_waits() as waits:
        for position, token in enumerate(TEXT[:24]):
            pipeline.step([(1, position, [token], 1)])
    pipeline.release([1])
    assert 0 < sum(wait.queued > 0 for wait in waits) <= 5


def test_async_decode_is_off_on_cpu_and_after_failed_validation(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert FAST_PATH not in [each.name for each in Pipeline.load(path, LAYERS).infos[0].fast_paths]
    monkeypatch.setenv(FORCE_ENV_VAR, "on")
    monkeypatch.setattr(runner, "prepare_token_rollback", lambda _: lambda: None)
    pipeline = Pipeline.load(path, LAYERS)
    *_, outcome = pipeline.infos[0].fast_paths
    assert "differ" in outcome.reason
    assert [wait.queued for wait in waits_of_decodes(pipeline, [GREEDY])] == [0]
