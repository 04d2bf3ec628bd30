"""A pull brings the MTP head that the hub has as a repository of its own."""

import json
import shutil
from pathlib import Path

import pytest

from pxd.models.describe import describe_files
from pxd.store.importers.preview import preview
from tests.models.fake_hub import local_hub
from tests.models.files import model_shapes, write_model, write_sharded

MODEL, HEAD = "acme/Tiny-MLX-8bit", "acme/Tiny-MTP-4bit"


@pytest.fixture
def repositories(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("hub")
    model = write_sharded(root / "model", model_shapes())
    config = json.loads((model / "config.json").read_text()) | {"model_type": "qwen3_5"}
    (model / "config.json").write_text(json.dumps(config))
    shapes = {"fc.weight": ("BF16", (8, 16)), "layers.0.mlp.weight": ("BF16", (8, 8))}
    return {MODEL: model, HEAD: write_model(root / "head", shapes, {"model_type": "qwen3_5_mtp"})}


def test_mtp_tensors_from_separate_repository_go_to_last_stage(
    repositories: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    with local_hub(repositories, monkeypatch), preview(MODEL) as directory:
        files = describe_files(directory)
    assert files.layer_bytes == describe_files(repositories[MODEL]).layer_bytes
    assert files.mtp_tensors == {"mtp.fc.weight", "mtp.layers.0.mlp.weight"}
    assert files.mtp_tensors | {"model.embed_tokens.weight"} <= files.tensors_for(2, 3)
    assert files.mtp_tensors.isdisjoint(files.tensors_for(0, 2))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["absent", "no weights", "damaged", "other size", "whole model"])
def test_missing_damaged_or_mismatched_mtp_head_is_skipped(
    repositories: dict[str, Path], monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    head = repositories[HEAD]
    if fault == "absent":
        del repositories[HEAD]
    elif fault == "no weights":
        (head / "model.safetensors").unlink()
    elif fault == "damaged":
        (head / "model.safetensors").write_bytes(b"no tensors")
    elif fault == "other size":
        write_model(head, config={"model_type": "qwen3_5_mtp", "hidden_size": 16})
    else:
        shutil.copy(repositories[MODEL] / "config.json", head)
    with local_hub(repositories, monkeypatch), preview(MODEL) as directory:
        assert not describe_files(directory).mtp_tensors
