import json
from pathlib import Path
from typing import Any

import pytest

from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.shards import INDEX_NAME
from tests.models.files import (
    CONFIG,
    flip,
    layer_shapes,
    model_shapes,
    write_model,
    write_raw,
    write_safetensors,
    write_sharded,
)


def test_describe_files_gives_exact_layer_embedding_and_lm_head_bytes(tmp_path: Path) -> None:
    untied = describe_files(write_model(tmp_path / "untied"))
    assert untied.layer_bytes == (128, 256, 384)
    assert (untied.embedding_bytes, untied.lm_head_bytes, untied.tied) == (160, 16 + 160, False)
    tied = describe_files(write_model(tmp_path / "tied", model_shapes(tied=True)))
    assert (tied.embedding_bytes, tied.lm_head_bytes, tied.tied) == (160, 16 + 160, True)
    assert untied.has_exact_sizes
    assert untied.missing == ()


def test_layer_bytes_exclude_vision_and_mtp_tensors(tmp_path: Path) -> None:
    shapes = {
        **{f"language_model.{name}": shape for name, shape in model_shapes().items()},
        **layer_shapes(3, "vision_tower.encoder.layers."),
        **{
            f"vision_tower.encoder.layers.{i}.norm.{j}": ("F32", (9,))
            for i in range(3)
            for j in "ab"
        },
        "multi_modal_projector.weight": ("F32", (100,)),
        "language_model.model.layers.3.eh_proj.weight": ("BF16", (64,)),
        "language_model.mtp.layers.0.weight": ("BF16", (64,)),
    }
    config = {"num_hidden_layers": None, "text_config": {"num_hidden_layers": 3}}
    checkpoint = describe_files(write_model(tmp_path, shapes, config))
    assert checkpoint.layer_prefix == "language_model.model.layers."
    assert checkpoint.layer_bytes == (128, 256, 384)
    assert (checkpoint.embedding_bytes, checkpoint.lm_head_bytes) == (160, 176)
    assert checkpoint.vision_bytes == sum(checkpoint.layer_bytes) + 4 * (6 * 9 + 100)


def test_layer_bytes_are_split_evenly_if_tensors_lack_layer_numbers(tmp_path: Path) -> None:
    shapes = {"model.embed_tokens.weight": ("BF16", (10, 8)), "model.all.weight": ("BF16", (150,))}
    checkpoint = describe_files(write_model(tmp_path, shapes))
    assert checkpoint.layer_prefix is None
    assert checkpoint.layer_bytes == (100, 100, 100)


def test_missing_config_fields_are_none_or_inferred_from_tensor_names(tmp_path: Path) -> None:
    absent = dict.fromkeys(("num_hidden_layers", "vocab_size", "max_position_embeddings"))
    checkpoint = describe_files(write_model(tmp_path, config=absent))
    assert checkpoint.layers == 3
    assert checkpoint.vocabulary is None
    assert checkpoint.context is None
    with pytest.raises(ModelError, match="show the number of layers"):
        describe_files(write_model(tmp_path, {"weight": ("F32", (1,))}, absent))


def test_allow_partial_estimates_sizes_from_index_if_shards_are_missing(tmp_path: Path) -> None:
    shapes = model_shapes()
    whole = describe_files(write_sharded(tmp_path / "whole", shapes))
    part = write_sharded(tmp_path / "part", shapes)
    for file in part.glob("*.safetensors"):
        file.unlink()
    estimated = describe_files(part, allow_partial=True)
    assert not estimated.has_exact_sizes
    assert len(estimated.missing) == 3
    total = sum(whole.layer_bytes) + whole.embedding_bytes + whole.lm_head_bytes
    estimate = sum(estimated.layer_bytes) + estimated.embedding_bytes + estimated.lm_head_bytes
    assert 0.9 * total < estimate < 1.1 * total
    assert estimated.embedding_bytes == 160


def test_missing_shard_is_named_in_error_with_or_without_index(tmp_path: Path) -> None:
    write_sharded(tmp_path, model_shapes())
    (tmp_path / "model-00002-of-00003.safetensors").unlink()
    lacks = r"lacks model-00002-of-00003\.safetensors: copy the rest"
    with pytest.raises(ModelError, match=lacks):
        describe_files(tmp_path)
    (tmp_path / INDEX_NAME).unlink()
    with pytest.raises(ModelError, match=lacks):
        describe_files(tmp_path)


def test_stale_shard_index_beside_single_weight_file_is_ignored(tmp_path: Path) -> None:
    plain = describe_files(write_model(tmp_path / "plain"))
    places = {
        name: f"model-{i % 2 + 1:05}-of-00002.safetensors" for i, name in enumerate(plain.shards)
    }
    for number, weight_map in enumerate((places, {f"old.{n}": file for n, file in places.items()})):
        stale = write_model(tmp_path / f"{number}")
        (stale / INDEX_NAME).write_text(json.dumps({"weight_map": weight_map}))
        assert describe_files(stale) == plain


def test_shard_headers_override_wrong_weight_map_in_index(tmp_path: Path) -> None:
    """An index that names another file, which is there, too."""
    right = describe_files(write_sharded(tmp_path, model_shapes())).shards
    index = json.loads((tmp_path / INDEX_NAME).read_text())
    index["weight_map"] = dict.fromkeys(right, min(right.values()))
    (tmp_path / INDEX_NAME).write_text(json.dumps(index))
    assert describe_files(tmp_path).shards == right


