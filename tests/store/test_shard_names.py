"""A model's index names its files, from the hub and in a folder."""

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.shards import INDEX_NAME, read_indexed_files
from pxd.store.importers.local import list_files, write_directory
from pxd.store.importers.preview import preview
from tests.models.fake_hub import local_hub
from tests.models.files import model_shapes, write_sharded

Import = Callable[[Path], Path]


def write_named(directory: Path, *paths: str) -> Path:
    write_sharded(directory, model_shapes(), shards=len(paths))
    index = (directory / INDEX_NAME).read_text()
    for shard, path in zip(sorted(directory.glob("*.safetensors")), paths, strict=True):
        target = directory / f"{path}.safetensors"
        target.parent.mkdir(parents=True, exist_ok=True)
        shard.rename(target)
        index = index.replace(shard.stem, path)
    (directory / INDEX_NAME).write_text(index)
    return directory


@pytest.fixture(params=["hub", "folder"])
def import_model(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Import]:
    def make_model_directory(source: Path) -> Path:
        if request.param == "hub":
            stack.enter_context(local_hub({"acme/model": source}, monkeypatch))
            return stack.enter_context(preview("acme/model"))
        write_directory(source, tmp_path / "links")
        return tmp_path / "links"

    with ExitStack() as stack:
        yield make_model_directory


def test_engines_find_all_shards_by_pattern_and_by_index(
    import_model: Import, tmp_path: Path
) -> None:
    source = write_named(tmp_path / "source", "layers-0", "model", "optiq/vision")
    original = (source / INDEX_NAME).read_bytes()
    directory = import_model(source)
    shards = {path.name for path in directory.glob("model*.safetensors")}
    assert len(shards) == 3
    assert set(json.loads((directory / INDEX_NAME).read_text())["weight_map"].values()) == shards
    assert describe_files(directory).shards.keys() == model_shapes().keys()
    assert (source / INDEX_NAME).read_bytes() == original


def test_usual_names_and_their_index_stay(import_model: Import, tmp_path: Path) -> None:
    source = write_sharded(tmp_path / "source", model_shapes())
    directory = import_model(source)
    assert (directory / INDEX_NAME).is_symlink()
    assert set(describe_files(directory).present_files) == read_indexed_files(source)


@pytest.mark.parametrize("paths", [("a", "model-a"), ("a/b", "a-b"), ("A", "model-a")], ids=str)
def test_shard_cannot_replace_another(
    import_model: Import, tmp_path: Path, paths: tuple[str, ...]
) -> None:
    with pytest.raises(ModelError, match="the same name"):
        import_model(write_named(tmp_path / "source", *paths))


@pytest.mark.parametrize("path", ["../outside", "a/../../outside", ".hidden/a"])
def test_shard_cannot_leave_the_folder(import_model: Import, tmp_path: Path, path: str) -> None:
    with pytest.raises(ModelError, match=rf"'{path}\.safetensors'"):
        import_model(write_named(tmp_path / "source", "layers-0", path))


def test_shard_in_a_subfolder_cannot_link_outside(tmp_path: Path) -> None:
    source = write_named(tmp_path / "source", "layers-0", "sub/a")
    shard = source / "sub/a.safetensors"
    shard.symlink_to(shutil.move(shard, tmp_path))
    with pytest.raises(ModelError, match="points outside"):
        list_files(source)


@pytest.mark.parametrize("path", ["\u017f", f"{'a' * 60}/{'b' * 200}"], ids=["long s", "long"])
def test_shard_needs_a_name_that_every_disk_keeps(
    import_model: Import, tmp_path: Path, path: str
) -> None:
    """A case-insensitive disk may take a long s for an s, although `str.lower` does not."""
    with pytest.raises(ModelError, match="is not a safetensors file"):
        import_model(write_named(tmp_path / "source", "s", path))
