"""How files are cut, and what journals remember of them."""

import os
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pxd.models.store.chunks import CHUNK_BYTES, DIGEST_BYTES, ChunkedFile, MissingData, hash_bytes
from pxd.models.store.manifest import WeightsFile
from tests.models.files import write_safetensors

SIZES = st.one_of(
    st.integers(0, 3 * CHUNK_BYTES),
    st.sampled_from([0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1]),
)


def write(path: Path, sizes: list[int]) -> Path:
    return write_safetensors(path, {f"t{n}": ("U8", (size,)) for n, size in enumerate(sizes)})


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(SIZES, min_size=1, max_size=6))
def test_every_tensor_has_its_own_chunks(tmp_path: Path, sizes: list[int]) -> None:
    file = ChunkedFile(write(tmp_path / "model.safetensors", sizes), tmp_path)
    numbers, position = [], file.header_size
    for place, size in enumerate(sizes):
        chunks = list(file.chunks_of({f"t{place}", "of another file"}))
        for chunk in chunks:
            begin, length = file.span(chunk.number, 1)
            assert begin == position
            assert 0 < length <= CHUNK_BYTES
            assert file.tensor_of(chunk.number) == f"t{place}"
            position += length
        assert sum(file.span(chunk.number, 1)[1] for chunk in chunks) == size
        numbers += [chunk.number for chunk in chunks]
    assert numbers == list(range(file.num_chunks))
    assert position == file.size


@given(st.lists(st.booleans(), max_size=40))
def test_runs_say_what_is_held(held: list[bool]) -> None:
    runs = [(n, 1) for n, here in enumerate(held) if here]
    file = WeightsFile("f", 0, 8, bytes(DIGEST_BYTES), tuple(runs))
    assert [file.has_chunk(number) for number in range(len(held) + 1)] == [*held, False]


def filled(tmp_path: Path) -> ChunkedFile:
    """A file of three chunks, of which none is here."""
    (tmp_path / ".pxd").mkdir(exist_ok=True)
    path = tmp_path / "model.safetensors"
    return ChunkedFile(path if path.exists() else write(path, [CHUNK_BYTES, 2 * CHUNK_BYTES]))


def test_what_is_written_is_remembered(tmp_path: Path) -> None:
    file, data = filled(tmp_path), os.urandom(CHUNK_BYTES)
    assert (list(file.present_runs()), list(file.incomplete_tensors())) == ([], ["t0", "t1"])
    file.write(1, memoryview(data), hash_bytes(data))
    for opened in (file, filled(tmp_path)):
        assert (list(opened.present_runs()), list(opened.incomplete_tensors())) == (
            [(1, 1)],
            ["t0", "t1"],
        )
        assert opened.digests(1, 1) == hash_bytes(data)
        assert opened.read(*opened.span(1, 1)) == data
        with pytest.raises(MissingData):
            opened.read(*opened.span(1, 2))
        with pytest.raises(MissingData):
            opened.digests(0, 2)
    file.write(0, memoryview(data), hash_bytes(data))
    assert (list(file.present_runs()), list(file.incomplete_tensors())) == ([(0, 2)], ["t1"])


def test_nothing_is_promised_that_may_not_be_on_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fsync(_: int) -> None:
        raise OSError("power cut")

    file, data = filled(tmp_path), bytes(CHUNK_BYTES)
    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(OSError, match="power cut"):
        file.write(1, memoryview(data), hash_bytes(data))
    assert list(filled(tmp_path).present_runs()) == []


def test_a_journal_of_another_file_is_not_believed(tmp_path: Path) -> None:
    data = bytes(CHUNK_BYTES)
    filled(tmp_path).write(1, memoryview(data), hash_bytes(data))
    write(tmp_path / "model.safetensors", [CHUNK_BYTES])
    file = filled(tmp_path)
    assert list(file.present_runs()) == []
    file.write(0, memoryview(data), hash_bytes(data))
    assert list(filled(tmp_path).present_runs()) == [(0, 1)]
