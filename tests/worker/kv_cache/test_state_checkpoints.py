"""Recurrent layers and sliding windows, with the real scheduler: whatever is cached,
preempted, rolled back or offloaded, the output is that of a run without any of this."""

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from pxd.executors.protocol import StepRejected
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS, FIRST_CHECKPOINT_BLOCK
from pxd.wire import NewBlocks, NewRequest, Row, StateCheckpoint, Step, Tensor
from pxd.worker.draft_rollback import Replay
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.pipeline.driven_head import Answer
from tests.support.tiny_models import make_tiny_model

pytestmark = pytest.mark.slow

TEXT = random.Random(1).choices(range(5, 90), k=400)
# In three stages, some have only state, and some only KV.
MODELS = {
    "qwen3_5 mlx": (0, 6),
    "gpt_oss mlx": (0, 1, 2, 6),
    "qwen3_5 torch": (0, 2, 3, 6),
    "gpt_oss torch": (0, 1, 2, 6),
    "qwen3_5 torch mlx": (0, 1, 2, 6),
}


@pytest.fixture(scope="module", params=MODELS)
def pipeline(request: Any, tmp_path_factory: pytest.TempPathFactory) -> ScheduledPipeline:
    directory: Path = tmp_path_factory.mktemp("state")
    architecture, *kinds = request.param.split()
    for kind in kinds:
        pytest.importorskip(kind)
    if "torch" in kinds:
        from tests.support.torch_models import make_torch_model

        path = make_torch_model(architecture, directory / "model")
    else:
        path = make_tiny_model(architecture, directory / "model")
    offloading = {"offload_bytes": 1 << 24, "offload_directory": str(directory / "kv")}
    return ScheduledPipeline.load(path, MODELS[request.param], kinds, **offloading)


def uncached(pipeline: ScheduledPipeline, prompt: Sequence[int], count: int) -> Answer:
    pipeline.start(prefix_cache=False)
    return pipeline.run([prompt], count)[0]


def assert_same(got: Answer, wanted: Answer) -> None:
    assert got.tokens == wanted.tokens
    assert got.logprobs == pytest.approx(wanted.logprobs, abs=2e-3)


def test_prompts_start_from_the_last_checkpoint_that_they_share(
    pipeline: ScheduledPipeline,
) -> None:
    prompts = [TEXT[:170], TEXT[:169], TEXT[:167], TEXT[:166]]
    wanted = [uncached(pipeline, prompt, 3) for prompt in prompts[1:]]
    pipeline.start(offload_slots=0)
    pipeline.run(prompts[:1], 2)
    outputs = pipeline.run(prompts[1:], 3)
    assert [output.cached for output in outputs] == [166, 166, 0]
    for got, expected in zip(outputs, wanted, strict=True):
        assert_same(got, expected)


def test_caches_shrink_and_grow_under_running_requests(pipeline: ScheduledPipeline) -> None:
    prompts, budgets = [TEXT[:170], TEXT[50:250], TEXT[100:240]], {6: 256, 20: 4096, 24: 512}
    wanted = [uncached(pipeline, prompt, 8) for prompt in prompts]
    pipeline.start(prefill_chunk=100)
    within: dict[int, bool] = {}

    def follow_plan() -> None:
        for step in sorted(step for step in budgets if step <= len(pipeline.steps))[-1:]:
            within[step] = pipeline.resize(budgets[step])

    try:
        outputs = pipeline.run(prompts, 8, after_step=follow_plan)
    finally:
        for engine in pipeline.engines:
            engine.resize(1 << 26)
    assert within == dict.fromkeys(budgets, True)
    for got, expected in zip(outputs, wanted, strict=True):
        assert_same(got, expected)


def test_the_latest_prefix_survives_when_the_cache_shrinks(pipeline: ScheduledPipeline) -> None:
    wanted = uncached(pipeline, TEXT[:170], 3)
    pipeline.start(offload_slots=0)
    pipeline.run([TEXT[start:] for start in range(320, 326)], 1)
    pipeline.run([TEXT[:170]], 1)
    try:
        pipeline.resize(3 * BLOCK_TOKENS)
        pipeline.run([], 0)
        assert pipeline.resize(3 * BLOCK_TOKENS)
        for engine in pipeline.engines:
            spec = engine.runner.kv_cache.spec
            size = spec.state_bytes + spec.block_bytes
            assert engine._checkpoints.nbytes <= spec.capabilities.num_checkpoints * size
        (output,) = pipeline.run([TEXT[:170]], 3)
    finally:
        for engine in pipeline.engines:
            engine.resize(1 << 26)
    moved = [source for step in pipeline.steps for source, _ in step.moves]
    assert min(moved) < FIRST_CHECKPOINT_BLOCK < max(moved)
    assert output.cached == 166
    assert_same(output, wanted)


