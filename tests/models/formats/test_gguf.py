"""The cache of GGUF headers. tests/models/gguf/test_directory.py has the damaged files."""

import random
import struct
from pathlib import Path

import numpy as np
import pytest

from pxd.models.formats.errors import ModelError
from pxd.models.formats.gguf import read_header, write_file


def test_a_header_is_parsed_again_only_if_it_has_changed(tmp_path: Path) -> None:
    path = tmp_path / "model.gguf"

    def replace_file(name: str, weight: float) -> None:
        # The new inode shows the change even within one tick of the file system's clock.
        new = tmp_path / "new"
        write_file(new, {"general.name": name}, {"weight": np.full(8, weight, np.float32)})
        new.replace(path)

    replace_file("old", 0.0)
    header = read_header(path)
    replace_file("old", 1.0)
    assert read_header(path) is header
    replace_file("new", 1.0)
    assert read_header(path).metadata["general.name"] == "new"
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(ModelError, match="damaged or incomplete"):
        read_header(path)


@pytest.mark.parametrize("seed", range(8))
def test_vocabulary_with_any_lengths_and_bytes_is_skipped_exactly(tmp_path: Path, seed: int):
    rng = random.Random(seed)
    # Some tokens look like lengths, and a few are too long to be skipped in a run.
    sizes = rng.choices(range(300), [100] * 48 + [0.1] * 252, k=rng.randrange(60, 1000))
    tokens = ["".join(rng.choices("\0\1\n.\\a", k=size)) for size in sizes]
    strings = b"".join(struct.pack("<Q", len(token)) + token.encode() for token in tokens)
    vocabulary = struct.pack("<Q1sIIQ", 1, b"v", 9, 8, len(tokens)) + strings
    data = (
        struct.pack("<4sIQQ", b"GGUF", 3, 0, 2) + vocabulary + struct.pack("<Q1sII", 1, b"n", 4, 7)
    )
    (tmp_path / "whole").write_bytes(data)
    assert dict(read_header(tmp_path / "whole").metadata) == {"v": tokens, "n": 7}
    (tmp_path / "cut").write_bytes(data[: rng.randrange(24, len(data))])
    with pytest.raises(ModelError, match="damaged or incomplete"):
        read_header(tmp_path / "cut")
