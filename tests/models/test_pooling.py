import json
from pathlib import Path

import numpy as np
import pytest

from pxd.models.pooling import EmbeddingConfig, read_embedding_config

from .files import write_model

KINDS = ("Transformer", "Pooling", "Normalize")


def write(directory: Path, pooling: dict[str, object], *kinds: str) -> Path:
    """What sentence-transformers saves."""
    write_model(directory)
    modules = [
        {"idx": place, "name": str(place), "path": f"{place}_{kind}" if place else "", "type": kind}
        for place, kind in enumerate(kinds)
    ]
    for module in modules:
        module["type"] = f"sentence_transformers.models.{module['type']}"
    (directory / "modules.json").write_text(json.dumps(modules))
    (directory / "1_Pooling").mkdir()
    (directory / "1_Pooling" / "config.json").write_text(json.dumps(pooling))
    return directory


def test_embedding_config_defaults_to_normalized_mean_pooling(tmp_path: Path) -> None:
    embedding = read_embedding_config(write_model(tmp_path))
    assert embedding == EmbeddingConfig(pooling="mean", normalizes=True, size=8)
    vector = np.array([3, 4, 12], "<f4").tobytes()
    assert embedding.finish(vector, None) == pytest.approx([3 / 13, 4 / 13, 12 / 13])
    assert embedding.finish(vector, 2) == pytest.approx([0.6, 0.8])


def test_pooling_is_read_from_old_and_new_sentence_transformers_configs(tmp_path: Path) -> None:
    old = {"pooling_mode_mean_tokens": False, "pooling_mode_lasttoken": True}
    assert read_embedding_config(write(tmp_path / "old", old, *KINDS)).pooling == "lasttoken"
    new = read_embedding_config(
        write(tmp_path / "new", {"pooling_mode": "weightedmean"}, *KINDS[:2])
    )
    assert (new.pooling, new.normalizes, new.unsupported_reason) == ("weightedmean", False, "")


def test_unsupported_reason_names_the_pooling_module_template_or_prompt(tmp_path: Path) -> None:
    both = {"pooling_mode_mean_tokens": True, "pooling_mode_max_tokens": True}
    assert (
        "mean and max"
        in read_embedding_config(write(tmp_path / "both", both, *KINDS)).unsupported_reason
    )
    assert (
        "Dense"
        in read_embedding_config(
            write(tmp_path / "dense", {}, *KINDS[:2], "Dense")
        ).unsupported_reason
    )
    path = write(tmp_path / "template", {}, *KINDS)
    (path / "sentence_bert_config.json").write_text('{"modality_config": {"message": {}}}')
    assert "chat template" in read_embedding_config(path).unsupported_reason
    assert read_embedding_config(path).task == "embedding"
    path = write(tmp_path / "prompt", {}, *KINDS)
    (path / "config_sentence_transformers.json").write_text('{"default_prompt_name": "query"}')
    assert "prompt" in read_embedding_config(path).unsupported_reason
    prompts = {"default_prompt_name": "query", "prompts": {"query": "Q: "}}
    (path / "config_sentence_transformers.json").write_text(json.dumps(prompts))
    assert read_embedding_config(path).prompts == {"": "Q: ", "query": "Q: "}
    (path / "modules.json").write_text("[3]")
    assert "modules.json" in read_embedding_config(path).unsupported_reason
