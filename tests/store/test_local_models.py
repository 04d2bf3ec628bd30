"""Models that other programs have on this machine, in the places where they keep them."""

import json
import os
import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants

from pxd.api_types.status import StoredModel
from pxd.models import DEMO_DIRECTORY
from pxd.models.errors import ModelError
from pxd.serving.status.local_models import list_unused_local_models
from pxd.store.importers.file_names import resolve_gguf_path
from pxd.store.importers.local_models import LocalModel, find_local_model, local_models
from tests.cli.tools import pxd
from tests.models.files import model_shapes, write_model, write_sharded

HUB = ".cache/huggingface/hub/models--acme--"
DIGEST = "ab" * 32


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("OLLAMA_MODELS", "LLAMA_CACHE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / ".cache/huggingface/hub"))
    return tmp_path


def put(path: Path, size: int = 7) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"x" * size)
    return path


def put_manifest(home: Path, name: str, *kinds: str) -> Path:
    layers = [
        {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{DIGEST}"}
        for kind in kinds
    ]
    path = put(home / ".ollama/models/manifests/registry.ollama.ai" / name)
    path.write_text(json.dumps({"schemaVersion": 2, "layers": layers}))
    return path


def test_local_models_finds_hf_ollama_lm_studio_and_llama_cpp_models(home: Path) -> None:
    snapshot = write_model(home / f"{HUB}tiny/snapshots/1")
    sharded = write_sharded(home / f"{HUB}part/snapshots/1", model_shapes())
    next(sharded.glob("model-*.safetensors")).unlink()
    quantized = put(home / f"{HUB}tiny-GGUF/snapshots/1/tiny-Q4_K_M.gguf")
    put(home / f"{HUB}tiny-GGUF/snapshots/1/mmproj-F16.gguf")
    put(home / f"{HUB}tiny-GGUF/snapshots/1/mtp-tiny-F16.gguf")
    manifest = put_manifest(home, "library/tiny/latest", "model", "template")
    blob = put(home / f".ollama/models/blobs/sha256-{DIGEST}", 9)
    studio = home / ".lmstudio/models/acme"
    directory = write_model(studio / "tiny-mlx")
    first = put(studio / "big/big-Q8_0-00001-of-00002.gguf")
    put(studio / "big/big-Q8_0-00002-of-00002.gguf")
    twin = put(home / ".cache/llama.cpp/big-Q8_0.gguf")

    found = {model.name: model for model in local_models()}
    size = (directory / "model.safetensors").stat().st_size
    assert found == {
        model.name: model
        for model in (
            LocalModel("acme/tiny", str(snapshot), "Hugging Face", "safetensors", size),
            LocalModel("acme/tiny-GGUF:Q4_K_M", str(quantized), "Hugging Face", "GGUF Q4_K_M", 7),
            LocalModel("tiny", str(manifest), "Ollama", "GGUF", 9),
            LocalModel("tiny-mlx", str(directory), "LM Studio", "safetensors", size),
            LocalModel("big-Q8_0", str(first), "LM Studio", "GGUF Q8_0", 14),
            LocalModel(str(twin), str(twin), "llama.cpp", "GGUF Q8_0", 7),
        )
    }
    assert resolve_gguf_path(manifest) == blob
    assert find_local_model("tiny") == found["tiny"]
    assert find_local_model("acme/tiny-GGUF") == found["acme/tiny-GGUF:Q4_K_M"]
    assert find_local_model("acme/other") is None
    put(home / f"{HUB}both/snapshots/1/both-Q4_K_M.gguf")
    assert find_local_model("acme/both") is None, "its other weights are not here yet"


def test_a_model_that_pxd_uses_is_not_listed_twice(home: Path) -> None:
    used = put(home / ".lmstudio/models/acme/used/used.gguf")
    put(home / ".lmstudio/models/acme/other/other.gguf")
    models = list_unused_local_models([StoredModel(name="renamed", source=str(used))])
    assert [model.name for model in models] == ["other"]


def test_plan_command_finds_lm_studio_model_by_name(home: Path) -> None:
    shutil.copytree(DEMO_DIRECTORY, home / ".lmstudio/models/acme/sums")
    machines = home / "machines.json"
    machines.write_text(json.dumps({"nodes": [{"id": "a", "machine": "rtx-4090"}]}))
    result = pxd("plan", "--model", "sums", "--cluster", str(machines))
    assert result.exit_code == 0, result.stderr


def test_local_models_follows_lm_studio_downloads_folder_setting(home: Path) -> None:
    put(home / "disk/acme/moved/moved.gguf")
    put(home / ".lmstudio/models/acme/old/old.gguf")
    (home / ".lmstudio/settings.json").write_text("{")
    (home / ".lmstudio-home-pointer").write_text(f"{home}/studio\n")
    settings = put(home / "studio/settings.json")
    for folder, names in (("disk", ["moved", "old"]), (".lmstudio/models", ["old"])):
        settings.write_text(json.dumps({"downloadsFolder": str(home / folder)}))
        assert [model.name for model in local_models()] == names


def test_unreadable_directories_are_skipped(home: Path) -> None:
    put_manifest(home, "library/tiny/latest", "model")
    put(home / f".ollama/models/blobs/sha256-{DIGEST}")
    user = os.geteuid()
    home.chmod(0)
    try:
        if user == 0:
            os.seteuid(65534)
        assert local_models() == []
    finally:
        os.seteuid(user)
        home.chmod(0o700)
    assert [model.name for model in local_models()] == ["tiny"]


def test_a_model_of_ollama_needs_a_gguf_file(home: Path) -> None:
    with pytest.raises(ModelError, match="no GGUF file"):
        resolve_gguf_path(put_manifest(home, "library/tuned/latest", "tensor"))
