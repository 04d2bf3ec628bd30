"""Rejected draft tokens are undone without a second pass."""

from pathlib import Path
from unittest import mock

import pytest

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import MAX_DRAFT_TOKENS
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.support.tiny_models import make_tiny_model

pytest.importorskip("mlx.core")
pytestmark = pytest.mark.slow

PROMPT = [11, 12, 13]  # shorter than a window, which the output then fills
NUM_TOKENS = 24


@pytest.mark.parametrize("bounds", [(0, 6), (0, 1, 2, 6)], ids=["whole", "split"])
@pytest.mark.parametrize(
    ("architecture", "replays"),
    [("qwen3_5", False), ("qwen3_next", False), ("gpt_oss", False), ("mamba2", True)],
)
def test_a_stage_replays_drafts_only_if_it_reports_no_snapshots(
    tmp_path: Path, architecture: str, replays: bool, bounds: tuple[int, ...]
) -> None:
    model = make_tiny_model(architecture, tmp_path / "model", dtype="float32")
    pipeline = ScheduledPipeline.load(model, bounds, ["mlx"])
    runners = [engine.runner for engine in pipeline.engines]
    snapshots = min(runner.kv_cache.spec.capabilities.snapshots for runner in runners)
    assert snapshots == (0 if replays else MAX_DRAFT_TOKENS)
    pipeline.start()
    [plain] = pipeline.run([PROMPT], NUM_TOKENS)

    for num_drafts in (2, 7):
        pipeline.start(lambda: Proposer(PROMPT + plain.tokens))
        with mock.patch.object(runners[-1], "forward", wraps=runners[-1].forward) as forward:
            [drafted] = pipeline.run([PROMPT], NUM_TOKENS, drafts=num_drafts)
        assert drafted.tokens == plain.tokens
        assert drafted.logprobs == pytest.approx(plain.logprobs, abs=1e-4)
        rows = [row for step in pipeline.steps for row in step.rows]
        assert sum(row.num_tokens for row in rows) > len(PROMPT) + NUM_TOKENS, "none was rejected"
        assert (forward.call_count > len(rows)) == replays


@pytest.mark.parametrize("architecture", ["qwen3_5", "gpt_oss"])
def test_a_health_check_between_steps_loses_no_accepted_draft(
    tmp_path: Path, architecture: str
) -> None:
    model = make_tiny_model(architecture, tmp_path / "model", dtype="float32")
    pipeline = ScheduledPipeline.load(model, (0, 6), ["mlx"])
    pipeline.start()
    [plain] = pipeline.run([PROMPT], NUM_TOKENS)
    pipeline.start(lambda: Proposer(PROMPT + plain.tokens))
    [drafted] = pipeline.run([PROMPT], NUM_TOKENS, drafts=4, after_step=pipeline.engines[0].probe)
    assert drafted.logprobs == pytest.approx(plain.logprobs, abs=1e-4)


def test_a_block_that_ends_in_undone_drafts_is_no_prefix_hit(tmp_path: Path) -> None:
    model = make_tiny_model("qwen3_5", tmp_path / "model", dtype="float32")
    pipeline = ScheduledPipeline.load(model, (0, 6), ["mlx"])
    prompt = list(range(10, 10 + BLOCK_TOKENS - 4))
    pipeline.start()
    [answer] = pipeline.run([prompt], 6)
    conversation = prompt + answer.tokens + prompt + prompt
    proposer = mock.Mock(propose=lambda tokens, count: conversation[len(tokens) :][:count])
    pipeline.start(lambda: proposer)
    [cold] = pipeline.run([conversation], 2)

    # This fills the first block again, with accepted drafts that the health check then undoes.
    pipeline.run([prompt], 6, drafts=4, after_step=pipeline.engines[0].probe)
    [warm] = pipeline.run([conversation], 2)
    assert warm.cached > BLOCK_TOKENS
    assert warm.logprobs == pytest.approx(cold.logprobs, abs=1e-4)
