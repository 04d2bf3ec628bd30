"""A pull brings the MTP head that the hub has as a repository of its own."""

import json
import shutil
from pathlib import Path

import pytest
import trio

from pxd.models.describe import describe_files
from pxd.models.gguf.directory import MTP_HEAD
from pxd.models.hub import hugging_face
from pxd.models.hub.hub_cache import cache_root, delete_downloads, list_downloaded_repositories
from pxd.models.store.files_digest import digest_files
from pxd.models.store.integrity import verify_weights
from tests.models.fake_hub import local_hub
from tests.models.files import flip, model_shapes, write_model, write_sharded
from tests.serving.model_manager.fake_source import FakeFetcher, Source
from tests.tiny_models import save_tokenizer

pytestmark = pytest.mark.usefixtures("hub_cache")

MODEL, HEAD = "acme/Tiny-MLX-8bit", "acme/Tiny-MTP-4bit"


@pytest.fixture
def repositories(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("hub")
    model = write_sharded(root / "model", model_shapes())
    config = json.loads((model / "config.json").read_text()) | {"model_type": "qwen3_5"}
    (model / "config.json").write_text(json.dumps(config))
    save_tokenizer(model)
    shapes = {"fc.weight": ("BF16", (8, 16)), "layers.0.mlp.weight": ("BF16", (8, 8))}
    return {MODEL: model, HEAD: write_model(root / "head", shapes, {"model_type": "qwen3_5_mtp"})}


async def test_a_pull_makes_the_head_one_of_the_models_files(
    nursery: trio.Nursery,
    tmp_path: Path,
    repositories: dict[str, Path],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with local_hub(repositories, monkeypatch):
        snapshot = hugging_face.fetch_layers(MODEL, 0, 1)
        before, digest = describe_files(snapshot), digest_files(snapshot)
        assert not before.mtp_tensors, "a first stage needs none"
        revision = await Source(nursery, tmp_path, FakeFetcher(None)).models.choose(MODEL)
    files = describe_files(snapshot)
    assert (revision.fingerprint, revision.files_digest) == (before.fingerprint, digest)
    assert files.layer_bytes == before.layer_bytes
    assert files.mtp_tensors == {"mtp.fc.weight", "mtp.layers.0.mlp.weight"}
    assert files.mtp_tensors | {"model.embed_tokens.weight"} <= files.tensors_for(2, 3)
    assert files.mtp_tensors.isdisjoint(files.tensors_for(0, 2))
    assert list_downloaded_repositories() == [MODEL]
    delete_downloads(MODEL)
    assert not [*cache_root().glob("models--*")]


@pytest.mark.parametrize("byte", [0, 400])
def test_a_damaged_head_is_left_out_until_it_is_fetched_again(
    tmp_path: Path, repositories: dict[str, Path], monkeypatch: pytest.MonkeyPatch, byte: int
) -> None:
    with local_hub(repositories, monkeypatch):
        snapshot = hugging_face.fetch_layers(MODEL, 0, None)
        flip(snapshot / MTP_HEAD, byte)
        verify_weights(snapshot, 0, None, tmp_path / "digests", lambda _: None)
        assert not describe_files(snapshot).mtp_tensors
        hugging_face.fetch_mtp_head(MODEL, snapshot)
        assert describe_files(snapshot).mtp_tensors


@pytest.mark.parametrize("fault", ["absent", "no weights", "damaged", "other size", "whole model"])
def test_a_model_is_fetched_without_a_head_that_cannot_be_had(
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
    with local_hub(repositories, monkeypatch):
        files = describe_files(hugging_face.fetch_layers(MODEL, 0, None))
    assert (files.missing, files.mtp_tensors) == ((), set())
    assert list_downloaded_repositories() == [MODEL]
