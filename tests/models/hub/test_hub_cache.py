"""What pxd downloads from a local stand-in for the hub is counted and deleted, and nothing else."""

import os
from pathlib import Path

import huggingface_hub
import pytest

from pxd.models.errors import ModelError
from pxd.models.hub import hub_cache, hugging_face
from pxd.models.hub.running_downloads import cancel_downloads, running_downloads
from pxd.models.store.library import ModelLibrary
from tests.models.fake_hub import local_hub
from tests.models.files import du, model_shapes, write_sharded

pytestmark = pytest.mark.usefixtures("hub_cache")
NAME = "acme/model"


def test_only_what_pxd_downloaded_is_deleted(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = write_sharded(tmp_path_factory.mktemp("hub") / "model", model_shapes())
    shards = sorted(path.name for path in source.glob("*.safetensors"))
    library, root = ModelLibrary(tmp_path / "pxd"), hub_cache.repository_directory(NAME)
    with local_hub({NAME: source}, monkeypatch):
        theirs = Path(huggingface_hub.hf_hub_download(NAME, shards[0]))
        directory = hugging_face.fetch_layers(NAME, 0, None)
    blobs = {*root.glob("blobs/*")} - {theirs.resolve()}
    assert library.list_files(NAME) == (blobs, {theirs.resolve()})
    assert hub_cache.list_downloaded_repositories() == [NAME]
    os.link(linked := (directory / shards[1]).resolve(), tmp_path / "backup")
    size = du(*blobs - {linked})
    assert library.remove(NAME) == (size, [str(root)])
    assert [*directory.iterdir()] == [theirs]
    assert theirs.read_bytes() == (source / shards[0]).read_bytes()
    assert hub_cache.list_downloaded_repositories() == []


def test_a_running_download_is_shown_cancelled_and_deleted(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path_factory.mktemp("hub")
    (source / "config.json").write_text("{}")
    (source / "model.safetensors").write_bytes(bytes(1_200_000))
    seen = []

    def cancel_half_way(share: float) -> None:
        [running] = running_downloads()
        seen.append((running.done, running.total))
        if share > 0.5:
            cancel_downloads(running.source, 0)

    with local_hub({NAME: source}, monkeypatch), pytest.raises(ModelError, match="was removed"):
        hugging_face.fetch_metadata(NAME, cancel_half_way)
    assert 600_000 < seen[-1][0] < seen[-1][1] == 1_200_000
    assert (hub_cache.list_downloaded_repositories(), running_downloads()) == ([NAME], [])
    size = du(*tmp_path.glob("*/blobs/*"))
    assert ModelLibrary(tmp_path / "pxd").remove(NAME) == (size, [])
    assert not hub_cache.repository_directory(NAME).exists()


def test_an_old_commit_leaves_what_others_downloaded_or_still_use() -> None:
    root = hub_cache.repository_directory(NAME)
    for folder in ("blobs", "snapshots/old", "snapshots/new"):
        (root / folder).mkdir(parents=True)
    for name in ("changed", "foreign", "same"):
        (root / "blobs" / name).touch()
        (root / "snapshots/old" / name).symlink_to(f"../../blobs/{name}")
    (root / "snapshots/new/same").symlink_to("../../blobs/same")
    for name in ("changed", "same"):
        hub_cache.write_receipt(NAME, root / "blobs" / name, f"old/{name}")
    hub_cache.delete_commit(NAME, "old")
    assert sorted(blob.name for blob in root.glob("blobs/*")) == ["foreign", "same"]