def test_branching_turns_keep_few_blocks_and_the_longer_prefix_still_hits(
    pipeline: ScheduledPipeline,
) -> None:
    """The third prompt takes over the first four blocks, and the fourth needs the fifth again."""
    wanted = uncached(pipeline, TEXT[:370], 2)
    pipeline.start(offload_slots=0)
    pipeline.run([TEXT[:300]], 1)
    pipeline.run([TEXT[:370]], 1)
    pipeline.run([TEXT[:296] + TEXT[:9]], 1)
    assert max(engine.memory().kept for engine in pipeline.engines) <= 8
    (got,) = pipeline.run([TEXT[:370]], 2)
    assert got.cached == 366
    assert_same(got, wanted)


def test_rejected_draft_tokens_are_rolled_back(pipeline: ScheduledPipeline) -> None:
    wanted = uncached(pipeline, TEXT[:30], 12)
    pipeline.start(lambda: Proposer(TEXT[:30] + wanted.tokens), offload_slots=0)
    assert_same(pipeline.run([TEXT[:30]], 12, drafts=4)[0], wanted)
    rows = [row for step in pipeline.steps for row in step.rows]
    assert sum(row.num_tokens for row in rows) > 30 + 12, "no draft token was rejected"
    assert len(rows) < 12, "no draft token was accepted"


@pytest.mark.parametrize(("num_requests", "drafts"), [(1, 4), (2, 0)], ids=["drafts", "batch"])
def test_next_turn_hits_a_checkpoint_inside_the_previous_output(
    pipeline: ScheduledPipeline, num_requests: int, drafts: int
) -> None:
    prompts = [TEXT[:124], TEXT[200:340]][:num_requests]
    text = prompts[0] + uncached(pipeline, prompts[0], 76).tokens
    wanted = uncached(pipeline, text, 3)
    pipeline.start(lambda: Proposer(text), offload_slots=0)
    pipeline.run(prompts, 76, drafts=drafts)
    shortened, got = pipeline.run([text[:-2], text], 3)
    assert (shortened.cached, got.cached) == (192, len(text) - 1)
    assert shortened.tokens[:2] == text[-2:]
    assert_same(got, wanted)


def test_preempted_request_resumes_with_the_same_output(pipeline: ScheduledPipeline) -> None:
    prompts = [TEXT[:126], TEXT[1:127]]
    wanted = [uncached(pipeline, prompt, 6) for prompt in prompts]
    pipeline.start(kv_tokens=5 * BLOCK_TOKENS, offload_slots=0)
    for got, expected in zip(pipeline.run(prompts, 6), wanted, strict=True):
        assert_same(got, expected)
    assert sum(len(step.new_requests) for step in pipeline.steps) == 3


def test_the_next_session_loads_an_offloaded_checkpoint(pipeline: ScheduledPipeline) -> None:
    wanted = uncached(pipeline, TEXT[200:298], 3)
    pipeline.start()
    pipeline.run([TEXT[200:300]], 1)
    pipeline.start()
    (got,) = pipeline.run([TEXT[200:298]], 3)
    assert got.cached == 96
    assert_same(got, wanted)


@pytest.mark.parametrize("fault", ["no checkpoint", "other blocks", "other position"])
def test_a_prefix_without_its_state_is_rejected(pipeline: ScheduledPipeline, fault: str) -> None:
    pipeline.start(offload_slots=0)
    pipeline.run([TEXT[:100]], 1)
    hits = next(new.blocks for step in pipeline.steps for new in step.new_blocks)[:1]
    (save,) = (save for step in pipeline.steps for save in step.saves)
    restores = {
        "no checkpoint": (),
        "other blocks": (StateCheckpoint(1, 96, (*hits, *save.blocks[1:])),),
        "other position": (StateCheckpoint(1, 97, save.blocks),),
    }
    position = restores[fault][0].position if restores[fault] else 64
    step = Step(
        pipeline="p",
        session=pipeline.session,
        step=99,
        rows=(Row(1, position, 1, 1),),
        tensor=Tensor("i32", (1,)),
        new_requests=(NewRequest(1, SamplingParams(), 64, hits),),
        new_blocks=(NewBlocks(1, (*hits, 99)),),
        restores=restores[fault],
    )
    with pytest.raises(StepRejected, match=r"request 1 .*(checkpoint|restore)"):
        pipeline.engines[0].step(step, bytes(4))


def test_replay_build_inputs_slices_out_the_requests_accepted_tokens() -> None:
    rows = (Row(1, 0, 1, 0), Row(2, 7, 3, 3))
    step = Step(pipeline="p", session=0, step=0, rows=rows, tensor=Tensor("f16", (4, 1)))
    replay = Replay.from_step(step, b"aabbccdd", 2, None)
    assert replay.build_inputs(2, 9) == (Row(2, 7, 2, 0), Tensor("f16", (2, 1)), b"bbcc")
