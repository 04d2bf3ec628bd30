"""The wrapper for any chat model of mlx-vlm. `scripts/check architectures mlx` tries them all."""

import json
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from transformers import AutoProcessor

from pxd.backends.mlx.cache.draft_states import can_keep_draft_states
from pxd.backends.mlx.describe import describe
from pxd.backends.mlx.extra_models.vlm import has_vlm
from pxd.backends.mlx.split.skeleton import make_skeleton
from pxd.backends.mlx.validation import supports_batches
from pxd.executors.protocol import ExecutorError
from pxd.models.vision import read_vision
from tests.backends.mlx.architectures.vlm_check import Chain
from tests.support.tiny_vlm_models import make_config, make_vlm_model

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not has_vlm(), reason="needs mlx-vlm")]


def test_layers_that_share_an_indexer_stay_together(tmp_path: Path) -> None:
    """A short dry run sees no choice being shared, and a cut there would give wrong logits."""
    reference = make_vlm_model("hy_v4", tmp_path)
    assert describe(tmp_path).splits == (2, 4)
    Chain(tmp_path, (0, 2, 4, 6), reference).check_chunks()


def test_qwen4_moe_splits_before_its_n_grams_and_batches_beyond_the_indexers_budget(
    tmp_path: Path,
) -> None:
    chain = Chain(tmp_path, (0, 3, 6), make_vlm_model("qwen4_moe", tmp_path))
    assert supports_batches(chain.stages[1], mx.float32)
    chain.check_batch()
    vision = read_vision(tmp_path)
    assert vision is not None
    assert vision.refusal == "qwen4_moe has a vision encoder, which pxd cannot run"


@pytest.mark.extended
def test_a_window_that_is_written_token_by_token_is_not_cut_back(tmp_path: Path) -> None:
    """DeepSeek V4's first layer has only such a window, so its drafts need a snapshot."""
    chain = Chain(tmp_path, (0, 1), make_vlm_model("deepseek_v4", tmp_path))
    assert not can_keep_draft_states(chain.stages[0], mx.float32)


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"model_type": "gpt17"}, r"neither mlx-lm \S+ nor mlx-vlm \S+ has code"),
        ({"model_type": "cache"}, "neither mlx-lm"),
        ({"model_type": "qwen4.language"}, "neither mlx-lm"),
        ({"model_type": "flux2"}, "flux2 generates images or videos, and is not a chat model"),
        ({"model_type": "rf-detr"}, "rfdetr finds objects"),
        ({"model_type": "llada2_moe"}, "diffusion"),
        ({"model_type": "inkling2"}, "needs the package mlx_audio"),
    ],
    ids=lambda value: value["model_type"] if isinstance(value, dict) else "",
)
def test_what_is_not_a_supported_chat_model_is_refused_by_name(
    tmp_path: Path, config: dict[str, Any], reason: str
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(ExecutorError, match=reason):
        make_skeleton(tmp_path)


@pytest.mark.parametrize(
    ("name", "changes", "reason"),
    [
        ("mistral_large4", {}, "does not know its cache class LatentCache"),
        ("qwen4_moe", {"ple_storage": {"manifest": "/etc/passwd"}}, "ple_storage names other"),
    ],
)
def test_unknown_caches_and_settings_that_name_files_are_refused(
    tmp_path: Path, name: str, changes: dict[str, Any], reason: str
) -> None:
    config = make_config(name)
    config["text_config"] |= changes
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(ExecutorError, match=reason):
        make_skeleton(tmp_path)


def test_importing_a_family_does_not_make_transformers_trust_remote_code(tmp_path: Path) -> None:
    before = AutoProcessor.from_pretrained
    (tmp_path / "config.json").write_text(json.dumps(make_config("molmo2")))
    make_skeleton(tmp_path)
    assert AutoProcessor.from_pretrained == before


def test_a_model_path_in_the_config_does_not_replace_weights_with_another_files(
    tmp_path: Path,
) -> None:
    """mlx-vlm would read Qwen4's n-gram embeddings from the directory that this setting names."""
    own, other = tmp_path / "own", tmp_path / "other"
    reference = make_vlm_model("qwen4_moe", own)
    other.mkdir()
    weights = mx.load(str(own / "model.safetensors"))
    assert isinstance(weights, dict)
    negated = {name: -array for name, array in weights.items()}
    mx.save_safetensors(str(other / "model.safetensors"), negated)
    config = json.loads((own / "config.json").read_text())
    (own / "config.json").write_text(json.dumps(config | {"model_path": str(other)}))
    Chain(own, (0, 6), reference).check_chunks()


@pytest.mark.parametrize(
    "name",
    [
        "cohere_compass",
        "ernie4_5_moe_vl",
        "glm4v",
        "llmjpvl",
        "minicpmo",
        "omoikane",
        "phi4_siglip",
    ],
)
def test_yarn_is_refused_where_the_code_mentions_rope_scaling_but_ignores_it(
    tmp_path: Path, name: str
) -> None:
    config = make_config(name)
    text = config.get("text_config", config)
    yarn = {"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 1024}
    if rope := text.get("rope_parameters"):
        rope.get("sliding_attention", rope).update(yarn, rope_type="yarn")
        text.pop("rope_scaling", None)
    else:
        text["rope_scaling"] = yarn
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(ExecutorError, match="has rope_scaling, but"):
        make_skeleton(tmp_path)
