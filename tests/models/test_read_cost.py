import json
import math
from pathlib import Path
from typing import Any

import pytest

from pxd.backends.mlx.describe import describe
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.formats.safetensors import read_header
from pxd.models.read_cost import read_cost
from pxd.planning.cost.config import cost_from_config, with_windows_as_state
from pxd.planning.model import ModelCost
from tests.models.files import model_shapes, write_model, write_sharded
from tests.support.tiny_models import make_tiny_model

CONFIG: dict[str, Any] = {
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "intermediate_size": 16,
    "tie_word_embeddings": False,
}


def formula(directory: Path) -> ModelCost:
    return cost_from_config(json.loads((directory / "config.json").read_text()))


def sharded(directory: Path) -> Path:
    write_sharded(directory, model_shapes())
    path = directory / "config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), **CONFIG}))
    return directory


def test_read_cost_gives_exact_sizes_when_weight_files_are_present(tmp_path: Path) -> None:
    for directory in (write_model(tmp_path / "one", config=CONFIG), sharded(tmp_path / "many")):
        cost = read_cost(directory)
        assert cost.layer_bytes == (128, 256, 384)
        assert (cost.embedding_bytes, cost.lm_head_bytes, cost.tied) == (160, 16 + 160, False)
        assert cost.layer_flops == cost.layer_bytes  # two FLOPs for each weight of two bytes


def test_read_cost_scales_estimate_to_index_total_if_shard_is_missing(tmp_path: Path) -> None:
    whole = read_cost(sharded(tmp_path / "whole"))
    directory = sharded(tmp_path / "partly")
    (directory / "model-00002-of-00003.safetensors").unlink()
    cost = read_cost(directory)
    total = sum(whole.layer_bytes) + whole.non_layer_bytes()
    assert sum(cost.layer_bytes) + cost.non_layer_bytes() == pytest.approx(total, abs=10)
    assert len(set(cost.layer_bytes)) == 1
    assert cost.kv_bytes_per_token == whole.kv_bytes_per_token


@pytest.mark.slow
@pytest.mark.parametrize("stored", ["bfloat16", "float32"])
def test_a_configuration_in_float32_counts_four_bytes_a_weight(tmp_path: Path, stored: str) -> None:
    directory = make_tiny_model("llama", tmp_path, dtype=stored)
    config = json.loads((directory / "config.json").read_text()) | {"dtype": "float32"}
    (directory / "config.json").write_text(json.dumps(config))
    header = read_header(file := directory / "model.safetensors")
    wanted = 4 * sum(math.prod(tensor.shape) for tensor in header.values())
    assert read_cost(directory).total_bytes == wanted

    total = sum(tensor.nbytes for tensor in header.values())
    index = {"weight_map": dict.fromkeys(header, file.name), "metadata": {"total_size": total}}
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))
    file.unlink()
    assert read_cost(directory).total_bytes == pytest.approx(wanted, rel=0.001)


def test_index_without_lm_head_implies_tied_embeddings(tmp_path: Path) -> None:
    directory = sharded(tmp_path)
    path = directory / "model.safetensors.index.json"
    index = json.loads(path.read_text())
    del index["weight_map"]["lm_head.weight"]
    path.write_text(json.dumps(index))
    for file in directory.glob("*.safetensors"):
        file.unlink()
    assert read_cost(directory).tied


def test_read_cost_without_weights_falls_back_to_cost_from_config(tmp_path: Path) -> None:
    directory = write_model(tmp_path, config=CONFIG)
    (directory / "model.safetensors").unlink()
    assert read_cost(directory) == formula(directory)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("{", "damaged"),
        ("[]", "not a JSON object"),
        (json.dumps({"hidden_size": -1}), "num_hidden_layers"),
        (json.dumps({"num_hidden_layers": 2, "hidden_size": -1}), "hidden_size = -1"),
    ],
)
def test_invalid_config_raises_one_line_error_with_path(
    tmp_path: Path, text: str, complaint: str
) -> None:
    (tmp_path / "config.json").write_text(text)
    with pytest.raises(ModelError, match=complaint) as caught:
        read_cost(tmp_path)
    assert str(tmp_path) in str(caught.value)
    assert "\n" not in str(caught.value)


def test_missing_config_json_raises_model_error(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"config\.json"):
        read_cost(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "quantize"),
    [("qwen3", "4"), ("deepseek_v3", ""), ("gemma3", ""), ("qwen3_next", "")],
)
def test_read_cost_matches_describe_files_and_mlx_on_tiny_models(
    tmp_path: Path, architecture: str, quantize: str
) -> None:
    directory = make_tiny_model(architecture, tmp_path, quantize=quantize, dtype="bfloat16")
    cost, files, engine = read_cost(directory), describe_files(directory), describe(directory)
    assert cost.layer_bytes == files.layer_bytes
    assert cost.embedding_bytes == files.embedding_bytes
    assert (cost.lm_head_bytes, cost.tied) == (files.lm_head_bytes, files.tied)
    assert with_windows_as_state(cost).kv_bytes_per_token == engine.kv_bytes_per_token
    assert cost.splits == engine.splits
    experts = [one and one.bytes_each for one in formula(directory).experts]
    assert experts == [one and one.bytes_each for one in cost.experts]
    if quantize:
        plain = read_cost(make_tiny_model(architecture, tmp_path / "plain", dtype="bfloat16"))
        assert cost.layer_flops == plain.layer_flops
        assert sum(cost.layer_bytes) * cost.expansion == pytest.approx(sum(plain.layer_bytes))
