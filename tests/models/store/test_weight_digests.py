"""A user's file is identified by all of its bytes, which are read once."""

import hashlib
import os
from pathlib import Path

import pytest

from pxd.models.describe import describe_files
from pxd.models.store import weight_digests
from pxd.models.store.weight_digests import FileDigests
from tests.models.files import flip
from tests.models.gguf_files import directory_of, write_gguf


def test_every_byte_of_a_large_file_counts(tmp_path: Path) -> None:
    file = write_gguf(tmp_path / "a.gguf")
    os.truncate(file, 65 << 20)
    directory = directory_of(file, tmp_path)
    before = describe_files(directory).fingerprint
    flip(file, 12_345_678, secretly=True)
    assert describe_files(directory).fingerprint != before


def test_a_file_is_not_read_again_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_gguf(tmp_path / "a.gguf")
    for _ in range(2):
        digests = FileDigests()
        digests.directory = tmp_path / "digests"
        assert digests.sha256(file) == hashlib.sha256(file.read_bytes()).hexdigest()
        monkeypatch.setattr(weight_digests, "hash_file", lambda *_: "read again")
