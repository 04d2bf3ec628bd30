"""What a model's files say about its vision encoder, and which stage gets its tensors."""

import json
from pathlib import Path
from typing import Any

import pytest

from pxd.models.catalog import catalog
from pxd.models.describe import describe_files
from pxd.models.read_cost import read_cost, read_cost_with_vision
from pxd.models.vision import read_vision
from pxd.planning.model import ModelCost
from pxd.store.disk.capabilities import read_capabilities
from tests.cli.tools import pxd
from tests.models.files import CONFIG, Shapes, layer_shapes, write_model, write_sharded

TEXT: Shapes = {
    "model.text_model.embed_tokens.weight": ("BF16", (10, 8)),
    **layer_shapes(3, "model.text_model.layers."),
    "lm_head.weight": ("BF16", (10, 8)),
}
ENCODER: Shapes = {
    "model.vision_model.embeddings.patch_embedding.weight": ("BF16", (8, 48)),
    **layer_shapes(3, "model.vision_model.encoder.layers."),
    "model.connector.modality_projection.proj.weight": ("BF16", (8, 8)),
}
SMOLVLM = {
    "model_type": "idefics3",
    "text_config": CONFIG | {"num_attention_heads": 2, "intermediate_size": 8},
    "vision_config": {"hidden_size": 8},
}


def write(directory: Path, shapes: Shapes, **changes: Any) -> Path:
    write_model(directory, shapes, SMOLVLM | changes)
    (directory / "preprocessor_config.json").write_text("{}")
    (directory / "chat_template.jinja").write_text("<image>")
    return directory


def test_encoder_bytes_are_counted_only_by_read_cost_with_vision(tmp_path: Path) -> None:
    whole, text = write(tmp_path / "whole", TEXT | ENCODER), write(tmp_path / "text", TEXT)
    assert read_cost(whole) == read_cost(text)
    seeing = read_cost_with_vision(whole, read_cost(whole))
    assert isinstance(seeing, ModelCost)
    assert seeing.vision is not None
    assert seeing.vision.weight_bytes == 768 + (128 + 256 + 384) + 128
    assert "vision" in read_capabilities(whole)
    assert "vision" not in read_capabilities(text)


def test_only_first_stage_with_vision_enabled_needs_encoder_files(tmp_path: Path) -> None:
    checkpoint = describe_files(write_sharded(tmp_path, TEXT | ENCODER, shards=2))
    assert checkpoint.tensors_for(0, 1, vision=True) - checkpoint.tensors_for(0, 1) == {*ENCODER}
    assert checkpoint.tensors_for(1, None, vision=True).isdisjoint(ENCODER)
    stages = (0, True), (0, False), (1, True)
    assert [len(checkpoint.files_for(start, 3, vision=on)) for start, on in stages] == [2, 1, 1]


@pytest.mark.parametrize(
    ("family", "shapes", "deleted", "words"),
    [
        ("mllama", TEXT | ENCODER, "", "mllama sees through cross-attention"),
        ("llava", TEXT | ENCODER, "", "llava has a vision encoder, which pxd cannot run"),
        ("idefics3", TEXT, "", "lacks the weights of the vision encoder"),
        ("idefics3", TEXT | ENCODER, "preprocessor_config.json", "lacks preprocessor_config.json"),
        ("idefics3", TEXT | ENCODER, "chat_template.jinja", "no chat template for images"),
    ],
)
def test_read_vision_gives_reason_for_unsupported_or_incomplete_model(
    tmp_path: Path, family: str, shapes: Shapes, deleted: str, words: str
) -> None:
    write(tmp_path, shapes, model_type=family)
    if deleted:
        (tmp_path / deleted).unlink()
    vision = read_vision(tmp_path)
    assert vision is not None
    assert words in vision.refusal


@pytest.mark.parametrize(
    ("name", "millions"), [("smolvlm:256m", 93), ("qwen3.6:27b", 460), ("gemma4:31b", 570)]
)
def test_estimates_are_near_the_weights_of_real_encoders(name: str, millions: int) -> None:
    [known] = (each for each in catalog() if each.name == name)
    cost = known.cost_with_vision(known.repositories[0])
    assert cost is not None
    assert cost.vision is not None
    assert cost.vision.weight_bytes == pytest.approx(2e6 * millions, rel=0.03)


def test_plan_counts_the_encoder_and_keeps_deepstack_layers_together(tmp_path: Path) -> None:
    text = CONFIG | {"num_hidden_layers": 4, "num_attention_heads": 2, "intermediate_size": 8}
    config = {"model_type": "qwen3_vl", "text_config": text, "vision_config": {}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    node = {"num_gpus": 1, "tflops_fp16": 1, "memory_gib": 4, "memory_bandwidth_gbps": 1}
    nodes = [node | {"id": "a"}, node | {"id": "b"}]
    (tmp_path / "two.json").write_text(json.dumps({"nodes": nodes, "water_fill_only": ["a", "b"]}))
    command = "plan", "--json", str(tmp_path), "--cluster", str(tmp_path / "two.json")
    seeing, blind = (json.loads(pxd(*command, *more).stdout) for more in ([], ["--no-vision"]))
    assert [each["pipelines"][0][0]["end"] for each in (seeing, blind)] == [3, 2]
    assert seeing["model"]["vision"]["weight_gib"] > 0.5
    assert blind["model"]["vision"] is None
