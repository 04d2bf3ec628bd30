"""The cache of GGUF headers. tests/models/gguf/test_directory.py has the damaged files."""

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
