"""A model's files cannot lead to other files, nor claim to be another model. No sandbox is up."""

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.containment import check_directory, model_paths
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.pooling import read_embedding_config
from pxd.models.read_cost import read_cost
from pxd.store.importers.file_names import find_gguf_parts, read_ollama_layers
from pxd.store.importers.local import check_untrusted_directory, list_files
from tests.models.adapters import write_peft
from tests.models.files import write_model
from tests.models.gguf_files import write_ollama

READERS: list[Callable[[Path], object]] = [
    describe_files,
    read_cost,
    ChatTokenizer.load,
    list_files,
]


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    # Its path begins like the model's.
    (tmp_path / "model-secret").write_text("{}")
    return tmp_path / "model-secret"


@pytest.fixture
def model(tmp_path: Path) -> Path:
    return write_model(tmp_path / "model")


def link(path: Path, target: Path | str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.symlink_to(target)
    return path


@pytest.mark.parametrize(
    "name",
    [
        "vocab.txt",
        "generation_config.json",
        "model.safetensors",
        "1_Pooling/config.json",
        "additional_chat_templates/a.jinja",
    ],
)
def test_links_and_pipes_are_refused_by_every_reader(model: Path, secret: Path, name: str) -> None:
    path = link(model / name, secret)
    for read in READERS:
        with pytest.raises(ModelError, match=f"{name} is a link that points outside"):
            read(model)
    path.unlink()
    os.mkfifo(path)
    for read in READERS:
        with pytest.raises(ModelError, match=f"{name} is a pipe"):
            read(model)


def test_list_files_accepts_symlinks_to_and_within_model_directory(
    model: Path, tmp_path: Path
) -> None:
    link(model / "same.json", "config.json")
    link(model / "loop", "loop")
    link(model / "wandb" / "debug.log", "/var/log/never-read")
    assert list_files(link(tmp_path / "alias", model)).keys() == list_files(model).keys()


def test_hub_snapshot_may_symlink_only_to_own_repository_blobs(tmp_path: Path) -> None:
    repository = tmp_path / "models--a--b"
    snapshot = write_model(repository / "snapshots" / "c0ffee")
    shared = f"blobs/ab/{'ab' * 32}"
    link(repository / "blobs" / "large", f"../../{shared}")
    link(repository / "blobs" / "odd", "../../token")
    link(snapshot / "small.json", "../../blobs/small")
    link(snapshot / "large.json", "../../blobs/large")
    check_directory(snapshot)
    assert model_paths(snapshot) == [snapshot, repository / "blobs", tmp_path / shared]
    for target in ("blobs/odd", "../models--c--d/blobs/small", f"../{shared}", "refs/main"):
        link(snapshot / "vocab.txt", f"../../{target}")
        with pytest.raises(ModelError, match="points outside"):
            check_directory(snapshot)
    (snapshot / "vocab.txt").unlink()
    shutil.rmtree(repository / "blobs")
    link(repository / "blobs", tmp_path)
    with pytest.raises(ModelError, match="points outside"):
        check_directory(snapshot)


def test_escaping_symlink_is_rejected_in_adapter_gguf_part_and_ollama_layer(
    tmp_path: Path, secret: Path
) -> None:
    write_peft(tmp_path / "adapter", {})
    link(tmp_path / "adapter" / "vocab.txt", secret)
    with pytest.raises(ModelError, match="points outside"):
        check_untrusted_directory(tmp_path / "adapter")
    link(tmp_path / "parts" / "a-00002-of-00002.gguf", secret)
    with pytest.raises(ModelError, match="points outside"):
        find_gguf_parts(tmp_path / "parts" / "a-00001-of-00002.gguf")
    manifest = write_ollama(tmp_path, secret, system="Be brief.")
    link(read_ollama_layers(manifest)["system"], secret)
    with pytest.raises(ModelError, match="points outside"):
        read_ollama_layers(manifest)


@pytest.mark.parametrize("path", ["..", "../other", "/etc", "a/../.."])
def test_pooling_path_outside_model_directory_is_unsupported(model: Path, path: str) -> None:
    (model.parent / "config.json").write_text("{}")
    (model / "modules.json").write_text(json.dumps([{"type": "Pooling", "path": path}]))
    assert "names a file in `path`" in read_embedding_config(model).unsupported_reason


def test_list_files_rejects_directory_with_forged_pxd_marker(model: Path, secret: Path) -> None:
    (model / ".pxd").mkdir()
    link(model / "vocab.txt", secret)
    with pytest.raises(ModelError, match=r"has \.pxd"):
        list_files(model)
