"""Models that other programs have on this machine, in the places where they keep them."""

import hashlib
import json
import os
import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants

from pxd.admin.status.local_models import list_unused_local_models
from pxd.api_types.stored import StoredModel
from pxd.models import DEMO_DIRECTORY
from pxd.models.errors import ModelError
from pxd.store.importers.file_names import read_ollama_layers, resolve_gguf_path
from pxd.store.importers.local_models import LocalModel, find_local_model, local_models
from tests.cli.tools import pxd
from tests.models.files import model_shapes, write_model, write_sharded

HUB = ".cache/huggingface/hub/models--acme--"
DIGEST = "ab" * 32
MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
WEIGHTS = "application/vnd.ollama.image.model"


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


def put_blob(home: Path, content: object, media_type: str) -> dict[str, str]:
    """Store a blob of Ollama, and return the reference to it."""
    data = json.dumps(content).encode()
    digest = hashlib.sha256(data).hexdigest()
    put(home / f".ollama/models/blobs/sha256-{digest}").write_bytes(data)
    return {"mediaType": media_type, "digest": f"sha256:{digest}"}


def link_manifest(home: Path, name: str, content: object) -> Path:
    """Name a manifest as a current Ollama does."""
    blob = put_blob(home, content, MANIFEST)["digest"].replace(":", "-")
    path = home / ".ollama/models/manifests-v2/ollama.com/library" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(f"../../../../blobs/{blob}")
    return path


def test_ollamas_newer_manifests_replace_its_older_ones(home: Path) -> None:
    put(home / f".ollama/models/blobs/sha256-{DIGEST}")
    older = put_manifest(home, "library/both/1b", "model")
    put_manifest(home, "library/old/1b", "model")
    put_manifest(home, f"library/llamacpp/{DIGEST}", "model")
    put_manifest(home, "library/old/.manifest-123", "model")
    layers = [put_blob(home, "new", WEIGHTS), put_blob(home, {}, MANIFEST)]
    newer = link_manifest(home, "both/1b", {"layers": layers})

    assert [model.name for model in local_models()] == ["both:1b", "old:1b"]
    assert find_local_model("both:1b").path == str(newer)
    layers = read_ollama_layers(newer)
    assert {kind: file.read_text() for kind, file in layers.items()} == {"model": '"new"'}
    unused = list_unused_local_models([StoredModel(name="both:1b", source=str(older))], {})
    assert [model.name for model in unused] == ["old:1b"]


@pytest.mark.parametrize("is_inline", [False, True], ids=["references", "inline"])
def test_a_list_of_manifests_gives_the_best_gguf_model_that_is_downloaded(
    home: Path, is_inline: bool
) -> None:
    entries = [{"mediaType": MANIFEST, "digest": f"sha256:{DIGEST}", "runner": "mlx"}]
    for runner in ("ggml", "llamacpp"):
        manifest = {"layers": [put_blob(home, runner, WEIGHTS)]}
        entry = manifest if is_inline else put_blob(home, manifest, MANIFEST)
        entries.append(entry | {"runner": runner})
    path = link_manifest(home, "tiny/latest", {"manifests": entries})
    for runner in ("llamacpp", "ggml"):
        assert [model.name for model in local_models()] == ["tiny"]
        assert json.loads(resolve_gguf_path(path).read_text()) == runner
        resolve_gguf_path(path).unlink()
    assert local_models() == []


def test_a_file_that_lm_studio_has_imported_as_a_link_is_found(home: Path) -> None:
    link = home / ".lmstudio/models/acme/linked/linked.gguf"
    link.parent.mkdir(parents=True)
    link.symlink_to(put(home / "Downloads/original.gguf"))
    assert [model.path for model in local_models()] == [str(link)]


def test_a_model_that_pxd_uses_is_not_listed_twice(home: Path) -> None:
    used = put(home / ".lmstudio/models/acme/used/used.gguf")
    put(home / ".lmstudio/models/acme/other/other.gguf")
    models = list_unused_local_models([StoredModel(name="renamed", source=str(used))], {})
    assert [model.name for model in models] == ["other"]


def test_plan_command_finds_lm_studio_model_by_name(home: Path) -> None:
    shutil.copytree(DEMO_DIRECTORY, home / ".lmstudio/models/acme/sums")
    machines = home / "machines.json"
    machines.write_text(json.dumps({"nodes": [{"id": "a", "machine": "rtx-4090"}]}))
    result = pxd("plan", "sums", "--cluster", str(machines))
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
