"""Every model that runs on SGLang, against transformers, on the paths of a GPU (`as_gpu.py`)."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest
from safetensors.torch import load_file, save_file

from pxd.executors.sglang.architectures import ARCHITECTURES
from pxd.executors.sglang.describe import describe
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from tests.executors.families import FAMILIES, Family
from tests.executors.family_matrix import TOLERANCE, cases, difference, text
from tests.sglang.family_cases import KV_BYTES, OTHERS, loaded, make_reference


@pytest.mark.parametrize(
    ("family", "cuts", "kinds"),
    [
        pytest.param(FAMILIES["Qwen3"], (2, 4), ["sglang"], id="Qwen3 in three stages"),
        pytest.param(FAMILIES["Qwen3.5, 3.6"], (), ["sglang"], id="Qwen3.5"),
        pytest.param(FAMILIES["Qwen3.5, 3.6 MoE"], (3,), ["sglang"], id="Qwen3.5 MoE in two"),
        pytest.param(FAMILIES["Qwen3.5, 3.6 MoE"], (3,), ["mlx", "sglang"], id="a Mac, then a PC"),
        pytest.param(FAMILIES["Qwen3.5, 3.6 MoE"], (3,), ["sglang", "mlx"], id="a PC, then a Mac"),
        # On PyTorch, its windows are state.
        pytest.param(FAMILIES["gpt-oss"], (2,), ["torch", "sglang"], id="gpt-oss beside PyTorch"),
    ],
)
def test_matches_transformers_with_caching_batching_drafts_and_preemption(
    family: Family, cuts: Sequence[int], kinds: Sequence[str], tmp_path: Path
) -> None:
    """A prefix hit, a batch, rejected draft tokens, offloading and a preemption."""
    reference = make_reference(family, tmp_path / "model")
    with loaded(reference.path, cuts, kinds) as pipeline:
        for case, error in cases(reference, pipeline, 3 * BLOCK_TOKENS - 2):
            assert error < TOLERANCE, case


def test_every_supported_architecture_has_a_test_case() -> None:
    assert {*OTHERS, "qwen3", "qwen3_5_text", "qwen3_5_moe_text", "gpt_oss"} == {*ARCHITECTURES}


@pytest.mark.parametrize("name", OTHERS)
def test_two_stage_pipeline_matches_transformers(name: str, tmp_path: Path) -> None:
    reference, prompts = make_reference(OTHERS[name], tmp_path / "model"), [text(0, 70), text(1, 5)]
    with loaded(reference.path, (3,), ["sglang"]) as pipeline:
        pipeline.start(prefill_chunk=40, offload_slots=0)
        for prompt, output in zip(prompts, pipeline.run(prompts, 3), strict=True):
            assert difference(reference, prompt, output) < TOLERANCE


def test_multimodal_qwen_matches_transformers_and_described_cache_sizes(tmp_path: Path) -> None:
    """As Qwen publishes them, with a tied embedding as in their small models."""
    changes = {"tie_word_embeddings": True}
    reference = make_reference(Family("qwen3_5", changes), tmp_path / "model")
    file, settings = reference.path / "model.safetensors", reference.path / "config.json"
    tensors = {
        name.replace("language_model.", "").replace("model.", "model.language_model.", 1): tensor
        for name, tensor in load_file(file).items()
    }
    norm = tensors["model.language_model.norm.weight"]
    save_file(tensors | {"model.visual.norm.weight": +norm * 2, "mtp.norm.weight": norm * 3}, file)
    named = {"architectures": ["Qwen3_5ForConditionalGeneration"], **changes}
    settings.write_text(json.dumps(json.loads(settings.read_text()) | named))
    found, prompt = describe(reference.path), text(0, 30)
    sizes = CacheSizes(sum(found.kv_bytes_per_token[:3]), sum(found.state_bytes[:3]), 64)
    # Keys and values of one layer. Two with three inputs of 128 channels and four matrices.
    assert sizes[:2] == (2 * 2 * 16 * 4, 2 * (3 * 128 + 4 * 16 * 16) * 4)
    with loaded(reference.path, (3,), ["sglang"]) as pipeline:
        assert pipeline.infos[0].capabilities.kv_tokens == sizes.num_blocks(KV_BYTES) * BLOCK_TOKENS
        pipeline.start(offload_slots=0)
        assert difference(reference, prompt, pipeline.run([prompt], 3)[0]) < TOLERANCE
