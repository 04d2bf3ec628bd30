"""Some models on MLX against transformers' own. `scripts/check architectures` tries all."""

from pathlib import Path
from typing import Any

import pytest

from pxd.backends.mlx.split.skeleton import make_skeleton
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.models.describe import describe_files
from pxd.worker.backend import Backend
from tests.models.files import keep_part
from tests.support.markers import extended_except

pytest.importorskip("torch")

from transformers import AutoConfig, AutoModel

from tests.backends.mlx.architectures.architecture_reference import (
    REFUSED,
    SAME,
    TOLERANCE,
    compare,
    compare_variations,
    config_of,
    difference,
    make_reference,
)
from tests.backends.pipeline import Pipeline
from tests.support.torch_models import make_torch_model

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "changes"),
    extended_except(
        [
            ("llama", {"tie_word_embeddings": True}),
            # Windows that mlx-lm's code does not know of.
            ("gemma2", {"sliding_window": 32}),
            # transformers' Mixtral has no such switch, so its window stays.
            ("mixtral", {"sliding_window": 32, "use_sliding_window": False}),
            # Other settings for each type of layer.
            ("olmo3", {}),
            # Some columns turn, under names of its own.
            ("gpt_neox", {}),
            ("qwen3_moe", {}),
            # The router first chooses among groups of experts.
            ("deepseek_v3", {"n_routed_experts": 8, "num_local_experts": 8, "n_group": 2}),
        ],
        "gemma2",
        "deepseek_v3",
    ),
)
def test_logits_are_those_of_transformers(
    name: str, changes: dict[str, Any], tmp_path: Path
) -> None:
    assert compare(name, tmp_path, **changes) == (SAME, "")


def test_added_sliding_window_gives_the_same_tokens_whole_and_split(tmp_path: Path) -> None:
    """Each layer makes its mask from its own cache, whichever stage it is in."""
    assert compare("mixtral", tmp_path, sliding_window=32) == (SAME, "")
    prompt = list(range(5, 80))
    alone = Pipeline.load(tmp_path, 6).generate(prompt, 8)
    assert Pipeline.load(tmp_path, 6, [2, 4]).generate(prompt, 8, chunk=50) == alone


def test_mixtral_stage_loads_from_partial_files_without_layer_zero(tmp_path: Path) -> None:
    """mlx-lm's code tells it by the first layer, which is not here."""
    whole = make_torch_model("mixtral", tmp_path / "whole")
    checkpoint = describe_files(whole)
    part = keep_part(whole, tmp_path / "part", checkpoint.tensors_for(3, 6))
    spec = LoadSpec(path=str(part), start=3, end=6, kv_bytes=1 << 26)
    assert Backend("mlx").engine().load(spec, lambda _: None).capabilities.kv_tokens > 0


def test_glm_indexer_eps_matches_transformers_and_sharing_needs_mlx_vlm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = AutoConfig.for_model(**config_of("glm_moe_dsa", {}))
    config.save_pretrained(tmp_path)
    wanted = AutoModel.from_config(config).layers[0].self_attn.indexer
    assert make_skeleton(tmp_path).layers[0].self_attn.indexer.k_norm.eps == wanted.k_norm.eps
    config.indexer_types[-1] = "shared"
    config.save_pretrained(tmp_path)
    monkeypatch.setattr("pxd.backends.mlx.extra_models.vlm.RELEASE", "0.1")
    with pytest.raises(ExecutorError, match=r"needs mlx-vlm 0\.1 .* `scripts/install vlm`"):
        make_skeleton(tmp_path)


@pytest.mark.parametrize(("where", "wanted"), [("vision", SAME), ("all", REFUSED)])
def test_bidirectional_attention_is_accepted_for_vision_and_refused_for_all(
    tmp_path: Path, where: str, wanted: str
) -> None:
    plain = {"num_kv_shared_layers": 0, "hidden_size_per_layer_input": 0}
    plain |= {"attention_k_eq_v": True, "num_global_key_value_heads": 1}
    found, reason = compare("gemma4_text", tmp_path, use_bidirectional_attention=where, **plain)
    assert found == wanted, reason
    assert wanted == SAME or "use_bidirectional_attention" in reason


def test_hidden_act_that_mlx_lm_ignores_is_refused(tmp_path: Path) -> None:
    found, reason = compare("llama", tmp_path, hidden_act="relu")
    assert found == REFUSED
    assert "hidden_act = 'relu'" in reason


@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("llama", {"window": SAME, "linear": SAME, "yarn": SAME}),
        ("cohere2", {"full": SAME, "sliding": REFUSED, "full first": REFUSED}),
        ("deepseek_v3", {"interleave": SAME}),
        ("qwen4", {"linear": REFUSED, "yarn": SAME}),
    ],
)
def test_varied_settings_are_followed_or_refused(name, wanted, tmp_path):
    results = compare_variations(name, tmp_path)
    assert {variation: results[variation][0] for variation in wanted} == wanted, results


def test_mistral_with_layer_types_has_windows_only_there(tmp_path):
    layer_types = ["full_attention", "sliding_attention"] * 3
    settings = config_of("llama", {"sliding_window": 32, "layer_types": layer_types})
    wanted = make_reference(settings | {"model_type": "ministral"}, tmp_path, 90)
    file = tmp_path / "config.json"
    file.write_text(file.read_text().replace('"ministral"', '"mistral"'))
    assert difference(tmp_path, wanted) < TOLERANCE
