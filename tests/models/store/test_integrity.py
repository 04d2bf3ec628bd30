"""Flipped bits in a copy, in the hub's cache and in somebody's own directory."""

import hashlib
import os
from pathlib import Path

import pytest

from pxd.models.describe import describe_files
from pxd.models.errors import ChecksumError
from pxd.models.store.chunks import DIGEST_BYTES, ChunkedFile, DamagedChunk, journal_path
from pxd.models.store.files_to_send import SharedFiles
from pxd.models.store.integrity import (
    HEADER_DIGESTS,
    WeightStamps,
    find_damaged_metadata,
    verify_weights,
)
from pxd.models.store.library import ModelLibrary
from pxd.models.store.manifest import LABEL_FILE
from tests.models.files import flip, keep_part, write_random
from tests.models.gguf_files import directory_of, write_gguf
from tests.models.store.corruption import UP, flip_weight, verify


@pytest.fixture
def library(tmp_path: Path) -> ModelLibrary:
    library = ModelLibrary(tmp_path)
    write_random(library.store.staging_directory("copy"))
    library.store.commit_staged("copy", "original")
    return library


def test_only_the_damaged_chunk_of_a_copy_is_missing_afterwards(library: ModelLibrary) -> None:
    copy = library.store.find("copy")
    assert copy is not None
    file = flip_weight(copy)
    assert verify(copy) == f"{UP} in {file.name}"
    assert library.find_layers("copy", "", 0, 1) == copy
    assert library.find_layers("copy", "", 1, 2) is None
    assert "`pxd rm copy`" in library.repair_advice("copy")
    last = ChunkedFile(max(copy.glob("*.safetensors")))
    chunk = next(last.chunks_of({"model.layers.3.mlp.weight"}))
    flip(journal_path(last.path), chunk.number * DIGEST_BYTES)
    assert verify(copy, 2)


@pytest.mark.parametrize("name", ["config.json", "*1-of-*.safetensors", LABEL_FILE, HEADER_DIGESTS])
def test_a_copy_with_damaged_metadata_is_not_used(library: ModelLibrary, name: str) -> None:
    copy = library.find("copy")
    assert copy is not None
    flip(next(copy.glob(name)), 20)
    assert find_damaged_metadata(copy)
    assert library.find("copy") is library.find_layers("copy", "", 0, None) is None


def test_the_hubs_files_are_compared_with_their_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    snapshot = write_random(tmp_path / "hub/models--a--b/snapshots/c0ffee")
    (blobs := snapshot.parents[1] / "blobs").mkdir()
    for path in list(snapshot.iterdir()):
        data = path.read_bytes()
        small = hashlib.sha1(b"blob %d\0" % len(data) + data)
        name = (hashlib.sha256(data) if path.suffix == ".safetensors" else small).hexdigest()
        path.rename(blobs / name)
        path.symlink_to(f"../../blobs/{name}")
    assert (verify(snapshot), find_damaged_metadata(snapshot)) == ("", [])
    first, second = sorted(snapshot.glob("*.safetensors"))
    blob = flip_weight(snapshot).resolve()
    assert first.name in verify(snapshot, 1, 2)
    assert not blob.exists()
    flip(second, second.stat().st_size - 1)
    with pytest.raises(DamagedChunk):
        SharedFiles(snapshot, tmp_path / "digests").digests(second.name, 0, 1)
    flip(snapshot / "config.json", 20)
    assert find_damaged_metadata(snapshot) == ["config.json"]


def test_own_weights_may_change_but_not_behind_the_file_systems_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = write_random(tmp_path / "own")
    # A failing disk changes no time at all, which a test cannot do for the ctime.
    monkeypatch.setattr("pxd.models.store.weight_digests.file_stamp", lambda stat: stat.st_mtime_ns)
    assert not verify(directory)
    file = flip_weight(directory, secretly=True)
    with pytest.raises(ChecksumError, match=UP):
        verify(directory)
    file.touch()
    assert not verify(directory)


def test_weights_are_read_when_they_are_new_or_changed(
    library: ModelLibrary, tmp_path: Path
) -> None:
    def reads(directory: Path, start: int = 0, end: int | None = None) -> bool:
        progress: list[float] = []
        assert not verify_weights(directory, start, end, library.digests_dir, progress.append)
        return bool(progress)

    source, adopted = write_random(tmp_path / "source"), library.store.find("copy")
    assert [reads(source, 0, 2), reads(source, 0, 2)] == [True, False]
    assert [reads(source), reads(source)] == [True, False]
    assert adopted is not None
    assert not reads(adopted)
    fetched = keep_part("fetched", source, tmp_path, describe_files(source).tensors_for(0, 2))
    assert not reads(fetched, 0, 2)
    # What pxd writes next does not hide what somebody else wrote.
    file = ChunkedFile(flip_weight(fetched, secretly=True))
    file.write(0, memoryview(file.read(*file.span(0, 1))), file.digests(0, 1))
    assert UP in verify(fetched, 0, 2)


def test_a_mapped_file_may_be_replaced_but_not_overwritten(tmp_path: Path) -> None:
    (file := tmp_path / "model.gguf").write_bytes(b"one")
    mapped = WeightStamps(tmp_path)
    assert not mapped.were_overwritten()
    os.truncate(file, 2)
    assert mapped.were_overwritten()
    (other := tmp_path / "other").write_bytes(b"other")
    other.replace(file)
    assert not mapped.were_overwritten()


@pytest.mark.parametrize("is_copy", [False, True], ids=["users-file", "copy"])
def test_new_attributes_count_only_with_new_bytes(tmp_path: Path, is_copy: bool) -> None:
    directory = directory_of(write_gguf(tmp_path / "a.gguf"), tmp_path)
    if is_copy:
        directory = keep_part("a", directory, tmp_path, describe_files(directory).tensors_for(0, 1))
    file = directory / "model.gguf"
    mapped = WeightStamps(directory)
    while file.stat().st_ctime_ns == mapped.stamps[file][-1]:  # The kernel's clock is coarse.
        file.chmod(0o600)
    assert not mapped.were_overwritten()
    flip(file, file.stat().st_size - 1, secretly=True)
    while file.stat().st_ctime_ns == mapped.stamps[file][-1]:
        file.chmod(0o600)
    assert mapped.were_overwritten()
