"""Restored state equals computed state, while indexers, windows and routers all have to choose."""

from pathlib import Path

import pytest

from tests.support.markers import extended_except

pytest.importorskip("llama_cpp")

from pxd.model_options import ModelVariant
from pxd.request_options import SamplingParams, Score
from pxd.scheduler.blocks import round_down_to_blocks
from tests.backends.llama_cpp.answers import load_for_restores, message
from tests.backends.llama_cpp.tiny import FAMILIES, short_window, tiny_gguf
from tests.backends.restores import check_restores
from tests.backends.scheduled import Proposer
from tests.models.gguf_files import directory_of

pytestmark = pytest.mark.slow

LAYERS = 12
INDEXED = ["qwen4exp", "glm-5", "glm-5.3-flash", "deepseek4"]
"""MiniMax M3 has an indexer too, but takes no draft tokens."""


def model(family: str, root: Path, settings: dict | None = None) -> Path:
    sizes = short_window(family) if family in FAMILIES else {}
    if family == "deepseek4":
        sizes["attention.indexer.top_k"] = 16
    return directory_of(tiny_gguf(family, LAYERS, root, sizes | (settings or {})), root)


@pytest.mark.parametrize("kv_bits", extended_except([16, 8], 16))
@pytest.mark.parametrize("family", [*INDEXED, "minimax-m3", "gpt-oss"])
def test_restored_state_matches_recomputed_output_whole_and_split(
    tmp_path: Path, family: str, kv_bits: int
) -> None:
    path = model(family, tmp_path)
    variant = ModelVariant(kv_bits=kv_bits)
    whole, split = (
        check_restores(load_for_restores(path, bounds, variant=variant))
        for bounds in ((0, LAYERS), (0, 4, 8, LAYERS))
    )
    assert split == whole


@pytest.mark.parametrize("bounds", [(0, LAYERS), (0, 4, 8, LAYERS)], ids=["whole", "split"])
def test_a_hybrid_model_scores_a_shared_prefix_from_a_checkpoint(tmp_path, bounds):
    pipeline = load_for_restores(model("qwen35", tmp_path), bounds)
    examples = message(0, 200)
    questions = [message(seed, 20) for seed in (1, 2)]
    prompts = [[*examples, *question, choice, 7] for question in questions for choice in (3, 4, 5)]

    def score(prompt):
        first, *rest = prompt
        scoring = {"sampling": SamplingParams(logprobs=1), "task": Score(tuple(rest))}
        [answer] = pipeline.run([[first]], len(rest), **scoring)
        assert answer.tokens == rest
        return answer

    pipeline.start()
    answers = [score(prompt) for prompt in prompts]
    # The second prompt shows what is shared, and the fourth that the question is not.
    resumed = [answer.cached >= round_down_to_blocks(len(examples)) for answer in answers]
    assert resumed == [False, False, True, False, True, True]
    for prompt, answer in zip(prompts, answers, strict=True):
        pipeline.start()
        fresh = score(prompt)
        assert not fresh.cached
        assert answer.logprobs == pytest.approx(fresh.logprobs, abs=0.01)


@pytest.mark.parametrize("snapshots", [0, 3])
@pytest.mark.parametrize("family", extended_except(INDEXED, "qwen4exp"))
def test_indexer_model_answer_is_independent_of_rejected_drafts(
    tmp_path: Path, family: str, snapshots: int
) -> None:
    pipeline = load_for_restores(model(family, tmp_path), (0, 4, LAYERS), snapshots=snapshots)
    answers = []
    for wrong_token in (200, 300):  # Other drafts, in the same chunks.
        pipeline.start(lambda token=wrong_token: Proposer([token] * 300), offload_slots=0)
        answers += pipeline.run([message(0, 200)], 12, drafts=3)
        assert any(row.num_samples > 1 for step in pipeline.steps for row in step.rows)
    assert answers[0] == answers[1]


def test_qwen4exp_with_partial_rope_sections_is_restored_when_split(tmp_path: Path) -> None:
    path = model("qwen4exp", tmp_path, {"rope.dimension_sections": [8, 4, 4, 0]})
    check_restores(load_for_restores(path, (0, 4, LAYERS)))


def test_stage_without_any_of_the_models_windows_rolls_back_and_restores(tmp_path: Path) -> None:
    path = model("gemma3", tmp_path, {"attention.sliding_window_pattern": lambda i: i >= 2})
    answers = []
    for bounds in ((0, LAYERS), (0, 2, LAYERS)):
        pipeline = load_for_restores(path, bounds)
        check_restores(pipeline)
        # Scheduled as one stage, both get the same chunks, and so the same rounding.
        pipeline.start(lambda: Proposer([200] * 300), offload_slots=0, stages=1)
        answers += pipeline.run([message(0, 200)], 12, drafts=3)
    assert answers[0] == answers[1]