def test_duplicate_tensor_is_accepted_only_if_copies_are_identical(tmp_path: Path) -> None:
    """Loaders take either: they must be the same."""
    checkpoint = describe_files(write_sharded(tmp_path, model_shapes()))
    merged = write_safetensors(tmp_path / "model.safetensors", model_shapes())
    assert describe_files(tmp_path).shards == checkpoint.shards
    flip(merged, merged.stat().st_size - 1)
    with pytest.raises(ModelError, match=r"and model\.safetensors: remove"):
        describe_files(tmp_path)


def test_layer_beyond_config_count_is_rejected_unless_draft_layer(tmp_path: Path) -> None:
    """Unless it is for drafting, which has tensors of its own."""
    with pytest.raises(ModelError, match=r"layer 3, but layers 0 to 2 by its config\.json"):
        describe_files(write_model(tmp_path / "more", model_shapes(layers=4)))
    drafting = {"model.layers.3.eh_proj.weight": ("BF16", (64,))}
    describe_files(write_model(tmp_path / "drafts", model_shapes(layers=4) | drafting))


def test_a_stage_needs_only_the_files_of_its_layers(tmp_path: Path) -> None:
    checkpoint = describe_files(write_sharded(tmp_path, model_shapes(), shards=6))
    names = checkpoint.shards
    assert checkpoint.files_for(1, 2) == (names["model.layers.1.mlp.weight"],)
    ends = {names["model.embed_tokens.weight"], names["model.norm.weight"], names["lm_head.weight"]}
    assert set(checkpoint.files_for(0, 1)) == {names["model.layers.0.mlp.weight"], *ends}
    assert set(checkpoint.files_for(2, 3)) == {names["model.layers.2.mlp.weight"], *ends}
    assert len(checkpoint.files_for(0, 3)) == 6


def test_only_the_last_stage_needs_the_files_of_a_draft_layer(tmp_path: Path) -> None:
    draft = "model.layers.3.eh_proj.weight"
    shapes = model_shapes() | {draft: ("BF16", (64,))}
    checkpoint = describe_files(write_sharded(tmp_path, shapes, shards=7))
    assert checkpoint.shards[draft] not in checkpoint.files_for(0, 2)
    assert checkpoint.shards[draft] in checkpoint.files_for(2, 3)


@pytest.mark.parametrize(
    "name", ["../model.safetensors", "/etc/passwd", "/model.safetensors", "model.bin", "evil.py"]
)
def test_an_index_may_only_name_weight_files_in_its_folder(tmp_path: Path, name: str) -> None:
    write_sharded(tmp_path, model_shapes())
    index = json.loads((tmp_path / INDEX_NAME).read_text())
    index["weight_map"]["model.norm.weight"] = name
    (tmp_path / INDEX_NAME).write_text(json.dumps(index))
    with pytest.raises(ModelError, match="is not a safetensors file"):
        describe_files(tmp_path)


def test_shard_missing_a_tensor_listed_in_index_is_rejected(tmp_path: Path) -> None:
    write_sharded(tmp_path, model_shapes())
    index = json.loads((tmp_path / INDEX_NAME).read_text())
    index["weight_map"]["model.extra.weight"] = "model-00001-of-00003.safetensors"
    (tmp_path / INDEX_NAME).write_text(json.dumps(index))
    with pytest.raises(ModelError, match=r"lacks model\.extra\.weight"):
        describe_files(tmp_path)


def test_pickled_weights_are_refused(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    (tmp_path / "pytorch_model.bin").write_bytes(b"\x80\x04.")
    with pytest.raises(ModelError, match="pickle"):
        describe_files(tmp_path)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"num_hidden_layers": 10**9}, "is invalid"),
        ({"num_hidden_layers": 0}, "is invalid"),
        ({"model_type": "../evil"}, "model_type"),
        ({"model_type": 5}, "model_type"),
        ({"vocab_size": -5}, "is invalid"),
    ],
)
def test_invalid_layer_count_model_type_or_vocab_size_is_rejected(
    tmp_path: Path, config: dict[str, Any], message: str
) -> None:
    with pytest.raises(ModelError, match=message):
        describe_files(write_model(tmp_path, config=config))


@pytest.mark.parametrize("content", [b"", b"[1]", b"{", b"[" * 100_000, b"\xff\xfe"])
def test_a_damaged_configuration_is_refused(tmp_path: Path, content: bytes) -> None:
    write_model(tmp_path)
    (tmp_path / "config.json").write_bytes(content)
    with pytest.raises(ModelError, match=r"config\.json( is damaged|: line 1 is not UTF-8)"):
        describe_files(tmp_path)


def test_describe_files_error_names_missing_directory_config_or_weights(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="no directory"):
        describe_files(tmp_path / "nowhere")
    with pytest.raises(ModelError, match=r"no config\.json"):
        describe_files(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    with pytest.raises(ModelError, match=r"no model\*\.safetensors"):
        describe_files(tmp_path)
    write_raw(tmp_path / "model.safetensors", b"{}")
    assert describe_files(tmp_path).layer_bytes == (0, 0, 0)


def test_eos_tokens_come_from_the_generation_config_first(tmp_path: Path) -> None:
    assert describe_files(write_model(tmp_path)).eos == (2,)
    (tmp_path / "generation_config.json").write_text('{"eos_token_id": [7, 8]}')
    assert describe_files(tmp_path).eos == (7, 8)


def test_infinity_in_a_configuration_is_fine(tmp_path: Path) -> None:
    write_model(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps({**CONFIG, "limit": float("inf")}))
    assert describe_files(tmp_path).layers == 3
